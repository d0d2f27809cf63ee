"""The task of a chaos run: its local steps take a fixed time, and may be damaged."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from decent.dev.chaos.steps import StepCorruption, announce_step

if TYPE_CHECKING:
    from decent.learning import Trainer


class PacedTask:
    """The task named `task` with its `options`, slowed down to one local step in `step_s` seconds.

    So a run lasts as long as its faults. A worker that was paused makes up for the lost time, so
    that all workers reach the merge while there are still faults.
    """

    def __init__(
        self, task: str = "digits", step_s: float = 0.05, seed: int = 0, **options: Any
    ) -> None:
        from decent.learning.task import load

        self.step_s = step_s
        self._next_step_s = 0.0
        self._task = load(task, seed, **options)

    def loss(self, model: Any, batch: Any) -> Any:
        """Wait until the next step is due, and return the loss of the task."""
        if not self._next_step_s:
            self._next_step_s = time.perf_counter()
        time.sleep(max(0.0, self._next_step_s - time.perf_counter()))
        self._next_step_s += self.step_s
        return self._task.loss(model, batch)

    @contextmanager
    def around_update(self, trainer: Trainer) -> Iterator[None]:
        """Announce this optimizer step to the fault injector, and corrupt it as instructed."""
        from decent.runtime import world

        run = world.here().folder
        damage = StepCorruption()
        if run is not None:
            damage = announce_step(run, trainer.worker, trainer.steps + 1)
        groups = trainer.optimizer.param_groups
        rates = [group["lr"] for group in groups]
        for group, lr in zip(groups, rates, strict=True):
            group["lr"] = damage.factor * lr
        yield
        for group, lr in zip(groups, rates, strict=True):
            group["lr"] = lr
        if damage.values:
            _write_non_finite(trainer, damage.values)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._task, name)


def _write_non_finite(trainer: Trainer, values: str) -> None:
    """Set "one" or "all" of the model's learnable values to "nan" or "inf"."""
    extent, value = values.split()
    parameters = [each.detach() for each in trainer.model.parameters() if each.requires_grad]
    if extent == "one":
        parameters = [parameters[0].view(-1)[:1]]
    for each in parameters:
        each.fill_(float(value))
