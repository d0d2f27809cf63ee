"""Writes an ensemble in the form that diffusers loads, also where decent is not installed.

The student or the dense model is written like an ensemble of one expert, without a router. If it is
a model of diffusers itself, it is written as such: see `ordinary`.

    OUT/README.md  model_index.json  expert_pipeline_D.py
        text_encoder/  tokenizer/ …  the text encoders, if the experts were trained with captions
        mixture/config.json          how all networks are built
                expert_mixture_D.py  diffusion_pytorch_model.safetensors: router and latent space
                expert_0/ … expert_{K−1}/diffusion_pytorch_model.safetensors

The code is that of `pipeline` and `mixture`, with the parts of decent that they use; this module
does not import them. diffusers copies the code of all such folders to one place, by file name, so
names end in a digest D of their content.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from decent import compat
from decent.errors import ModelError
from decent.experts.encoding import texts
from decent.experts.export.card import ensemble_model_card
from decent.experts.export.ordinary import write_ordinary_model
from decent.experts.export.source import write_code
from decent.experts.folder import manifest, store
from decent.experts.folder.single import check_trained
from decent.experts.folder.store import Pipeline
from decent.experts.model.diffusers import Diffusers
from decent.experts.model.networks import BUILT_IN
from decent.experts.model.records import (
    CONFIG,
    LATENT,
    ROUTER,
    WEIGHTS,
    NetworkRecord,
    Prediction,
    expert_name,
    read_record,
    trained_networks,
)
from decent.extras import import_extra
from decent.files.writing import write_atomic, write_json
from decent.model.model_file import save_model

MIXTURE = "mixture"
ADAPTERS = "lora"
"""option of networks that have adapters: their rank"""
NUMBER = "_decent_format"
"""key of decent's format number in JSON files that diffusers reads"""


def export(folder: Path, out: Path, single: str = "") -> None:
    """Write the ensemble in `folder` to the empty folder `out`, or with `single` only its "student"
    or "dense" model.

    Raises ModelError if a network is missing, or is not one of decent's own.
    """
    if single:
        check_trained(folder, single)
    count = manifest.read(folder).experts
    experts = [single] if single else [*map(expert_name, range(count))]
    records = trained_networks(folder, count)
    for name in experts if single else (*experts, ROUTER):
        _check_exportable(folder / name, records.get(name))
    pipeline = store.open_pipeline(folder, lazy=bool(single))
    if single:
        module, record = _load_merged_network(folder / single)
        if isinstance(module, Diffusers) and not module.takes_tokens:
            write_ordinary_model(pipeline, single, module, record, out)
            return
    sampling = pipeline.settings.sampling
    text_parts = {}
    if pipeline.manifest.text:
        text_parts = texts.load(folder / store.TEXT, pipeline.manifest.text).save_parts(out)
    index = {
        "_class_name": [write_code(out, f"{__name__}.pipeline"), "ExpertPipeline"],
        NUMBER: compat.FORMAT,
        MIXTURE: [_write_mixture(folder, out / MIXTURE, pipeline, experts), "ExpertMixture"],
        **text_parts,
        "strategy": "full" if single else str(pipeline.ensemble().strategy),
        "num_inference_steps": sampling.steps,
        "method": sampling.method,
        "guidance_scale": sampling.guidance,
        "shift": sampling.shift,
    }
    write_json(out / "model_index.json", index)
    card = ensemble_model_card(out.absolute().name, pipeline, single)
    write_atomic(out / "README.md", card.encode())


def _check_exportable(place: Path, record: NetworkRecord | None) -> None:
    if record is None:
        raise ModelError(
            f"{place} is missing, but all experts and the router are exported",
            remedy="train it, or copy it from where it is served",
        )
    if record.network not in BUILT_IN:
        raise ModelError(
            f"{place} is a network {record.network!r}, whose code cannot be exported",
            remedy=f"use one of {', '.join(BUILT_IN)}",
        )
    if record.prediction != Prediction():
        raise ModelError(
            f"{place} predicts {record.prediction.kind} on the {record.prediction.path} path, but "
            "only velocities on the linear path can be exported"
        )


def _write_mixture(folder: Path, out: Path, pipeline: Pipeline, experts: Sequence[str]) -> str:
    """Export the experts, router and latent encoder. Return the name of their code module.

    A single expert gets no router.
    """
    parts = {LATENT: read_record(folder / LATENT)}
    both: dict[str, Any] = {LATENT: pipeline.latent}
    if len(experts) > 1:
        parts[ROUTER] = read_record(folder / ROUTER)
        both[ROUTER] = pipeline.router
    for k, expert in enumerate(experts):
        name = expert_name(k)
        module, parts[name] = _load_merged_network(folder / expert)
        save_model(out / name / WEIGHTS, module)
    save_model(out / WEIGHTS, nn.ModuleDict(both))
    config = {
        "_class_name": "ExpertMixture",
        NUMBER: compat.FORMAT,
        "parts": {name: _network_config(part) for name, part in parts.items()},
        "pi": pipeline.pi if len(experts) > 1 else [1.0],
        "classes": [*pipeline.labels.values()],
        "labels": [
            pipeline.manifest.own_labels(k) if name == expert_name(k) else []
            for k, name in enumerate(experts)
        ],
    }
    write_json(out / CONFIG, config)
    networks = {BUILT_IN[part.network] for part in parts.values()}
    return write_code(out, f"{__name__}.{MIXTURE}", networks)


def _load_merged_network(folder: Path) -> tuple[nn.Module, NetworkRecord]:
    """Load a network, with its adapters merged if it has any."""
    module, record = store.load(folder)
    if record.options.get(ADAPTERS):
        merge_adapters(module)
    return module, record


def merge_adapters(module: nn.Module) -> None:
    """Add the adapters to the weights that they belong to, so that the network needs no peft."""
    import_extra("peft", "the export of adapters", "finetune")
    from peft.tuners.tuners_utils import BaseTunerLayer

    for parent in list(module.modules()):
        for name, layer in list(parent.named_children()):
            if isinstance(layer, BaseTunerLayer):
                layer.merge()
                setattr(parent, name, layer.get_base_layer())


def _network_config(record: NetworkRecord) -> dict[str, object]:
    keys = ("shape", "classes", "outputs")
    return {
        "network": BUILT_IN[record.network].partition(":")[2],
        **{key: getattr(record, key) for key in keys},
        "options": {key: value for key, value in record.options.items() if key != ADAPTERS},
    }
