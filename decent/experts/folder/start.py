"""Builds the network that training starts from: a new one, or one with trained weights.

The weights may be those of a network that decent has stored, or of a pretrained model of diffusers.
The latter need not fit the data. Layers of another shape start fresh, because the data have other
channels or captions, and each new class starts as "no class" of the pretrained model. All networks
of an ensemble that start from a pretrained model are equal before training.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from decent.errors import ConfigError, ModelError
from decent.experts.encoding.latent import Latent
from decent.experts.folder import store
from decent.experts.model import pretrained
from decent.experts.model.diffusers import label_sizes, model_class
from decent.experts.model.pretrained import PretrainedModel, is_pretrained
from decent.experts.model.records import (
    CONFIG,
    LATENT,
    PRETRAINED,
    WEIGHTS,
    NetworkRecord,
    read_record,
)
from decent.experts.model.settings import TrainingTable
from decent.model.model_file import load_state

NETWORK = "diffusers"
LABELS = re.compile(r"(embedding_table|class_embedding|\.label|^token|^pooled)\.weight$")
"""names of tensors with a row for each class"""


def describe_network(
    table: TrainingTable,
    shape: tuple[int, ...],
    classes: int,
    outputs: int | None,
    more_options: dict[str, Any],
) -> NetworkRecord:
    """Return the architecture, shapes and options of the network that the settings `table` define.

    `more_options` are options that depend on the data, such as the size of captions.
    """
    options = table.options
    network = table.network
    if is_pretrained(table.start):
        if network not in (NETWORK, TrainingTable().network):
            raise ConfigError(
                f"expert.network = {network!r}, but expert.start = {table.start!r} is a model of "
                "diffusers",
                remedy="leave out expert.network",
            )
        network = NETWORK
        options = _pretrained_options(table, shape, classes)
    return NetworkRecord(network, shape, classes, outputs, options | more_options)


def build_network(record: NetworkRecord, start: str) -> nn.Module:
    """Return the network of `record`, with the weights in the folder `start` if that is given."""
    if is_pretrained(start):
        return _build_pretrained(record, start)
    module = record.build()
    if start:
        kind = f"{record.network!r} for samples {list(record.shape)}"
        remedy = f"give a checkpoint of the network {kind}"
        with ModelError.about(f"start = {start!r}", remedy=remedy):
            trained, found = store.load(Path(start))
            tensors = trained.state_dict()
            if found.classes and record.classes and found.classes != record.classes:
                tensors |= _resized_class_tables(tensors, module)
            module.load_state_dict(tensors)
    return module


def _resized_class_tables(tensors: Mapping[str, Tensor], module: nn.Module) -> dict[str, Tensor]:
    """Return the `tensors` that depend on the number of classes, in the sizes of `module`.

    A new class starts as "no class", the last row. Tables of a user's network start fresh.
    """
    tables = {}
    for name, own in module.state_dict().items():
        if name in tensors and len(own.shape) and len(own) != len(tensors[name]):
            rows = torch.arange(len(own))
            rows[min(len(own), len(tensors[name])) - 1 :] = -1
            tables[name] = tensors[name][rows] if LABELS.search(name) else own
    return tables


# pretrained models


def _pretrained_options(
    table: TrainingTable, shape: tuple[int, ...], classes: int
) -> dict[str, Any]:
    found = pretrained.find_model(table.start)
    given = dict(table.options)
    if given.pop("model", found.model) != found.model:
        raise ConfigError(
            f"expert.options.model = {table.options['model']!r}, but expert.start = "
            f"{table.start!r} is a {found.model}",
            remedy="leave out expert.options.model",
        )
    config = config_for_data(found, shape, classes) | given.pop("config", {})
    options = {
        "model": found.model,
        "config": config,
        "schedule": pretrained.read_schedule(found),
        "scale": _latent_scale(table.start),
    }
    if Path(found.path, pretrained.EMPTY_CAPTION).is_file():
        options["empty_caption"] = True
    if table.lora:
        options["lora"] = table.lora
    return options | given


def config_for_data(found: PretrainedModel, shape: tuple[int, ...], classes: int) -> dict[str, Any]:
    """Return a pretrained model's config, adapted to the data's `shape` and `classes`."""
    options = found.options
    if len(shape) != 3:
        raise ConfigError(
            f"{found.model} needs images [C, H, W], but the samples are {list(shape)}",
            remedy='set data.latent = "none" for pixels, or "diffusers:PATH" with an autoencoder',
        )
    channels = shape[0]
    if options.get("out_channels") is not None:
        learns_variance = options["out_channels"] == 2 * options["in_channels"]
        options["out_channels"] = 2 * channels if learns_variance else channels
    options["in_channels"] = channels
    if "patch_size" not in options:  # in transformers, it is also the unit of positions
        options["sample_size"] = shape[1]
    sizes = label_sizes(model_class(found.model), classes)
    if "num_embeds_ada_norm" in sizes:
        sizes["num_embeds_ada_norm"] = classes  # its table has one more row, for "no class"
    elif options.get("num_class_embeds"):
        sizes["num_class_embeds"] = classes + 1
    return options | sizes


def _latent_scale(start: str) -> float:
    """Return the factor that converts the ensemble's latents to the pretrained model's scale.

    Latents of an autoencoder of diffusers have the scale that its models were trained with. Other
    latents are data that are divided by a number, which is in the ensemble's folder.
    """
    path = Path(start.removeprefix(pretrained.PREFIX))
    folder = path.parent / LATENT
    if path.name != PRETRAINED or not (folder / CONFIG).is_file():  # before the partition
        return 1.0
    if read_record(folder).network != Latent.network:
        return 1.0
    return store.load_latent(folder).scale.item()


def _build_pretrained(record: NetworkRecord, start: str) -> nn.Module:
    """Return a network with the weights of the pretrained model in the ensemble's folder.

    With adapters, all weights that are kept are frozen.
    """
    path = Path(start.removeprefix(pretrained.PREFIX))
    if path.name != PRETRAINED:
        raise ConfigError(
            f"expert.start = {start!r} was set after the partition", remedy="partition again"
        )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)  # so that fresh layers are equal, too
        module = record.build()
    tensors = load_state(path / WEIGHTS)
    kept = pretrained.tensors_of_matching_shape(tensors, module)
    module.load_state_dict(kept | _new_class_embeddings(tensors, module, kept), strict=False)
    if record.options.get("empty_caption"):
        module.load_state_dict(load_file(path / pretrained.EMPTY_CAPTION), strict=False)
    if record.options.get("lora"):
        for name, parameter in module.named_parameters():
            parameter.requires_grad_(name not in kept)
    return module


def _new_class_embeddings(
    tensors: Mapping[str, Tensor], module: nn.Module, kept: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Return initial values for the class embeddings that the pretrained weights do not cover.

    Each starts as "no class" of that model, and at 0 if it knows no classes.
    """
    tables = {}
    for name, own in module.state_dict().items():
        if name in kept or not LABELS.search(name):
            continue
        given = tensors.get(name.removeprefix("model."))
        if given is None:
            tables[name] = torch.zeros_like(own)
            continue
        if name.endswith("class_embedding.weight"):  # without a row for "no class"
            given = torch.cat([given, given.mean(0, keepdim=True)])
        tables[name] = given if given.shape == own.shape else given[-1:].expand_as(own)
    return tables


def layers_without_weights(module: nn.Module, start: str) -> list[str]:
    """Return the names of layers of the network `module` for which the pretrained model has no
    weights. A * stands for the number of a block."""
    found = pretrained.find_model(start)
    with torch.device("meta"):  # shapes without values
        tensors = model_class(found.model)(**found.options).state_dict()
    kept = pretrained.tensors_of_matching_shape(tensors, module)
    names = module.state_dict().keys() - kept.keys()
    layers = {
        re.sub(r"\.\d+\.", ".*.", name.removeprefix("model.").rpartition(".")[0])
        for name in names
        if name.startswith("model.") and "lora_" not in name and not LABELS.search(name)
    }
    return sorted(layers)
