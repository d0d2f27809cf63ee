"""Divides the data among the experts, and writes the result to the ensemble's folder.

    DIR/settings.toml  latent/  features/  partition.safetensors  manifest.json
        images.npz     all images, decoded, if the data are a folder of images
        latents.npy …  the latents (`latent_files`), unless they equal the data
        text/  captions.*     the text encoder and the captions (`caption_file`), if there are any

Whole groups of near-duplicates are held out, so that no held-out sample has a copy in training.
Held-out samples are used to fit latent and centroids, and belong to a cluster, but the sizes of
clusters, their bounds and π_k count only the other samples.

manifest.json is written last, so a folder without it is unfinished. When the same data are
partitioned there again, the results of slow steps are reused.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.errors import ConfigError, DecentError, TaskError
from decent.experts.data import archives, cache, clusters, decoding, hub, layout, sources
from decent.experts.data.cache import LazyRows, Rows, RowsRecord
from decent.experts.data.decoding import ImageFile, Tell, find_images, visible_files
from decent.experts.data.sources import Data
from decent.experts.encoding import caption_file, latent, texts, variation
from decent.experts.encoding.autoencoder import PRETRAINED
from decent.experts.encoding.caption_file import (
    CaptionEmbeddings,
    CaptionsRecord,
    warn_of_long_captions,
    write_captions,
)
from decent.experts.encoding.latent import Features, Latent
from decent.experts.encoding.latent_files import LATENTS, TESTS, VARIED, write_latents
from decent.experts.folder import checks, manifest, store
from decent.experts.folder.latent_spaces import (
    needs_fitting,
    open_latent_space,
    warn_of_other_latent_space,
)
from decent.experts.folder.manifest import Indices, Manifest
from decent.experts.model import pretrained
from decent.experts.model import settings as reading
from decent.experts.model.records import LATENT
from decent.experts.model.settings import Settings
from decent.files import digests
from decent.inputs import finder
from decent.schedule import stream

FEATURES = "features"
ADDED = "added"
"""has a partition for the data of each expert that was added, named by their digest"""
ROWS = "rows.npy"
LABELS = "labels.npz"
"""on a host that has the latents, but not the data"""
TEXTS = "texts.npy"
"""captions as vectors, in ensembles of earlier releases"""
ENOUGH = 32
"""batch size of an expert below which a warning is given"""
VALIDATION = 0.05
"""share of the samples that is held out by default"""
FEW = 100
"""number of samples below which none is held out by default"""
Arrays = dict[str, NDArray[Any]]


@dataclass(frozen=True)
class Partition:
    """A data set's split among the experts, as stored in `folder`. The data are read lazily."""

    folder: Path
    settings: Settings
    manifest: Manifest
    _mapped: dict[str, Rows] = field(default_factory=dict, repr=False)

    @cached_property
    def latent(self) -> Latent:
        """The latent encoder and decoder. Raises ModelError if it changed since partitioning."""
        return store.load_latent(self.folder / LATENT, self.manifest.encoder)

    @cached_property
    def shape(self) -> tuple[int, ...]:
        """The shape of one latent, read from the cache if possible to avoid loading the encoder."""
        stored = None if self.manifest.members else self._stored_latents(LATENTS)
        return self.latent.shape if stored is None else stored.shape[1:]

    @cached_property
    def data(self) -> Data:
        """The training data. Raises TaskError if they have changed since partitioning."""
        data = read_data(self.settings, self.folder)
        manifest.check(self.manifest, data)
        return data

    @cached_property
    def text(self) -> dict[str, Any]:
        """The network option `text` with the caption embedding sizes; empty without captions."""
        if not self.manifest.text:
            return {}
        if isinstance(self._captions, CaptionEmbeddings):
            return {"text": self._captions.sizes._asdict()}
        return {"text": self._captions.shape[1]}

    @cached_property
    def _captions(self) -> CaptionEmbeddings | Rows:
        if caption_file.read_sizes(self.folder) is None:
            return cache.read_rows(self.folder / TEXTS, self.manifest.text)
        return CaptionEmbeddings(self.folder, self.manifest.text)

    def labels(self, indices: Indices, draw: bool = False) -> Tensor | None:
        """Return the conditions (labels or captions) of the samples `indices` [m].

        These are labels [m], captions [m, 1 + T, W], or None if the models are unconditional. Of
        several captions it is the first one, or with `draw` a random one.
        """
        if self.manifest.text:
            if isinstance(self._captions, CaptionEmbeddings):
                return self._captions.read(indices, draw)
            return torch.from_numpy(self._captions[indices])
        if not self.settings.data.conditional or self._labels is None:
            return None
        return self._labels[torch.from_numpy(indices)]

    @cached_property
    def _labels(self) -> Tensor | None:
        if self.manifest.classes and (self.folder / LABELS).exists():
            with np.load(self.folder / LABELS) as arrays:
                return torch.from_numpy(arrays["labels"])
        return self.data.labels

    def lazy_labels(self, indices: Indices, draw: bool = True) -> LazyRows | None:
        """Return the conditions of the samples `indices`, read when used; None without any."""
        if self.labels(indices[:1]) is None:
            return None
        return LazyRows(partial(self.labels, draw=draw), indices)

    def varied_latents(self, indices: Indices) -> Tensor:
        """Return the latents of the samples `indices` for training, with images that are mirrored
        and cropped at random if the settings say so."""
        table = self.settings.data
        if not variation.has_augmentation(table):
            return self.latents(indices)
        if (stored := self._stored_latents(VARIED)) is not None:
            versions = torch.randint(stored.shape[1], indices.shape).numpy()
            return torch.from_numpy(stored[indices, versions])
        return self.latent.encode(variation.augment_images(self.data.rows(indices), table))

    def latents(self, indices: Indices, tests: bool = False) -> Tensor:
        """Return the latents float32 [m, *Z] of the samples, or the test samples, `indices`."""
        if (stored := self._stored_latents(TESTS if tests else LATENTS)) is not None:
            return torch.from_numpy(stored[indices])
        data = self.data.test if tests and self.data.test else self.data
        return self.latent.encode(data.rows(indices))

    def _stored_latents(self, name: str) -> Rows | None:
        """Return the latents in a file, mapped into memory, or None if they are not stored.

        They are not stored if they equal the data except for a scale, and for principal components
        without a recorded digest, which are computed again.
        """
        if self.manifest.latent == "none" or not self.manifest.encoder:
            return None
        if name not in self._mapped:
            self._mapped[name] = cache.read_rows(self.folder / name, self.manifest.encoder)
        return self._mapped[name]

    def samples(self, indices: Indices) -> tuple[Tensor, Any, Tensor]:
        """Return latents, conditions if the models get any, and clusters of the samples `indices`.

        Captions are read only when they are used: a thousand may have gigabytes.
        """
        own = torch.from_numpy(self.manifest.clusters()[indices])
        read = self.lazy_labels if self.manifest.text else self.labels
        conditions = read(indices, draw=False)
        return self.latents(indices), conditions, own

    def assign(self, x: Tensor, labels: Tensor | None = None) -> Tensor | None:
        """Return the clusters [m] of new samples x [m, *S] with `labels` [m], or None for a random
        partition.

        Raises TaskError for features that are not finite or have another size, and for labels that
        do not occur in the data.
        """
        arrays = self.manifest.tensors
        method = self.manifest.method
        if method == "features":
            return torch.from_numpy(self.manifest.assign(self._feature_model(x)))
        if method == "random" or labels is None:
            return None
        known = torch.from_numpy(arrays["labels"])
        if not (own := torch.isin(labels, known)).all():
            raise TaskError(
                f"the label {int(labels[~own][0])} is not one of those in the partition, "
                f"{known.tolist()}"
            )
        return torch.searchsorted(known, labels)

    @cached_property
    def _feature_model(self) -> Features:
        name = self.settings.partition.features
        return latent.make_feature_model(
            name, self.latent, lambda: store.load_latent(self.folder / FEATURES)
        )


def open_partition(folder: Path) -> Partition:
    """Return the partition in `folder`. Raises TaskError if there is none."""
    return Partition(folder, reading.read_settings(folder), manifest.read(folder))


def has_reusable_results(folder: Path, settings: Settings) -> bool:
    """Return whether an interrupted partition left reusable latents or captions in `folder`."""
    slow = []
    if settings.data.text:
        slow.append(caption_file.RECORD)
    if settings.data.latent.startswith(PRETRAINED):
        slow.append(LATENTS)
    with suppress(DecentError, OSError):
        has_results = any((folder / name).exists() for name in slow)
        if not has_results or (folder / manifest.FILE).exists():
            return False
        return reading.load(folder / reading.FILE).data == settings.data
    return False


def reuse_results(folder: Path, old_folder: Path, settings: Settings) -> None:
    """Link cached images, latents and captions from `old_folder`, if it has the same data."""
    if reading.read_settings(old_folder).data == settings.data:
        for slow in (
            old_folder / decoding.FILE,
            *old_folder.glob("*latents.*"),
            *old_folder.glob("captions.*"),
        ):
            cache.link_or_copy(slow, folder / slow.name)


def partition(
    settings: Settings,
    folder: Path,
    tell: Tell = decoding.ignore_message,
    device: str | None = None,
) -> Manifest:
    """Divide the data among the experts and write everything that later steps read to `folder`.

    `tell` is called with messages about the progress. Text encoders and an autoencoder work on
    `device`, or else on a GPU if there is one.

    Raises ConfigError and TaskError for settings that do not fit the data, such as more experts
    than samples, and for a folder that has a partition already, because its experts would belong
    to another one.
    """
    if (folder / manifest.FILE).exists():
        raise ConfigError(f"{folder} has a partition already", remedy="give a new folder")
    checks.check_names(settings)
    settings = _with_shift_of_model(settings, tell)
    reading.write(settings, folder)
    if settings.expert.start:
        pretrained.copy_model(settings.expert.start, folder)
    if (size := settings.expert.batch_size) < ENOUGH:
        text = f"expert.batch_size = {size} is small: the learning rate may be too high for it"
        tell(text, lasting=True)
    text_encoder = None
    if settings.data.text:
        text_encoder = texts.load_pretrained_encoder(settings.data.text, device)
    source = settings.data.source
    tell(f"reading {source}")
    files = digest_of_files(source, folder)
    data = read_data(settings, folder, tell)
    checks.check_data(settings, data)
    if source not in sources.BUILT_IN:
        checks.check_brightness(data)
    elif Path(source).is_dir():
        tell(f"{source} are the data of that name; for your folder, write ./{source}", lasting=True)
    latent_name = settings.data.latent
    if needs_fitting(latent_name):
        tell(f"fitting the latent space {latent_name}")
        encoder = latent.fit_latent_space(latent_name, data)
    else:
        tell(f"loading the latent space {latent_name}")
        encoder = open_latent_space(latent_name, data.shape, device)
    text_sizes: Any = text_encoder.sizes._asdict() if text_encoder else 0
    checks.check_networks(settings, data.classes, encoder.shape, text_sizes)
    saved = store.save_latent(folder / LATENT, encoder)
    for table in (settings.expert, settings.router):
        if table.start and not pretrained.is_pretrained(table.start):
            warn_of_other_latent_space(table.start, saved.digest)
    text_digest = ""
    if text_encoder and data.texts is not None:
        text_digest = text_encoder.save(folder / store.TEXT)
        _, width, pooled = text_encoder.sizes
        record = CaptionsRecord(data.digest, text_digest, width=width, pooled=pooled)
        write_captions(folder, data.texts, text_encoder.encode, record, tell)
        captions = CaptionEmbeddings(folder, text_digest)
        warn_of_long_captions(captions.lengths(), text_encoder.longest, tell)
        if isinstance(text_encoder, texts.PipelineEncoder) and pretrained.is_pretrained(
            settings.expert.start
        ):
            pretrained.save_empty_caption(folder, text_encoder.empty_caption(captions.sizes))
        text_encoder = None  # which may be larger than the rest
    latents = write_latents(settings, data, encoder, saved.digest, folder, tell)
    arrays = _divide_samples(settings, data, encoder, latents, folder, tell)
    facts = {
        "seed": settings.seed,
        "source": settings.data.source,
        "digest": data.digest,
        "stamp": data.stamp,
        "shape": data.shape,
        "classes": data.classes,
        "latent": latent_name,
        "features": settings.partition.features if _needs_features(settings, data) else "",
        "method": settings.partition.method,
        "label_counts": _label_counts(data, arrays),
        "names": data.names,
        "encoder": saved.digest,
        "text": text_digest,
        "files": files,
    }
    return manifest.write(folder, facts, arrays)


def _with_shift_of_model(settings: Settings, tell: Tell) -> Settings:
    """Return the settings with the timestep shift of a pretrained model, unless they have one."""
    if settings.sampling.shift != 1 or not pretrained.is_pretrained(settings.expert.start):
        return settings
    shift = pretrained.read_timestep_shift(pretrained.find_model(settings.expert.start))
    if shift != 1:
        tell(f"sampling.shift = {shift:g}, as in the model's scheduler", lasting=True)
    sampling = msgspec.structs.replace(settings.sampling, shift=shift)
    return msgspec.structs.replace(settings, sampling=sampling)


def digest_of_files(source: str, ensemble: Path) -> str:
    """Return a digest of the file or folder `source`; an empty text if it is neither."""
    path = Path(source).expanduser()
    if source in sources.BUILT_IN or not path.exists():
        return ""
    files = sorted(visible_files(path)) if path.is_dir() else [path]
    files = [each for each in files if not each.resolve().is_relative_to(ensemble.resolve())]
    lines = []
    for file in files:
        with suppress(OSError):  # reading the data names such a file
            lines.append(f"{file.relative_to(path)} {digests.compute_digest(file)}")
    return digests.digest_of(each.encode(errors="replace") for each in lines).hex()


def read_data(settings: Settings, folder: Path, tell: Tell = decoding.ignore_message) -> Data:
    """Read the data. Images are decoded the first time, and then stored in `folder`."""
    source = settings.data.source
    options = dict(settings.data.options)
    archive = folder / decoding.FILE
    if not archive.is_file():
        partitioned = (folder / manifest.FILE).is_file()  # then images would be in the archive
        items = None if partitioned else find_source_images(source, options, tell)
        if items is None:
            is_folder = source not in sources.BUILT_IN and Path(source).expanduser().is_dir()
            if partitioned and is_folder and len(manifest.read(folder).shape) == 2:
                options.setdefault(sources.ONE_PER_FILE, False)  # as they were read then
            return sources.load(source, **options)
        check = partial(checks.check_first_image, settings)
        captions = bool(settings.data.text)
        gather = partial(
            decoding.write_image_archive, items, source, archive, tell, check, captions
        )
        finder.make_by_name("data", source, {source: gather}, options, TaskError)
    return replace(sources.load(str(archive), range=options.get("range")), name=source)


def find_source_images(
    source: str, options: dict[str, Any], tell: Tell
) -> Iterable[ImageFile] | None:
    """Return the images if `source` is a data set of Hugging Face, a zip or tar file, or a folder
    of such files or of images; None if it is something else.

    In a folder of different things, those that are most are used. The options of `hub` are removed
    from `options`.
    """
    path = Path(source).expanduser()
    if source.startswith(hub.PREFIX) or (path.is_dir() and hub.is_data_set(path)):
        own = {name: options.pop(name) for name in hub.OPTIONS if name in options}
        return hub.read_data_set(os.path.expanduser(source.removeprefix(hub.PREFIX)), **own)
    if source in sources.BUILT_IN:
        return None
    if path.is_file():
        return archives.read_archives([path], tell) if archives.is_archive(path) else None
    if not path.is_dir():
        return None
    arrays = sources.find_array_files(path)
    packed = archives.find_archives(path)
    images = sum(file.suffix.lower() in layout.SUFFIXES for file in visible_files(path))
    if images >= max(len(arrays), len(packed)):
        return find_images(path, tell)
    if len(arrays) >= len(packed):
        return None
    return archives.read_archives(packed, tell)


def _label_counts(data: Data, arrays: Arrays) -> list[list[int]]:
    """Return the number of samples [K, classes] that are trained on, by cluster and label."""
    if data.labels is None:
        return []
    trained = ~arrays["held_out"]
    counts = np.zeros((arrays["clusters"].max() + 1, data.classes), np.int64)
    np.add.at(counts, (arrays["clusters"][trained], data.labels.numpy()[trained]), 1)
    found: list[list[int]] = counts.tolist()
    return found


def _validation_share(settings: Settings, data: Data) -> float:
    share = settings.data.validation
    if share != "auto":
        return share
    return VALIDATION if data.test is None and len(data) >= FEW else 0.0


def _needs_features(settings: Settings, data: Data) -> bool:
    """Return whether features are needed: to cluster the data, or to find near-duplicates."""
    return settings.partition.method == "features" or _validation_share(settings, data) > 0


def _divide_samples(
    settings: Settings,
    data: Data,
    encoder: Latent,
    latents: Rows | None,
    folder: Path,
    tell: Tell,
) -> Arrays:
    """Assign each sample to an expert's cluster and choose the held-out ones, as arrays."""
    table = settings.partition
    share = _validation_share(settings, data)
    arrays = {} if table.method == "features" else _divide_by_label_or_randomly(settings, data)
    arrays["held_out"] = np.zeros(len(data), bool)
    if _needs_features(settings, data):
        tell(f"computing the features {table.features}")

        def fit_feature_pca() -> Latent:
            own = latent.fit_latent_space(table.features, data)
            store.save_latent(folder / FEATURES, own)
            return own

        model = latent.make_feature_model(table.features, encoder, fit_feature_pca)
        if latents is not None and table.features in ("latent", encoder.kind):
            rows = latents.reshape(len(data), -1)
        else:
            pin = RowsRecord(data=data.digest, encoder=table.features, rows=len(data))
            rows = cache.compute_rows(
                folder / ROWS, model, data.rows, pin, data.batch_size, "computing features", tell
            )
        if share > 0:
            tell("looking for near-duplicates")
            alike = clusters.group_near_duplicates(rows, table.duplicates)
            arrays["held_out"] = clusters.choose_held_out(alike, share, settings.seed)
        tell("clustering")
        if table.method == "features":
            arrays |= _divide_by_features(settings, rows, arrays["held_out"])
        cache.remove_rows(folder / ROWS)
    checks.check_cluster_sizes(arrays, table.experts, share, tell)
    return arrays


def _divide_by_label_or_randomly(settings: Settings, data: Data) -> Arrays:
    experts = settings.partition.experts
    if settings.partition.method == "random":
        order = stream(settings.seed, "partition").permutation(len(data))
        return {"clusters": (order % experts).astype(np.int32)}
    assert data.labels is not None
    labels, found = np.unique(data.labels.numpy(), return_inverse=True)
    if len(labels) != experts:
        raise ConfigError(
            f'partition.method = "labels" needs an expert for each label: partition.experts = '
            f"{experts}, but {data.name} has {len(labels)} labels",
            remedy=f"set partition.experts = {len(labels)}",
        )
    return {"clusters": found.astype(np.int32), "labels": labels.astype(np.int64)}


def _divide_by_features(
    settings: Settings, rows: NDArray[np.float32], held: NDArray[Any]
) -> Arrays:
    table = settings.partition
    fine = clusters.find_fine_centroids(rows, table.fine, settings.seed)
    found, _ = clusters.nearest_centroids(rows, fine)
    weights = np.bincount(found[~held], minlength=len(fine))
    groups = clusters.group_centroids(fine, weights, table.experts, table.balance, settings.seed)
    groups = groups.astype(np.int32)
    return {"clusters": groups[found], "fine": fine, "groups": groups}
