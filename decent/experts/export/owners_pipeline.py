"""A pipeline of diffusers whose denoiser is a mixture of LoRA experts, chosen by a router.

The experts are loaded from the pipeline's folder at the first call.
"""

import inspect
import json
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decent.experts.model.strategy import Trajectories
from decent.experts.owners.adapters import load
from decent.experts.owners.base import BasePipeline, Denoise, Inputs, PictureSize
from decent.experts.owners.mixture import STRATEGY, Mixture, adapter_name
from decent.experts.owners.router import load_router

MIXTURE_FOLDER = "mixture"
"""has config.json, router.safetensors and expert_0.safetensors …"""


class LoadedPipeline(BasePipeline):
    """Wraps a pipeline that the user has loaded, and leaves its devices to them."""

    def __init__(self, pipeline: Any) -> None:
        self.name = pipeline.name_or_path
        self._wrap(pipeline)


class RoutedPipeline:
    """Makes the pipeline class that follows it among the bases draw with the experts."""

    name_or_path: str
    _execution_device: torch.device
    _mixture: Mixture | None = None

    def __call__(self, *arguments: Any, strategy: str = STRATEGY, **options: Any) -> Any:
        """Draw like the base model's pipeline, with the same arguments.

        strategy: which experts are asked: steady, full, top_k:n, nucleus:q, threshold:p, sample:n
            or ancestral.
        """
        draw: Callable[..., Any] = super().__call__  # type: ignore[misc]
        given = inspect.signature(draw).bind(*arguments, **options).arguments
        mixture = self._mixture = self._mixture or self._load_mixture()
        base = mixture.base
        base.device = self._execution_device
        base.dtype = base.denoiser.dtype
        size = PictureSize(
            *(given.get(each) or base.native_side_px for each in PictureSize._fields)
        )
        seed = _seed_of_routing(given.get("generator"))

        @cache
        def denoiser_for(rows: int) -> Denoise:
            halves = 2 if getattr(self, "do_classifier_free_guidance", False) else 1
            return mixture.denoiser(Trajectories.of(seed, range(rows // halves)), strategy)

        def denoise(x: Tensor, timesteps: Tensor, inputs: Inputs) -> Tensor:
            return denoiser_for(len(x))(x, timesteps, inputs)

        with base.denoising_with(denoise, size):
            return draw(*arguments, **options)

    def _load_mixture(self) -> Mixture:
        folder = Path(self.name_or_path, MIXTURE_FOLDER)
        config = json.loads((folder / "config.json").read_text("utf-8"))
        names = config["experts"]
        base = LoadedPipeline(self)
        for name in map(adapter_name, range(len(names))):
            load(base, folder / f"{name}.safetensors", name)
        router = load_router(folder / "router.safetensors", len(names)) if len(names) > 1 else None
        return Mixture(base, names, torch.tensor(config["shares"]), router)

    def save_pretrained(self, save_directory: str | Path, **_: Any) -> None:
        """Copy the folder that this was loaded from, including the experts and the code."""
        shutil.copytree(self.name_or_path, save_directory, dirs_exist_ok=True)


def _seed_of_routing(generator: torch.Generator | list[torch.Generator] | None) -> int:
    """Return a seed from a copy of `generator`, so that the noise is that of the base model."""
    first = generator[0] if isinstance(generator, list) else generator
    if first is None:
        return int(torch.randint(2**31, ()))
    return int(torch.randint(2**31, (), generator=first.clone_state(), device=first.device))
