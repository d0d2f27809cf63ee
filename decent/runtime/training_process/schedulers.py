"""Let the learning-rate schedulers of a script follow the run's step.

A scheduler that has advanced once with each step is advanced further when the worker skips steps,
and set back when the worker makes a step that the run does not count.

A worker that joins late begins at a neighbour's step. Whether a scheduler advances with each step
or with each epoch is up to the script. So each worker publishes, whenever its steps have doubled,
how far its schedulers are by then.
"""

import gc
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor
from torch.optim import Optimizer, lr_scheduler
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from decent.errors import DamagedFile
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json, write_stored

MISSED = 0.05
"""the share of the steps in which a scheduler may not have advanced, as after an overflow"""
EARLY_OVERFLOWS = 32
"""further steps that it may have missed while float16 training searched for its loss scale"""
IN_A_ROW = 4
"""Those are allowed once it has advanced in so many steps in a row, unlike one for epochs."""


class SchedulerStepCounts(msgspec.Struct, frozen=True):
    """How often each scheduler of a worker has advanced in its first `steps` steps."""

    steps: int = 0
    advanced: dict[str, int] = {}


class SyncedScheduler:
    """Keeps a per-step LR scheduler at the run's step when steps are skipped or repeated."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self.scheduler = scheduler
        self._owed = 0  # advances that it lacks; negative if it has too many
        self._before: tuple[dict[str, Any], list[Any], int] | None = None  # state, rates, advances
        self._step = 0  # at the latest move
        self._in_a_row = 0
        self._recent = 0  # advances since the script's latest step

    def move_to_step(self, step: int, by: int) -> None:
        """Move the scheduler to `step`; the run has gained `by` steps on the script's own count."""
        scheduler = self.scheduler
        groups = scheduler.optimizer.param_groups
        self._owed += by
        advances = _count_scheduler_steps(scheduler)
        has_stepped = step - by > self._step
        self._step = step
        if self._before is not None and self._in_a_row < IN_A_ROW:
            self._count_advances_in_a_row(advances - self._before[2], has_stepped)
        slack = 1 + MISSED * advances
        overflows = EARLY_OVERFLOWS if self._in_a_row >= IN_A_ROW else 0
        if advances and -slack <= step - advances - self._owed <= slack + overflows:
            if self._owed < 0 and self._before is not None:
                state, rates, then = self._before
                scheduler.load_state_dict(state)
                for group, rate in zip(groups, rates, strict=False):
                    set_rate(group, rate)
                self._owed += advances - then
            _step_scheduler(scheduler, self._owed)
            self._owed = min(0, self._owed)
        rates = [float(group["lr"]) for group in groups]
        self._before = scheduler.state_dict(), rates, _count_scheduler_steps(scheduler)

    def _count_advances_in_a_row(self, advances: int, has_stepped: bool) -> None:
        self._recent += advances
        if has_stepped:
            self._in_a_row = self._in_a_row + 1 if self._recent == 1 else 0
            self._recent = 0


class Schedulers:
    """Keeps a worker's learning-rate schedulers in step with the rest of the run.

    It covers those given to `Gossip.keep`, and all others of `optimizers`. `run` is the run folder.
    """

    def __init__(self, run: Path | None, me: int, optimizers: Sequence[Optimizer] = ()) -> None:
        self._optimizers = optimizers
        self._following: list[SyncedScheduler] | None = None  # until a scheduler has to be moved
        self._beyond = 0  # steps by which the run is beyond the last one for schedulers
        self._files = None if run is None else RunFolder(run)
        self._me = me
        self._schedulers: dict[str, LRScheduler] = {}
        self._publish_at = 1  # steps

    def add(self, objects: Mapping[str, Any]) -> None:
        """Register the LR schedulers among `objects`, including any wrapped as `.current`."""
        for name, each in objects.items():
            scheduler = getattr(each, "current", each)
            if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau):
                self._schedulers[name] = scheduler

    def expected_step_counts(self, steps: int) -> dict[str, int]:
        """Return how often each scheduler has advanced at the other workers after `steps` steps."""
        others = self._progress_of_others()
        expected = {}
        for name in self._schedulers:
            expected[name] = steps  # as in a loop that advances it after each step
            if name in others.advanced:
                expected[name] = round(steps * others.advanced[name] / others.steps)
        return expected

    def advance(self, expected: Mapping[str, int]) -> None:
        """Step each LR scheduler until it reaches its step count in `expected`."""
        for name, count in expected.items():
            scheduler = self._schedulers[name]
            _step_scheduler(scheduler, count - _count_scheduler_steps(scheduler))

    def move_to_step(self, step: int, by: int, last: int | None = None) -> None:
        """Move the schedulers to the run's `step`, but not beyond `last`.

        Since the last call, the run has advanced `by` more steps than the script has made.
        """
        beyond = 0 if last is None else max(0, step - last)
        by -= beyond - self._beyond
        self._beyond = beyond
        if self._following is None:
            if not by and (last is None or step < last):
                return
            self._following = [
                *map(SyncedScheduler, find_schedulers(self._optimizers, self._schedulers.values()))
            ]
        for each in self._following:
            each.move_to_step(step - beyond, by)

    def publish(self, steps: int) -> None:
        """Publish the progress of the schedulers if it is time."""
        if steps < self._publish_at or self._files is None or not self._schedulers:
            return
        self._publish_at = 2 * steps
        advanced = {name: _count_scheduler_steps(each) for name, each in self._schedulers.items()}
        path = self._files.worker(self._me).schedulers
        write_stored(path, msgspec.to_builtins(SchedulerStepCounts(steps, advanced)))

    def _progress_of_others(self) -> SchedulerStepCounts:
        """Return the latest progress that another worker has published."""
        found = [SchedulerStepCounts()]
        for worker in [] if self._files is None else self._files.existing_workers():
            if worker.me != self._me and worker.schedulers.exists():
                with suppress(DamagedFile):
                    found.append(read_json(worker.schedulers, SchedulerStepCounts))
        return max(found, key=lambda each: each.steps)


def find_schedulers(
    optimizers: Sequence[Optimizer], kept: Iterable[LRScheduler] = (), watching: bool = False
) -> list[LRScheduler]:
    """Return the LR schedulers of `optimizers` and those in `kept`, without nested ones.

    Those that watch a metric count only with `watching`. An optimizer does not know its schedulers,
    so all objects are searched. It may be a wrapper of the one that they have, with the same groups
    of parameters.
    """
    groups = {id(group) for optimizer in optimizers for group in optimizer.param_groups}
    found = [
        each
        for each in gc.get_objects()
        if issubclass(type(each), LRScheduler)
        and (watching or not isinstance(each, ReduceLROnPlateau))
        and hasattr(each, "optimizer")
        and id(each.optimizer.param_groups[0]) in groups
    ]
    parts = {id(part) for each in found for part in getattr(each, "_schedulers", ())}
    return [each for each in dict.fromkeys([*kept, *found]) if id(each) not in parts]


def total_advances(scheduler: LRScheduler) -> int:
    """Return after how many advances a scheduler has finished its decay; 0 if it does not say."""
    match scheduler:
        case lr_scheduler.CosineAnnealingLR(T_max=total):
            return int(total)
        case (
            lr_scheduler.OneCycleLR(total_steps=total)
            | lr_scheduler.PolynomialLR(total_iters=total)
        ):
            return int(total)
        case lr_scheduler.LinearLR() if scheduler.end_factor < scheduler.start_factor:
            return int(scheduler.total_iters)
        case lr_scheduler.LambdaLR(lr_lambdas=[partial(keywords=given), *_]):  # from transformers
            return int(given.get("num_training_steps") or 0)
        case lr_scheduler.SequentialLR(_schedulers=[*_, last], _milestones=[*_, start]):
            return total_advances(last) and start + total_advances(last)
        case ChainedScheduler(_schedulers=parts):
            return max(map(total_advances, parts))
    return 0


class ObservedLength:
    """The length of a training, according to the schedulers of `optimizers` at its first step."""

    def __init__(self, optimizers: Sequence[Optimizer], steps_per_pass: int) -> None:
        found = find_schedulers(optimizers)
        self._counts = {each: _count_scheduler_steps(each) for each in found}
        self._steps_per_pass = steps_per_pass

    def steps(self) -> int:
        """Return the length, or 0. At the second step, it shows if a scheduler counts passes."""
        lengths = [0]
        for each, count in self._counts.items():
            unit = 1 if _count_scheduler_steps(each) != count else self._steps_per_pass
            lengths.append(total_advances(each) * unit)
        return max(lengths)


def _step_scheduler(scheduler: LRScheduler, times: int) -> None:
    if times > 0:
        with warnings.catch_warnings(action="ignore"):  # about steps without the optimizer's
            for _ in range(times):
                scheduler.step()


def set_rate(group: dict[str, Any], rate: float) -> None:
    """Set the learning rate of a group of parameters, which may be in a tensor."""
    if isinstance(group["lr"], Tensor):
        group["lr"].fill_(rate)
    else:
        group["lr"] = rate


def _count_scheduler_steps(scheduler: LRScheduler) -> int:
    """Return how often a scheduler has advanced."""
    if isinstance(scheduler, ChainedScheduler):  # it does not count itself
        return _count_scheduler_steps(scheduler._schedulers[0])
    return scheduler.last_epoch
