"""Measure how much a worker has changed the common model, for its reports (see `screening`).

The common model is the result of the latest mean: the anchor if the dynamics make outer steps, and
otherwise a copy that is kept here. The size of a change d of n values, made in k local steps, is

    ‖d‖ / √(n·k)

so it depends little on the size of a fragment or on the speed of a worker.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import numpy as np

from decent.dynamics.outer import ANCHOR
from decent.worker.context import Context
from decent.worker.means.screening import FAR, has_replaced_values
from decent.worker.slots import Array, Slots
from decent.worker.wire.messages import Degree, Report, Verdict

SLIGHT = 0.01
"""a change below this share of the parameters' norm does no harm, and may come from rounding"""
DELAYED = 4
"""a change counts as delayed above this ratio of its local steps to those of the one before"""
FEW_STEPS = 10
"""the minimum number of steps that `DELAYED` multiplies, as small counts vary by chance"""
LARGEST = 1e300
"""the largest size that a report can have"""


class ParameterChange(NamedTuple):
    """How far some parameters have moved since the last model average.

    `norm` is the norm of that average.
    """

    size: float
    distance: float
    norm: float


@dataclass
class FragmentState:
    """The averaging history of one fragment of the model, for outlier detection."""

    step: int = 0
    """the local step up to which the common model has this worker's changes"""
    interval: int = 0
    """the local steps in the latest of these changes"""
    means: int | None = 0
    """the number of means that this fragment has had, or None if it was read from a neighbour"""
    held_at: int | None = None
    """the step from which on this worker was left out; None if it is not"""
    dropped: bool = False
    """whether its latest change was dropped"""
    replaced: bool = False
    """whether its latest accepted change has replaced values, and so did not count as usual"""
    written: bool = False
    """whether the values that it holds back have some that its script has written"""


class ModelChangeMonitor:
    """Measures how far a worker's model moves between averaging rounds, to detect outliers.

    Each of the model's `fragments` is a range of chunks. `clip` is the largest distance from the
    common model with which a model has its whole weight; 0 is no limit.
    """

    def __init__(
        self, context: Context, slots: Slots, fragments: Sequence[range], clip: float
    ) -> None:
        self._context = context
        self._slots = slots
        self._chunks = fragments
        self._clip = clip
        self._fragments = [FragmentState() for _ in fragments]
        self._usual = 0.0  # the largest size of a change that was accepted
        self._unseen = 0.0  # the same since the last mean with all living workers
        self._degree = Degree.SLIGHT  # the highest degree of these unseen changes
        self._replaced = 0.0  # the largest size of an accepted change that did not count as usual
        self._common = None if slots.system.at_means else slots.array[0].copy()

    @property
    def was_rejected(self) -> bool:
        """Whether any of this worker's latest updates was left out of its average."""
        return any(fragment.held_at is not None for fragment in self._fragments)

    def start_again(self, up_to_date: bool) -> None:
        """Reset the change history after a restart.

        Parameters from a neighbour are `up_to_date`, those from a checkpoint are not.
        """
        steps = self._context.clock.steps
        self._fragments = [
            FragmentState(steps, means=None if up_to_date else 0) for _ in self._fragments
        ]
        if self._common is not None:
            self._common[:] = self._slots.array[0]

    def report_on_fragment(self, number: int, by_steps: bool = False) -> tuple[Report, float]:
        """Return a report on a fragment's change, and the clipping factor for its weight.

        `by_steps` multiplies that by the steps in the change, so that a side with few counts less.
        """
        fragment = self._fragments[number]
        chunks = self._chunks[number]
        change = self._measure_change(chunks, fragment)
        interval = self._context.clock.steps - fragment.step
        report = Report(
            worker=self._context.me,
            step=self._context.clock.steps,
            change=change.size,
            usual=self._usual,
            degree=self._severity_of_change(change, fragment),
            written=self._context.take_written(chunks) or fragment.written,
            delayed=fragment.interval > 0
            and interval > DELAYED * max(FEW_STEPS, fragment.interval),
            means=self._times_averaged(fragment),
            held_at=fragment.held_at,
        )
        values = sum(map(self._slots.size, chunks))
        factor = self._clip_factor(change.distance / math.sqrt(values / self._slots.values))
        return report, factor * max(1, interval) if by_steps else factor

    def report_on_model(self) -> tuple[Report, float]:
        """Return the whole model's outlier report and clipping factor, for the final merge.

        Accepted changes count too, if workers that had finished have not seen them.
        """
        changes = list(map(self._measure_change, self._chunks, self._fragments))
        steps = self._context.clock.steps
        last = self._fragments[-1]
        report = Report(
            worker=self._context.me,
            step=steps,
            change=min(LARGEST, max(self._unseen, *(each.size for each in changes))),
            usual=max(self._usual, self._replaced),
            degree=max(self._degree, *map(self._severity_of_change, changes, self._fragments)),
            means=self._times_averaged(last),
            unshared=max(0, steps - last.step),
        )
        return report, self._clip_factor(math.hypot(*(each.distance for each in changes)))

    def on_mean(self, number: int, means: int, mean: Array, own: Report, verdict: Verdict) -> None:
        """Record the new mean of fragment `number`, and whether this worker's change was accepted.
        `means` counts the averages of this fragment so far."""
        fragment = self._fragments[number]
        fragment.means = means
        if self._common is not None:
            start = self._slots.slice_of(self._chunks[number][0]).start
            self._common[start : start + len(mean)] = mean
        fragment.dropped = own.worker in verdict.dropped
        fragment.written = own.written and own.worker in verdict.held
        if own.worker not in verdict.held:
            fragment.interval = own.step - fragment.step
            fragment.step = own.step
        if own.worker in (*verdict.held, *verdict.dropped):
            if fragment.held_at is None:
                fragment.held_at = own.step
            return
        fragment.held_at = None
        if has_replaced_values(own) and not fragment.replaced:  # twice in a row would be usual
            fragment.replaced = True
            self._replaced = max(self._replaced, own.change)
        else:
            fragment.replaced = False
            self._usual = max(self._usual, own.change)
            self._unseen = max(self._unseen, own.change)
            self._degree = max(self._degree, min(own.degree, Degree.ABRUPT))

    def on_full_participation(self) -> None:
        """Record that all live workers have taken part in an averaging round."""
        self._unseen = 0.0
        self._degree = Degree.SLIGHT

    def trusted_values(self, chunk: int) -> Array:
        """Return a copy of a parameter chunk that is safe to give to a joining worker.

        These are the current parameters, or the last average if they might be outliers.
        """
        number = next(k for k, chunks in enumerate(self._chunks) if chunk in chunks)
        change = self._measure_change(range(chunk, chunk + 1), self._fragments[number])
        if self.was_rejected or self._is_far_above_usual(change) or math.isinf(change.size):
            return self._last_average_of_chunk(chunk).copy()
        return self._slots.array[0, self._slots.slice_of(chunk)].copy()

    def _measure_change(self, chunks: range, fragment: FragmentState) -> ParameterChange:
        """Measure how far `chunks` have moved since their last average; inf if not finite."""
        squared = 0.0
        squared_norm = 0.0
        with np.errstate(over="ignore", invalid="ignore"):
            for chunk in chunks:
                self._context.keep_alive()
                common = self._last_average_of_chunk(chunk)
                difference = self._slots.array[0, self._slots.slice_of(chunk)] - common
                squared += float(np.dot(difference, difference))
                squared_norm += float(np.dot(common, common))
        distance = math.sqrt(squared) if math.isfinite(squared) else math.inf
        steps = self._context.clock.steps - fragment.step
        size = distance / math.sqrt(sum(map(self._slots.size, chunks)) * max(1, steps))
        if steps <= 0 and not self._usual and math.isfinite(size):
            size = 0.0  # what rounding has left says nothing about this worker's steps
        return ParameterChange(size, distance, math.sqrt(squared_norm))

    def _last_average_of_chunk(self, chunk: int) -> Array:
        if self._common is None:
            return self._slots.read(chunk, ANCHOR)
        values: Array = self._common[self._slots.slice_of(chunk)]
        return values

    def _severity_of_change(self, change: ParameterChange, fragment: FragmentState) -> Degree:
        if change.distance <= SLIGHT * change.norm:
            return Degree.SLIGHT
        if fragment.dropped:
            return Degree.SUSPENDED
        if 0 < change.norm < change.distance or self._is_far_above_usual(change):
            return Degree.ABRUPT
        return Degree.ORDINARY

    def _is_far_above_usual(self, change: ParameterChange) -> bool:
        return 0 < FAR * self._usual < change.size

    def _times_averaged(self, fragment: FragmentState) -> int | None:
        """Return how often a fragment was averaged; None if pairwise exchanges also update it."""
        return None if self._context.stats.values_mixed else fragment.means

    def _clip_factor(self, distance: float) -> float:
        return self._clip / distance if 0 < self._clip < distance else 1.0

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "parts": [asdict(fragment) for fragment in self._fragments],
            "usual": self._usual,
            "unseen": self._unseen,
            "degree": self._degree,
            "replaced": self._replaced,
            "common": self._common,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        self._fragments = [FragmentState(**fragment) for fragment in state["parts"]]
        self._usual = state["usual"]
        self._unseen = state["unseen"]
        self._degree = Degree(state["degree"])
        self._replaced = state["replaced"]
        self._common = state["common"]
