"""Records of the networks in an ensemble's folder: how to build each again and how it was trained.

This module needs no torch, so that commands can list what is trained without loading it. `store`
reads and writes the networks themselves.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from decent.config import Strict
from decent.errors import ModelError
from decent.files import digests
from decent.files.writing import read_stored

if TYPE_CHECKING:
    from torch import nn

CONFIG = "config.json"
WEIGHTS = "diffusion_pytorch_model.safetensors"
LATENT = "latent"
ROUTER = "router"
STUDENT = "student"
COMMON = "common"
"""the model on all data that the experts start from"""
DENSE = "dense"
"""one model with the training FLOPs of the ensemble"""
DENSE_TIME = "dense_time"
"""one model with the training time of the ensemble, on one machine"""
BASELINES = (DENSE, DENSE_TIME)
SINGLE_MODELS = (*BASELINES, STUDENT, COMMON)
"""the networks that the ensemble does not need for sampling"""
PRETRAINED = "pretrained"
"""folder of the model of diffusers that the experts start from"""
SOURCE = "_name_or_path"
"""key in the configuration of such a model: where it was loaded from"""


class Prediction(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A diffusion network's parameterisation: prediction target, noise schedule and time scale."""

    kind: Literal["velocity", "noise", "data", "v"] = "velocity"
    path: Literal["linear", "cosine"] = "linear"
    time_scale: float = 1.0


class NetworkRecord(Strict, frozen=True):
    """The content of config.json in a network's folder."""

    network: str
    shape: tuple[int, ...]
    """shape of one sample"""
    classes: int = 0
    outputs: int | None = None
    """number of logits of a router; None for a network that predicts a velocity"""
    options: dict[str, Any] = msgspec.field(default_factory=dict)
    prediction: Prediction = Prediction()
    ema: float | None = None
    """decay of the average over time that the weights are; None if they are not averaged"""
    steps: int = 0
    seed: int = 0
    loss: float | None = None
    """loss at the end of training, if it was measured"""
    seconds: float | None = None
    """time that the training steps took"""
    multiply_adds: int | None = None
    """cost of one forward pass for one sample"""
    base: str = ""
    """digest of the pretrained model that the weights are adapters for; set by `save`"""
    place: str = ""
    """the network's name, and the digest of the partition that it was trained on; set by `save`"""
    digest: str = ""
    """xxh3-128 of the safetensors file; set by `save`"""
    batch_size: int | None = None
    """samples in a step of each worker; None in records of earlier releases"""
    workers: int = 1
    """number of workers that trained it together"""
    common: str = ""
    """digest of the common model that this expert started from"""

    def has_architecture_of(self, other: NetworkRecord) -> bool:
        """Return whether both records build the same network. Lists count as equal to tuples."""
        first, second = (
            msgspec.json.encode([each.network, each.classes, each.options], order="sorted")
            for each in (self, other)
        )
        return first == second

    def build(self) -> nn.Module:
        """Return a new network of this kind, with initial weights."""
        from decent.experts.model import networks  # needs torch

        return networks.build_network(
            self.network, self.shape, self.classes, self.outputs, **self.options
        )


def expert_name(k: int) -> str:
    """Return the name of expert `k`, which is also the name of its folder."""
    return f"expert_{k}"


def read_record(folder: Path) -> NetworkRecord:
    """Read the record of the network in `folder`.

    Raises ModelError if there is none, and DamagedFile if the file does not match its digest.
    """
    path = folder / CONFIG
    digests.check_digest(path)
    with ModelError.about(path, remedy="give a folder that decent has written"):
        record: NetworkRecord = read_stored(path, "module", NetworkRecord)
        return record


def is_trained(folder: Path, name: str) -> bool:
    """Return whether the ensemble in `folder` has a trained network called `name`."""
    return (folder / name / CONFIG).is_file()


def trained_networks(folder: Path, experts: int) -> dict[str, NetworkRecord]:
    """Return the records of all trained networks in `folder`, by name."""
    names = [*(expert_name(k) for k in range(experts)), ROUTER, STUDENT, *BASELINES, COMMON]
    return {name: read_record(folder / name) for name in names if is_trained(folder, name)}
