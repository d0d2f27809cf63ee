"""Divide among the workers a training that a script has planned for one machine.

If the plan is a number of *epochs*, each sample is read once in each, and fast workers read more.
The run's step counts the batches of all workers, so the script's schedules hold as they are.

If it is a number of *steps*, the fastest worker makes them all, and slow ones skip some. A pass
over the loader then has its full length, so it takes several epochs of this worker's share.
"""

from __future__ import annotations

import atexit
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from decent.integrations.attached.data import Share
from decent.runtime.training import preparing
from decent.runtime.training.gossip import Gossip
from decent.runtime.world import here


@dataclass(frozen=True)
class Plan:
    """What a script would do on one machine. A step has `accumulated` batches."""

    steps: int | None = None
    """in total; None if that is unknown"""
    epochs: float = 0
    """0 if the steps were given, and do not follow from the data"""
    accumulated: int = 1
    done: int = 0
    """the steps in a checkpoint that the script has loaded"""

    @property
    def counts_steps(self) -> bool:
        """True if the steps were given."""
        return bool(self.steps) and not self.epochs

    def describe(self) -> str:
        """Return how the work is divided, for the log."""
        if self.counts_steps:
            return f"The fastest worker makes {self.steps} steps"
        if self.epochs:
            epochs = "the epoch" if self.epochs == 1 else f"the {self.epochs:g} epochs"
            return f"The workers divide {epochs}, and {self.steps} steps count the work of all"
        return "The number of steps is unknown, so workers wait for the slowest at the end"


class Training:
    """One training of `model`, with this worker's `share` of the data if there is one."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        plan: Plan,
        share: Share | None,
    ) -> None:
        self.plan = plan
        self.is_over = False
        """whether the latest step was this worker's last one"""
        self.has_pass_ended = False
        """whether the latest batch was the last one of its pass"""
        self.has_fixed_passes = True
        """whether a pass has at most as many batches as the loader says"""
        self._share = share
        self._passes = 0  # that have begun
        self._count = 0  # batches of this pass
        batch_size = share.batch_size if share is not None else None
        batch_size = batch_size and batch_size * plan.accumulated
        here().readers.stride = self._stride()
        self.gossip = Gossip(model, optimizers, steps=plan.steps, batch_size=batch_size)
        self.gossip.continue_at(plan.done)
        division = share.division if share is not None else None
        self._in_epochs = bool(division and plan.epochs and not plan.epochs % 1 and not plan.done)
        if division is not None and self._in_epochs:
            division.plan_for_all(int(plan.epochs))
        else:
            self.gossip.catch_up()
        self.is_over = self.gossip.done

    def _stride(self) -> float:
        """Return the steps of one machine for which each step of an average worker stands."""
        share = self._share
        if self.plan.counts_steps or share is None or not (share.length and share.own_length):
            return 1.0
        return self._steps_in(share.length) / self._steps_in(share.own_length)

    def _steps_in(self, batches: int) -> int:
        return math.ceil(batches / self.plan.accumulated)

    @property
    def is_merged(self) -> bool:
        """True after `merge`."""
        return bool(self.gossip.merged_among)

    # the batches

    def batches(self) -> Iterator[Any]:
        """Yield the batches of one pass of the script over its loader."""
        share = self._share
        assert share is not None
        self._passes += 1
        self._count = 0
        self.has_pass_ended = self.is_over or not share.begin_epoch()
        while not self.has_pass_ended:
            self._count += 1
            yield share.take()
            self.look_ahead()

    @property
    def is_last_batch(self) -> bool:
        """True if the latest batch is expected to be the last one of its pass."""
        assert self._share is not None
        if self._count == self._share.length and self.has_fixed_passes:
            return True
        return not self._spans_epochs and self._share.is_ending

    @property
    def _spans_epochs(self) -> bool:
        return self.plan.counts_steps and self._share is not None and bool(self._share.length)

    @property
    def _is_paced(self) -> bool:
        """True if the training ends with the data, and not at a step."""
        return self._in_epochs and self._share is not None and self._share.is_by_speed

    @property
    def has_samples_left(self) -> bool:
        """True if this worker has to read more data, also if the script has made all its passes."""
        return self._is_paced and not self.is_over

    def look_ahead(self) -> None:
        """Set `has_pass_ended` and `is_over`. Call this when the latest batch was used."""
        share = self._share
        if share is None or self.has_pass_ended:
            return
        if self.is_over:
            self.has_pass_ended = True
        elif self._spans_epochs:
            # A worker that skips steps has shorter passes, so that it makes as many as planned.
            end = self._passes * self._steps_in(share.length or 0)
            is_late = self.gossip.steps >= end and not self._count % self.plan.accumulated
            self.has_pass_ended = (is_late and not self.plan.done) or not share.begin_epoch()
        elif not share.has_batch():
            self.has_pass_ended = True
            if self._is_paced:
                is_complete = self.gossip.done or share.epochs >= self.plan.epochs
                self.is_over = is_complete or not share.begin_epoch()
        self.has_pass_ended |= self._count == share.length and self.has_fixed_passes

    # the steps

    def step(self, loss: Any = None) -> None:
        """Count a step of the optimizers, and find out whether it was the last one."""
        self.gossip.step(loss=loss)
        if not self._is_paced:
            self.gossip.catch_up()
            self.is_over = self.gossip.done
        self.look_ahead()

    def merge(self) -> None:
        """Replace the model by the merged one, unless that has happened."""
        self.is_over = True
        if not self.is_merged:
            self.gossip.merge()
            self.gossip.close()
            here().readers.stride = 1.0
            print(f"worker {here().me}: the script has the merged model from here on", flush=True)


def announce(name: str, plan: Plan, is_divided: bool = True) -> None:
    """Say in the log what decent has attached to, and whether the data are divided."""
    data = "with a share of the data" if is_divided else "but its loader is unknown and not divided"
    print(f"worker {here().me}: attached to {name}, {data}. {plan.describe()}", flush=True)
    atexit.register(preparing.note_end)


def is_first_here() -> bool:
    """Return whether this is the first worker of its machine. As under torchrun, only that one
    writes the script's files."""
    world = here()
    return world.me == min(world.here, default=0)
