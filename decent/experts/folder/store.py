"""Reads and writes the networks in an ensemble's folder.

The names are those of a diffusers pipeline, but diffusers itself cannot load the folder. It would
give a network random weights, so an index of shards in each folder makes it fail.

    DIR/settings.toml  manifest.json  partition.safetensors  latent/  features/      by `partition`
        common/  expert_0/ … expert_{K−1}/  router/  student/  dense/  dense_time/   by training

A network's folder contains config.json, which is its `NetworkRecord`, and
diffusion_pytorch_model.safetensors; nothing is pickled. The record says how to build the network
again (`networks.build_network`), what it predicts, and which digest its tensors have. The tensors
are written first, so a record never names tensors that do not exist. Expert k is written only by
the process that trains it.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import torch
from torch import Tensor, nn

from decent import compat
from decent.errors import ModelError
from decent.experts.encoding.latent import Latent
from decent.experts.folder import manifest
from decent.experts.folder.manifest import Manifest
from decent.experts.model import settings
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import AsVelocity, Model, Relabelled, inputs_on_device
from decent.experts.model.pretrained import tensors_of_matching_shape
from decent.experts.model.records import (
    CONFIG,
    LATENT,
    PRETRAINED,
    ROUTER,
    WEIGHTS,
    NetworkRecord,
    Prediction,
    expert_name,
    trained_networks,
)
from decent.experts.model.records import read_record as record
from decent.experts.model.settings import Settings
from decent.experts.model.strategy import Strategy
from decent.files import digests
from decent.files.writing import write_json, write_stored
from decent.inputs import trust
from decent.model.devices import find_device
from decent.model.model_file import load_metadata, load_state, save_model
from decent.model.vector import learnable_parameters

TEXT = "text"
NOT_FOR_DIFFUSERS = {"metadata": {}, "weight_map": {"": "first run `decent experts export`"}}


# single networks


def save(folder: Path, module: nn.Module, description: NetworkRecord) -> NetworkRecord:
    """Write a network's weights and its config.json to `folder`, each atomically.

    Returns the record with the digest of the tensors, which is the same for the same tensors.
    """
    divided = folder.parent / manifest.ARRAYS
    place = f"{folder.name} of {digests.compute_digest(divided)}" if divided.is_file() else ""
    base = ""
    frozen = set[str]()
    if description.options.get("lora"):
        base = digests.compute_digest(folder.parent / PRETRAINED / WEIGHTS)
        frozen = module.state_dict().keys() - learnable_parameters(module).keys() - {"no_caption"}
    save_model(folder / WEIGHTS, module, without=frozen)
    write_json(folder / f"{WEIGHTS}.index.json", NOT_FOR_DIFFUSERS)
    digest = digests.compute_digest(folder / WEIGHTS)
    complete = msgspec.structs.replace(description, base=base, place=place, digest=digest)
    with digests.updating_digest(folder / CONFIG):
        write_stored(folder / CONFIG, msgspec.to_builtins(complete))
    return complete


def load(
    folder: Path, device: str = "cpu", digest: str | None = None
) -> tuple[nn.Module, NetworkRecord]:
    """Return the network in `folder` in evaluation mode, and its record.

    Raises ModelError if there is none, if it is damaged, if its tensors do not match its record or
    the given `digest`, and if there is not enough memory. Raises ConfigError for an unknown device.
    """
    place = find_device(device)
    found = record(folder)
    with _explaining_damage(folder):
        tensors = _read_tensors(folder, found, digest)
        trust.check([found.network, found.options], folder)
        with torch.random.fork_rng(devices=[]):  # the initial weights are not used
            module = found.build()
        if found.base:
            for name, parameter in module.named_parameters():
                parameter.requires_grad_(name in tensors)
            tensors = _load_base_model_tensors(folder, found.base, module) | tensors
        module.load_state_dict(tensors)
    return module.to(place).eval(), found


def _explaining_damage(folder: Path) -> AbstractContextManager[object]:
    remedy = f"copy the folder {folder} again, or train it again"
    return ModelError.about(folder / WEIGHTS, remedy=remedy)


def _read_tensors(folder: Path, found: NetworkRecord, digest: str | None) -> dict[str, Tensor]:
    """Return the tensors in a network's folder, if they match its record and the given `digest`."""
    path = folder / WEIGHTS
    if digest is not None and digest != found.digest:
        raise ModelError(
            f"{folder} has the digest {found.digest}, not {digest}",
            remedy="copy the right network",
        )
    if (there := digests.compute_digest(path)) != found.digest:
        raise ModelError(
            f"{path} has the digest {there}, not {found.digest}: the file was changed, or not "
            "copied completely",
            remedy="copy the folder again, or train it again",
        )
    return compat.upgrade_tensors("weights", load_state(path), load_metadata(path), path)


def _load_base_model_tensors(folder: Path, digest: str, module: nn.Module) -> dict[str, Tensor]:
    """Return the weights of the pretrained model that the adapters in `folder` belong to."""
    path = folder.parent / PRETRAINED / WEIGHTS
    if not path.is_file() or digests.compute_digest(path) != digest:
        problem = "is not the model with which they were trained"
        raise ModelError(
            f"{folder} has only adapters, and {path} {problem if path.is_file() else 'is missing'}",
            remedy=f"copy the folder {PRETRAINED} of the ensemble in which they were trained",
        )
    return tensors_of_matching_shape(load_state(path), module)


def save_latent(folder: Path, latent: Latent) -> NetworkRecord:
    """Write the tensors and config.json of a latent encoder to `folder`."""
    description = NetworkRecord(latent.network, latent.data_shape, options=latent.options)
    return save(folder, latent, description)


def load_latent(folder: Path, digest: str = "") -> Latent:
    """Load the latent encoder in `folder`. Raises ModelError if it does not match `digest`."""
    module, found = load(folder, digest=digest or None)
    if not isinstance(module, Latent):
        raise ModelError(f"{folder} has the network {found.network!r}, not a latent space")
    return module


def lazily(
    loaders: Sequence[Callable[[], nn.Module]], keep: int = 1, device: str | torch.device = "cpu"
) -> list[Model]:
    """Return experts that stay on disk until they are used.

    `loaders[k]()` returns expert k, which is moved to `device`. At most `keep` experts are in
    memory; the least recently used one is dropped before another is loaded.
    """
    taken: OrderedDict[int, nn.Module] = OrderedDict()

    def call_expert(k: int, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        if k not in taken:
            while len(taken) >= keep:
                taken.popitem(last=False)
            taken[k] = loaders[k]().to(device)
        taken.move_to_end(k)
        answer: Tensor = taken[k](*inputs_on_device(device, x, t, condition))
        return answer

    return [partial(call_expert, k) for k in range(len(loaders))]


# the whole ensemble


@dataclass(frozen=True)
class Pipeline:
    """A loaded ensemble: the experts, router, latent space and settings that sampling needs."""

    experts: Sequence[Model]
    """velocities on the linear path, whatever the networks predict"""
    router: nn.Module | None
    manifest: Manifest
    settings: Settings
    latent: Latent
    records: dict[str, NetworkRecord]

    @property
    def pi(self) -> tuple[float, ...]:
        """[K] The share of each cluster in the data."""
        return self.manifest.pi

    @property
    def classes(self) -> int:
        """The number of classes that the networks are conditioned on; 0 for none."""
        first = next((each.classes for each in self.records.values()), 0)
        return self.manifest.classes if first and self.manifest.members else first

    @property
    def labels(self) -> dict[str, int]:
        """The classes that have samples, by name, or by number if they have no names."""
        counts = self.manifest.label_counts or [[1] * self.classes]
        names = self.manifest.names or [*map(str, range(self.classes))]
        return {names[k]: k for k in range(self.classes) if any(row[k] for row in counts)}

    def ensemble(self, strategy: str | Strategy | None = None) -> Ensemble:
        """Return the experts as one model. The default `strategy` is that of the settings."""
        chosen = self.settings.sampling.strategy if strategy is None else strategy
        return Ensemble(self.experts, self.router, self.pi, chosen)


def open_pipeline(folder: Path, device: str = "cpu", lazy: bool = False) -> Pipeline:
    """Open the ensemble in `folder`.

    With `lazy`, an expert is read when it is first used. It need not be here before that, or at all
    if it is served elsewhere.

    Raises TaskError if the folder has no ensemble, ModelError if an expert is missing, if shapes
    differ, or if the router has another number of experts, and ConfigError for an unknown device.
    """
    place = find_device(device)
    divided = manifest.read(folder)
    encoder = load_latent(folder / LATENT, divided.encoder)
    records = trained_networks(folder, divided.experts)
    names = [expert_name(k) for k in range(divided.experts)]
    if not lazy and (missing := [name for name in names if name not in records]):
        raise ModelError(
            f"{folder} has no {', '.join(missing)}",
            remedy=f"train the experts: `decent experts train {folder}`",
        )
    for name, found in records.items():
        if not divided.members:
            classes = next(iter(records.values())).classes
            _check_network_fits(folder, name, found, encoder, divided, classes)
        elif name in names and found.digest != divided.members[names.index(name)].digest:
            message = f"{folder / name} is not the expert that {manifest.FILE} lists"
            raise ModelError(message, remedy="copy the right one, or use `decent experts add`")
    experts: Sequence[Model]
    if lazy:
        loaders = [partial(_load_as_velocity, folder / name, device, records) for name in names]
        experts = lazily(loaders, device=device)
    else:
        experts = _load_experts(folder, names, records, device)
    return Pipeline(
        experts=[with_labels(experts[k], divided.own_labels(k)) for k in range(len(names))],
        router=load(folder / ROUTER, device)[0] if ROUTER in records else None,
        manifest=divided,
        settings=settings.read_settings(folder),
        latent=encoder.to(place),
        records=records,
    )


def _load_experts(
    folder: Path, names: Sequence[str], records: dict[str, NetworkRecord], device: str
) -> list[nn.Module]:
    """Load the experts `names`. LoRA experts share one copy of their base model."""
    first = records[names[0]]
    modules = [load(folder / names[0], device, first.digest)[0]]
    for name in names[1:]:
        own = records[name]
        if own.base and (own.base, own.options) == (first.base, first.options):
            modules.append(_with_adapters(modules[0], folder / name, own))
        else:
            modules.append(load(folder / name, device, own.digest)[0])
    return [
        as_velocity(each, records[name].prediction)
        for each, name in zip(modules, names, strict=True)
    ]


def _with_adapters(module: nn.Module, folder: Path, found: NetworkRecord) -> nn.Module:
    """Return a network with the adapters in `folder`, which shares the rest with `module`."""
    frozen = {id(each): each for each in module.parameters() if not each.requires_grad}
    made = deepcopy(module, memo=frozen)
    with _explaining_damage(folder):
        tensors = _read_tensors(folder, found, None)
        if tensors.keys() - {"no_caption"} != learnable_parameters(made).keys() - {"no_caption"}:
            raise ValueError("this expert's LoRA layers differ from the first expert's")
        made.load_state_dict(tensors, strict=False)
    return made


def _load_as_velocity(folder: Path, device: str, records: dict[str, NetworkRecord]) -> nn.Module:
    digest = records[folder.name].digest if folder.name in records else None
    module, found = load(folder, device, digest)
    return as_velocity(module, found.prediction)


def as_velocity(module: nn.Module, prediction: Prediction) -> nn.Module:
    """Wrap a network that predicts noise, data or v so that it returns flow-matching velocities."""
    return module if prediction == Prediction() else AsVelocity(module, prediction)


def with_labels(expert: Model, labels: Sequence[int]) -> Model:
    """Wrap an expert that has its own `labels`, so that it takes those of the ensemble."""
    return Relabelled(expert, labels) if labels else expert


def _check_network_fits(
    folder: Path, name: str, record: NetworkRecord, encoder: Latent, divided: Manifest, classes: int
) -> None:
    """Raise ModelError unless the network was trained under this name, on this data partition."""
    outputs = divided.experts if name == ROUTER else None
    place = f"{name} of {divided.arrays}"
    found = record.place or place
    for what, given, expected, remedy in (
        ("has samples of", [*record.shape], [*encoder.shape], "use networks of one partition"),
        ("has outputs", record.outputs, outputs, "train it again"),
        ("has classes", record.classes, classes, "train all with the same data.conditional"),
        ("was trained as", found, place, "copy the right network, or train it again"),
    ):
        if given != expected:
            raise ModelError(f"{folder / name} {what} {given}, not {expected}", remedy=remedy)
