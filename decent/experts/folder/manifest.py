"""The manifest of a partition: which data were split among the experts, and how.

    manifest.json            which data, and how they were divided
    partition.safetensors    for each sample its cluster and whether it is held out; the centroids

    clusters  int32 [n]     held_out  bool [n]
    method "features":      fine [F, d], groups int32 [F]
    method "labels":        labels int64 [K], the label of each cluster

manifest.json is written last and has the digest of the other file. π_k is the share of cluster k
among the samples that are trained on.

Once experts are added or removed, `members` lists them. The arrays still describe the first data.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np
import safetensors.numpy
import xxhash
from numpy.typing import NDArray
from safetensors import safe_open

from decent import compat
from decent.config import Strict
from decent.errors import ConfigError, TaskError
from decent.experts.data.clusters import nearest_centroids
from decent.experts.folder.staging import finish_change
from decent.files import digests
from decent.files.writing import read_stored, replacing_durably, write_stored
from decent.inputs.numbers import Count, Whole

if TYPE_CHECKING:
    from decent.experts.data.sources import Data

FILE = "manifest.json"
ARRAYS = "partition.safetensors"
AGAIN = "make a partition with `decent experts partition`"
Indices = NDArray[np.int64]
Arrays = Mapping[str, NDArray[Any]]


class ExpertRecord(Strict, frozen=True):
    """An expert of an ensemble to which experts were added, or from which some were removed."""

    digest: str
    """digest of its weights"""
    data: str
    """digest of the data, of which it has learned the part `cluster`"""
    cluster: Whole
    samples: Count
    labels: dict[str, int]
    """its samples of each class by name, in the order in which it numbers the classes"""


class ManifestFile(Strict, frozen=True):
    """The content of manifest.json."""

    seed: int
    source: str
    digest: str
    """digest of the data's contents"""
    stamp: str
    """path, size and modification time of the data's file, if there is one"""
    shape: tuple[Count, ...]
    """shape of one sample of the data"""
    classes: Whole
    """number of classes; 0 without labels"""
    latent: str
    features: str
    """name of the feature model; empty if none was used"""
    method: Literal["features", "labels", "random"]
    arrays: str
    """digest of partition.safetensors"""
    label_counts: tuple[tuple[Whole, ...], ...] = ()
    """[K, classes] the number of samples that each expert has of each label; empty without
    labels"""
    names: tuple[str, ...] = ()
    """names of the labels, if they have names"""
    encoder: str = ""
    """digest of the latent's tensors"""
    text: str = ""
    """digest of the text encoder; empty if the models get no captions"""
    files: str = ""
    """digest of the files that the data were read from, if there are any"""
    members: tuple[ExpertRecord, ...] = ()
    """the experts, if they are no longer those of the partition"""


class Manifest(ManifestFile, frozen=True, kw_only=True):
    """The partition of a data set: manifest.json and its arrays."""

    tensors: Arrays

    @property
    def count(self) -> int:
        """The number of samples in the data."""
        return len(self.tensors["clusters"])

    @property
    def held_out(self) -> int:
        """The number of samples that are held out."""
        return int(self.tensors["held_out"].sum())

    @property
    def sizes(self) -> tuple[int, ...]:
        """[K] The number of samples that each expert is trained on, without those held out."""
        if self.members:
            return tuple(each.samples for each in self.members)
        return tuple(np.bincount(self.tensors["clusters"][self.training()]).tolist())

    @property
    def pi(self) -> tuple[float, ...]:
        """The fraction of the training samples that each expert has [K]."""
        return tuple((np.array(self.sizes) / sum(self.sizes)).tolist())

    @property
    def experts(self) -> int:
        """K, the number of experts."""
        return len(self.sizes)

    @property
    def class_names(self) -> tuple[str, ...]:
        """The names of the classes, or their numbers if they have no names."""
        return self.names or tuple(map(str, range(self.classes)))

    def class_shares(self, k: int) -> dict[str, float]:
        """Return the share of each class's samples that expert `k` holds, the largest first."""
        columns = zip(self.class_names, zip(*self.label_counts, strict=True), strict=False)
        shares = {name: counts[k] / sum(counts) for name, counts in columns if counts[k]}
        return dict(sorted(shares.items(), key=lambda each: -each[1]))

    def own_labels(self, k: int) -> list[int]:
        """Return expert k's label for each class, or −1; empty if it needs no translation."""
        own = tuple(self.members[k].labels) if k < len(self.members) else ()
        if own in ((), self.names):
            return []
        return [own.index(name) if name in own else -1 for name in self.names]

    def with_members(self, members: Sequence[ExpertRecord]) -> dict[str, Any]:
        """Return the content of manifest.json for other experts. Classes keep their numbers."""
        facts = {name: getattr(self, name) for name in ManifestFile.__struct_fields__}
        new = (name for each in members for name in each.labels)
        names = [*dict.fromkeys([*self.class_names, *new])]
        counts = [[each.labels.get(name, 0) for name in names] for each in members]
        return facts | {
            "members": members,
            "classes": len(names),
            "names": names,
            "label_counts": counts,
        }

    def check_unchanged(self, what: str) -> None:
        """Raise ConfigError if experts were added or removed; `what` needs the partition's data."""
        if self.members:
            message = f"{what} is not possible after experts were added or removed"
            raise ConfigError(message, remedy="for that, train a new ensemble on all data")

    def summary(self) -> dict[str, Any]:
        """Return the partition's metadata and cluster sizes as a plain dict, without its arrays."""
        names = (*ManifestFile.__struct_fields__, "count", "sizes", "pi", "held_out")
        return {name: msgspec.to_builtins(getattr(self, name)) for name in names}

    def clusters(self) -> Indices:
        """Return the cluster of each sample [count], including samples that are held out."""
        return np.asarray(self.tensors["clusters"], np.int64)

    def indices(self, k: int) -> Indices:
        """Return the samples that expert `k` is trained on, in ascending order.

        Raises TaskError if there is no expert `k`.
        """
        if not 0 <= k < self.experts:
            raise TaskError(f"there is no expert {k}, only 0 to {self.experts - 1}")
        return np.flatnonzero((self.tensors["clusters"] == k) & ~self.tensors["held_out"])

    def training(self) -> Indices:
        """Return the samples that are not held out, in ascending order."""
        return np.flatnonzero(~self.tensors["held_out"])

    def validation(self) -> Indices:
        """Return the samples that are held out of all training, in ascending order."""
        return np.flatnonzero(self.tensors["held_out"])

    def assign(self, features: NDArray[np.floating[Any]]) -> Indices:
        """Return the clusters [m] of new samples, given their features [m, d].

        Raises TaskError if d is not the number of features that the partition was made from.
        """
        fine = self.tensors["fine"]
        if features.ndim != 2 or features.shape[1] != fine.shape[1]:
            raise TaskError(
                f"features of shape {features.shape} do not fit this partition, which needs "
                f"(m, {fine.shape[1]})"
            )
        return np.asarray(self.tensors["groups"][nearest_centroids(features, fine)[0]], np.int64)


def write(folder: Path, facts: dict[str, Any], arrays: Arrays) -> Manifest:
    """Write partition.safetensors with `arrays`, and then manifest.json with `facts`."""
    contiguous = {name: np.ascontiguousarray(array) for name, array in arrays.items()}
    packed = safetensors.numpy.save(contiguous, compat.METADATA)
    with replacing_durably(folder / ARRAYS) as file:
        file.write(packed)
    facts = facts | {"arrays": xxhash.xxh3_128_hexdigest(packed)}
    with digests.updating_digest(folder / FILE):
        write_stored(folder / FILE, facts)
    return Manifest(**facts, tensors=arrays)


def read(folder: Path) -> Manifest:
    """Read the partition in `folder`.

    Raises TaskError if there is none or it is invalid, and DamagedFile if manifest.json does not
    match its digest or is not JSON.
    """
    finish_change(folder)
    digests.check_digest(folder / FILE)
    if not (folder / FILE).exists():
        message = f"{folder} is not the folder of an ensemble: there is no {FILE} in it"
        raise TaskError(message, remedy="create one with `decent experts partition`")
    with TaskError.about(folder / FILE, remedy=AGAIN):
        facts = read_stored(folder / FILE, "manifest", ManifestFile)
    with TaskError.about(folder / ARRAYS, remedy=AGAIN):
        if digests.compute_digest(folder / ARRAYS) != facts.arrays:
            raise ValueError(f"the file's digest is not {facts.arrays}, which {FILE} records")
        with safe_open(folder / ARRAYS, "np") as file:
            stored = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
            metadata = file.metadata() or {}
        arrays = compat.upgrade_tensors("partition", stored, metadata, folder / ARRAYS)
        if arrays["clusters"].shape != arrays["held_out"].shape:
            raise ValueError("clusters and held_out have different lengths")
    return Manifest(**msgspec.structs.asdict(facts), tensors=arrays)


def check(manifest: Manifest, data: Data) -> None:
    """Check that `data` are the data that were partitioned. Raises TaskError if not.

    A file that has not changed since then is not read again: it may be large, and each expert's
    process checks it.
    """
    is_unchanged = data.stamp != "" and data.stamp == manifest.stamp
    same = is_unchanged or data.digest_as_given == manifest.digest
    for what, given, expected in (
        ("samples", len(data), manifest.count),
        ("shape", data.shape, manifest.shape),
        ("digest", manifest.digest if same else data.digest, manifest.digest),
    ):
        if given != expected:
            raise TaskError(
                f"{data.name} is not the data that was partitioned: {what} {given}, but "
                f"{manifest.source} had {expected}",
                remedy="give the original data, or partition again",
            )
