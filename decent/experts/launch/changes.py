"""Adds an expert to a trained ensemble, or removes one, without the other experts' data.

New data become an ensemble of one expert, in the latent space of the old one. That expert then
joins like one that someone else has trained. The changed ensemble is put together from links, and
gets a new router from its experts' samples, before anything is replaced (`staging`).

A removal renumbers the later experts. It also leaves the expert in removed/K, in the same change.
So if that folder exists, the number K may be meant for an expert that is gone, and is refused.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from decent.errors import ConfigError, ModelError, TaskError
from decent.experts.data import cache, decoding, sources
from decent.experts.folder import manifest, partition, staging, store
from decent.experts.launch.parallel import run_folder
from decent.experts.model import settings as reading
from decent.experts.model.records import (
    COMMON,
    LATENT,
    PRETRAINED,
    ROUTER,
    SINGLE_MODELS,
    WEIGHTS,
    expert_name,
    read_record,
    trained_networks,
)
from decent.experts.owners.ensemble import is_owners_folder
from decent.files import digests
from decent.files.outputs import new_folder
from decent.files.writing import folder_lock, write_stored
from decent.system import files

Train = Callable[[Path, Sequence[str]], object]
Progress = Callable[[], AbstractContextManager[decoding.Tell]]
Confirm = Callable[[int, dict[str, float]], object]
"""gets an expert's number and its shares of the classes, and raises if it is to stay"""
Experts = dict[Path, manifest.ExpertRecord]
SETTABLE = ("expert.", "router.", "data.options.")


def add(folder: Path, source: str, keys: Sequence[str], train: Train, progress: Progress) -> None:
    """Add the expert at `source`, or one trained on the data there. `keys` are those of --set."""
    path = Path(source)
    if (path / manifest.FILE).is_file():
        raise ConfigError(f"{path} is an ensemble", remedy=f"give one expert: {path / 'expert_0'}")
    if wrong := [each for each in keys if not each.startswith(SETTABLE)]:
        raise ConfigError(f"--set {wrong[0]} is fixed", remedy=f"set {'*, '.join(SETTABLE)}*")
    key = [source, partition.digest_of_files(source, folder), *keys]
    with _changing(folder, key) as (work, experts):
        settings = reading.load(folder / reading.FILE, keys)
        if any(path.glob(f"{WEIGHTS}*")) or is_owners_folder(path):
            member = _read_expert_of_other(folder, path.resolve(), experts)
            _check_is_new(source, member.data, member.cluster, experts)
        else:
            path = work / "data" / expert_name(0)
            with progress() as tell:
                digest = _partition_new_data(folder, path.parent, source, settings, experts, tell)
            train(path.parent, [path.name])
            member = replace(_read_expert(path), data=digest)
        _replace_experts(folder, work, experts | {path: member}, settings, train)


def remove(folder: Path, which: str, train: Train, confirm: Confirm) -> Path:
    """Remove the expert with the number or digest `which`, and return where its files are kept.

    Its weights may be damaged or missing.
    """
    manifest.read(folder)  # raises if there is no ensemble
    with folder_lock(folder):
        number = _find_expert(folder, which)
        name = expert_name(number)
        kept = Path(staging.REMOVED, which)
        with _changing(folder, [which], without=name) as (work, experts):
            if not experts:
                message = f"that is the last expert of {folder}"
                raise ConfigError(message, remedy="add another first")
            confirm(number, manifest.read(folder).class_shares(number))
            new = work / "ensemble"
            _link(folder / staging.REMOVED, new / staging.REMOVED, which)
            # with all that `add` needs to take it back
            for each in (name, LATENT, PRETRAINED, manifest.FILE, manifest.ARRAYS, reading.FILE):
                _link(folder / each, new / kept / each)
            _replace_experts(folder, work, experts, reading.read_settings(folder), train)
    return folder / kept / name


def _find_expert(folder: Path, which: str) -> int:
    """Return the number of the expert `which`. Raises ConfigError if that may be a repetition."""
    divided = manifest.read(folder)
    records = trained_networks(folder, divided.experts)
    for k in range(divided.experts):
        record = divided.members[k] if divided.members else records.get(expert_name(k))
        digest = record.digest[:12] if record else ""
        if which == str(k) and (folder / staging.REMOVED / which).exists():
            raise ConfigError(
                f"expert {k} of {folder} was removed already, and another has its number now",
                remedy=f"to remove that one too, give its digest {digest} in place of {k}",
            )
        if which and which in (str(k), digest):
            return k
    message = f"{folder} has no expert {which}"
    raise ConfigError(message, remedy="give a number or a digest that `decent experts show` prints")


@contextmanager
def _changing(folder: Path, key: list[str], without: str = "") -> Iterator[tuple[Path, Experts]]:
    """Lock and check the ensemble. Yield a folder for the change `key`, and the experts to keep."""
    divided = manifest.read(folder)
    with folder_lock(folder):
        pipeline = store.open_pipeline(folder, lazy=True)
        if divided.text or (pipeline.classes and not divided.label_counts):
            message = f"a new router of {folder} needs the captions or labels of all its data"
            raise ConfigError(message, remedy="train a new ensemble")
        kept = [name for name in map(expert_name, range(len(pipeline.pi))) if name != without]
        for name in (*SINGLE_MODELS, *map(expert_name, range(len(pipeline.pi))), ROUTER):
            is_missing = name in (*kept, ROUTER) and name not in pipeline.records
            if is_missing or run_folder(folder, name).exists():
                raise ConfigError(f"{folder / name} is not finished", remedy="first train it fully")
        experts = {folder / name: _read_expert(folder / name) for name in kept}
        state = ascii([key, *experts.values(), pipeline.settings]).encode()
        work = folder / staging.CHANGE / digests.digest_of([state]).hex()[:12]
        with new_folder(work, "", continues=work.is_dir()) as made:
            try:
                yield work, experts
            except KeyboardInterrupt:
                made.keep = True
                raise


def _read_expert(path: Path) -> manifest.ExpertRecord:
    """Describe the expert at `path` by the manifest next to it. Raises if it is damaged."""
    divided = manifest.read(path.parent)
    _, record = store.load(path)
    k = int(path.name.removeprefix("expert_"))
    if divided.members:
        return divided.members[k]
    names = divided.class_names if divided.label_counts else ()
    labels = {name: divided.label_counts[k][c] for c, name in enumerate(names)}
    return manifest.ExpertRecord(record.digest, divided.digest, k, divided.sizes[k], labels)


def _read_expert_of_other(folder: Path, path: Path, experts: Experts) -> manifest.ExpertRecord:
    """Describe the expert at `path`. Raises ModelError unless it fits the ensemble in `folder`."""
    other = store.open_pipeline(path.parent, lazy=True) if (path.parent / LATENT).is_dir() else None
    if other is None or path.name not in map(expert_name, range(len(other.pi))):
        needed = f"{manifest.FILE}, {manifest.ARRAYS}, {reading.FILE} and {LATENT}/"
        remedy = f"give a folder expert_K, with {needed} next to it"
        raise ModelError(f"{path} is no expert of an ensemble", remedy=remedy)
    theirs, ours = read_record(path), read_record(next(iter(experts)))
    space = store.load_latent(folder / LATENT).state_dict().values()
    is_same_space = all(map(torch.equal, other.latent.state_dict().values(), space))
    is_conditional = bool(other.manifest.text or theirs.classes)
    has_labels = bool(theirs.classes and other.manifest.label_counts)
    for what, is_same in (
        ("common model", (theirs.common, theirs.base) == (ours.common, ours.base)),
        ("latent space", is_same_space and theirs.shape == ours.shape),
        ("kind of labels", has_labels if ours.classes else not is_conditional),
    ):
        if not is_same:
            remedy = "train it with `decent experts add`, on a copy of that ensemble"
            raise ModelError(f"{path} has another {what} than {folder}", remedy=remedy)
    return _read_expert(path)


def _check_is_new(source: str, data: str, cluster: int | None, experts: Experts) -> None:
    for path, each in experts.items():
        if each.data == data and cluster in (None, each.cluster):
            raise ConfigError(f"{path} has the data of {source} already", remedy="give new data")


def _partition_new_data(
    folder: Path,
    own: Path,
    source: str,
    settings: reading.Settings,
    experts: Experts,
    tell: decoding.Tell,
) -> str:
    """Create an ensemble of one expert for the data `source` in `own`. Return the data's digest."""
    old = reading.read_settings(folder).data.options
    is_array = source in sources.BUILT_IN or sources.find_array_files(Path(source))
    kept = "range" if is_array else "size"  # other options describe the old source
    options = {k: v for k, v in settings.data.options.items() if k == kept or v != old.get(k)}
    table = replace(settings.data, source=source, options=options, latent="none")
    data = partition.read_data(reading.Settings(data=table), own.parent, tell)
    _check_is_new(source, data.digest, None, experts)
    if (own / manifest.FILE).is_file():
        return data.digest
    own.mkdir(exist_ok=True)
    np.savez(own / decoding.FILE, **_fitted_arrays(data, manifest.read(folder), table.conditional))
    start = settings.expert.start
    if (folder / PRETRAINED).is_dir():
        _link(folder / PRETRAINED, own / PRETRAINED)
        start = f"diffusers:{own.resolve() / PRETRAINED}"
    elif settings.common_steps and (common := read_record(next(iter(experts))).common):
        store.load(folder / COMMON, digest=common)
        start = str(folder.resolve() / COMMON)
    alone = replace(
        settings,
        data=replace(table, latent=f"ensemble:{folder.resolve()}"),
        partition=reading.PartitionTable(experts=1, method="random", features="latent"),
        expert=replace(settings.expert, start=start),
        common=reading.CommonTable(steps=0),
    )
    partition.partition(alone, own, tell)
    return data.digest


def _fitted_arrays(
    data: sources.Data, divided: manifest.Manifest, has_labels: bool
) -> dict[str, Any]:
    """Return `data` as arrays, with the channels of `divided` and its numbers for the classes."""
    x = data.x[:]
    if x.ndim == 4 and divided.shape[0] == 1 and (x == x[:, :1]).all():
        x = x[:, :1]  # grey pictures are decoded with three channels
    if x.shape[1:] != divided.shape:
        message = f"{data.name} has samples {[*x.shape[1:]]}, but the ensemble {[*divided.shape]}"
        raise TaskError(message, remedy="use its channels and size (--set data.options.size=N)")
    if not has_labels:
        return {"x": x}
    own = data.names or [*map(str, range(data.classes))] or [Path(data.name).resolve().stem]
    names = [*dict.fromkeys([*divided.class_names, *own])]
    given = np.zeros(len(x), int) if data.labels is None else data.labels.numpy()
    labels = np.array([*map(names.index, own)])[given]
    return {"x": x, "labels": labels, "names": np.array(names[: labels.max() + 1])}


def _replace_experts(
    folder: Path, work: Path, experts: Experts, settings: reading.Settings, train: Train
) -> None:
    """Make `experts` those of the ensemble in `folder`, with a new router."""
    new = work / "ensemble"
    for k, (path, member) in enumerate(experts.items()):
        _link(path, new / expert_name(k))
        added = Path(partition.ADDED, member.data)
        data = path.parent if path.is_relative_to(work) else folder / added
        _link(data, new / added, expert_name(0), LATENT, PRETRAINED, "previews")
    for name in (LATENT, PRETRAINED, manifest.ARRAYS):
        _link(folder / name, new / name)
    with digests.updating_digest(new / manifest.FILE):
        facts = manifest.read(folder).with_members([*experts.values()])
        write_stored(new / manifest.FILE, msgspec.to_builtins(facts))
    quiet = replace(settings.sampling, preview_every=0)
    reading.write(replace(settings, router=replace(settings.router, start=""), sampling=quiet), new)
    train(new, [ROUTER])
    store.load(new / ROUTER)  # raises if its process was stopped
    (new / reading.FILE).unlink()
    shutil.rmtree(new / "training", ignore_errors=True)
    for name in (expert_name(len(experts)), partition.ADDED, "previews", "samples.png"):
        (new / name).touch()  # what is outdated and has no successor is deleted
    files.replace(new, folder / staging.READY)
    staging.finish_change(folder)


def _link(source: Path, target: Path, *ignored: str) -> None:
    """Copy the file or folder `source`, if it exists, by links where that is possible."""
    shutil.rmtree(target, ignore_errors=True)
    for file in (source, *source.rglob("*")):
        inside = file.relative_to(source)
        if file.is_file() and not any(map(inside.is_relative_to, ignored)):
            (target / inside).parent.mkdir(parents=True, exist_ok=True)
            cache.link_or_copy(file, target / inside)
