"""Draws images from networks while they are trained, so that users see what they learn.

Drawing neither changes the training nor slows it down noticeably: it has random numbers of its own,
restores everything that it changes in the network, and gets at most `SHARE` of the training time.
If that is not enough, it draws fewer images in fewer steps, or waits until later. If it fails, the
training continues without previews.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from decent.errors import describe_exception
from decent.experts.encoding.latent import Latent
from decent.experts.folder import preview_page, store
from decent.experts.folder.partition import Partition, open_partition
from decent.experts.folder.preview_page import IMAGES
from decent.experts.folder.store import as_velocity
from decent.experts.model.flow import device_of
from decent.experts.model.records import (
    LATENT,
    ROUTER,
    WEIGHTS,
    Prediction,
    expert_name,
    is_trained,
)
from decent.experts.model.sampling import sample
from decent.experts.model.settings import SamplingTable, Settings
from decent.experts.output import picture_grid
from decent.learning import Trainer
from decent.model.modules import evaluation_mode
from decent.schedule import stream
from decent.system import resources

SHARE = 0.03
"""the largest part of the training time that previews may take"""
LAST_S = 1.0
"""time that the last preview may take in any case"""
FEWEST = 4
"""images of the smallest grid"""
CHOICES = ((IMAGES, 1.0), (IMAGES, 0.5), (IMAGES, 0.25), (9, 0.25), (FEWEST, 0.25))
"""numbers of images, and parts of the steps in `sampling.steps`: the first choice that fits into
the time is used"""
ENOUGH_MEMORY = 4
"""An ensemble is drawn only if this many times the size of its networks is free."""


class Previews:
    """Draws previews of the network `name` of an ensemble.

    `prediction` describes its output. `conditions` are those of the samples that it is trained on,
    if it gets any.
    """

    def __init__(
        self,
        divided: Partition,
        name: str,
        prediction: Prediction,
        conditions: Any = None,
    ) -> None:
        self._divided = divided
        self._name = name
        self._prediction = prediction
        self._condition = _preview_conditions(conditions, divided.settings.seed)
        self._latent: Latent | None = None
        self._costs: tuple[float, float] | None = None
        """seconds for one call of the network with all images, and to decode one image"""
        self._spent_s = 0.0
        self._works = True

    def draw(self, model: nn.Module, step: int, trained_s: float, last: bool = False) -> None:
        """Generate and save preview images of `model` at `step`, if the time budget allows it.

        `trained_s` is the time that training has taken so far. A `last` preview is always drawn.
        """
        if not self._works:
            return
        begun_s = time.perf_counter()
        try:
            with _restoring_model(model):
                velocity = as_velocity(model, self._prediction)
                png = self._draw(velocity, SHARE * trained_s - self._spent_s, last)
            if png is not None:
                preview_page.save_preview(self._divided.folder, self._name, step, png)
                preview_page.update_page(self._divided.folder)
        except Exception as error:  # the training must continue, also if the GPU's memory is full
            self._works = False
            print(f"no previews of {self._name}: {describe_exception(error)}", flush=True)
        self._spent_s += time.perf_counter() - begun_s

    def _draw(self, model: nn.Module, free_s: float, last: bool) -> bytes | None:
        """Return a grid of images, or None if drawing would take more than `free_s`."""
        if self._latent is None:
            encoder = self._divided.manifest.encoder
            latent = store.load_latent(self._divided.folder / LATENT, encoder)
            self._latent = latent.to(device_of(model))
        if self._costs is None:
            self._costs = _time_model_call(model, self._latent, self._condition)
        sampling = self._divided.settings.sampling
        if last:
            free_s = max(free_s, LAST_S)
        images, steps = _affordable_images_and_steps(self._costs, sampling.steps, free_s)
        if images == 0 and not last:
            return None
        return _draw_grid(model, self._latent, self._condition, images or FEWEST, steps, sampling)


class PreviewTrainer(Trainer):
    """A trainer that draws a preview every `preview_every` steps, except after the last one."""

    previews: Previews | None = None
    preview_every = 1

    def step(self) -> float:
        """Make one local step, and return the loss before it."""
        loss = super().step()
        is_last = self.recipe is not None and self.steps >= self.recipe.steps
        if self.previews is not None and self.steps % self.preview_every == 0 and not is_last:
            with self.averaged() as model:
                self.previews.draw(model, self.steps, self.seconds)
        return loss


def has_previews(settings: Settings, shape: Sequence[int]) -> bool:
    """Return whether previews are wanted, and samples of `shape` are images."""
    return settings.sampling.preview_every > 0 and picture_grid.are_images(shape)


def draw_ensemble(folder: Path, device: str) -> None:
    """Draw a preview of a complete ensemble, by its experts and its router.

    Does nothing if something is not trained yet, if experts were added or removed, or if there is
    too little memory. Like other previews, it may take a small part of the time that training took.
    """
    divided = open_partition(folder)
    names = [*map(expert_name, range(divided.manifest.experts)), ROUTER]
    if divided.manifest.members or not all(is_trained(folder, name) for name in names):
        return
    size_mb = sum((folder / name / WEIGHTS).stat().st_size for name in names) / 1e6
    if 0 < resources.free_mb() < ENOUGH_MEMORY * size_mb:  # 0: unknown
        return
    pipeline = store.open_pipeline(folder, device)
    labels = divided.lazy_labels(divided.manifest.training())
    condition = _preview_conditions(labels, divided.settings.seed)
    ensemble = pipeline.ensemble()
    sampling = divided.settings.sampling
    trained_s = sum(record.seconds or 0 for record in pipeline.records.values())
    costs = _time_model_call(ensemble, pipeline.latent, condition)
    free_s = max(SHARE * trained_s, LAST_S)
    images, steps = _affordable_images_and_steps(costs, sampling.steps, free_s)
    png = _draw_grid(ensemble, pipeline.latent, condition, images or FEWEST, steps, sampling)
    preview_page.update_page(folder, png)


def _time_model_call(
    model: nn.Module, latent: Latent, condition: Tensor | None
) -> tuple[float, float]:
    """Return the seconds for one denoising step on a preview batch, and for decoding one image."""
    noise = torch.zeros(IMAGES, *latent.shape, device=device_of(model))
    calls: list[Callable[[], Tensor]] = [
        lambda: sample(model, noise, 1, condition=condition).x,
        lambda: latent.decode(noise[:1]),
    ]
    seconds = []
    for call in calls:
        for _ in range(2):  # the first call may have to prepare something
            begun_s = time.perf_counter()
            call().sum().item()  # waits for a GPU
        seconds.append(time.perf_counter() - begun_s)
    return seconds[0], seconds[1]


def _affordable_images_and_steps(
    costs: tuple[float, float], most_steps: int, free_s: float
) -> tuple[int, int]:
    """Return how many preview images and denoising steps fit into `free_s` seconds.

    If there is no time for any image, return 0 and the fewest steps.
    """
    call_s, decode_s = costs
    for images, part in CHOICES:
        steps = max(round(part * most_steps), 1)
        if images / IMAGES * steps * call_s + images * decode_s <= free_s:
            return images, steps
    return 0, steps


def _draw_grid(
    model: nn.Module,
    latent: Latent,
    condition: Tensor | None,
    images: int,
    steps: int,
    sampling: SamplingTable,
) -> bytes:
    """Return a grid of images as PNG, which starts from the same noise each time."""
    drawn = sample(
        model,
        (images, *latent.shape),
        steps,
        condition=None if condition is None else condition[:images],
        guidance=1.0 if condition is None else sampling.guidance,
        shift=sampling.shift,
    )
    return picture_grid.grid_as_png(latent.decode(drawn.x))


def _preview_conditions(conditions: Any, seed: int) -> Tensor | None:
    """Pick a fixed set of labels or captions for the preview grid; None if there are none."""
    if conditions is None:
        return None
    rows = stream(seed, "previews").integers(len(conditions), size=IMAGES)
    chosen: Tensor = conditions[torch.from_numpy(np.sort(rows))]
    return chosen


@contextmanager
def _restoring_model(model: nn.Module) -> Iterator[None]:
    """Put `model` in evaluation mode, and restore it, its buffers and random numbers afterwards."""
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
    device = device_of(model)
    devices = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(devices, device_type=device.type), evaluation_mode(model):
        try:
            yield
        finally:
            for buffer, before in buffers:
                buffer.copy_(before)
