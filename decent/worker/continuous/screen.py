"""Keep a worker's own changes out of the common model if they are far too large.

All workers must add the same updates, so a receiver cannot refuse one for its size. Instead each
worker reports in its status how much its steps change the model, and before it sends anything, it
applies the rules of `means.screening` to itself and the latest reports of its peers.

The difference to the common model is no measure for that: a slow link leaves more of it unsent.
What counts is how it has changed since the worker last looked.

A busy worker may look only after k times as many steps as planned. If these steps had one
direction, its change looks √k times too large. So its size is divided by √k when this worker is
judged, but not when it is the yardstick for others.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

import numpy as np
from msgspec.structs import replace

from decent.worker.codes.coder import Changes
from decent.worker.means.changes import FEW_STEPS, SLIGHT
from decent.worker.means.screening import FAR, LAG, find_excluded_from_mean, has_replaced_values
from decent.worker.slots import Array
from decent.worker.wire.messages import Degree, Report, Stage, Status

SAMPLES = 4096, 512
"""about so many values of a piece are sampled: of its changes, and of the common model"""
HALF_LIFE = 50
"""local steps after which a change counts half as much for what is usual"""
ROUNDING = 1e-6
"""a change below this share of the parameters' norm may come from rounding"""


class OutlierDecision(Enum):
    """What a worker does with its own changes after checking whether they are outliers."""

    SEND = auto()
    HOLD = auto()
    """keep its parameters apart, because the others may make the same change at the same step"""
    DROP = auto()
    """take the common model in their place"""
    REPLACE = auto()
    """make its parameters the common model: most scripts have written new values"""


@dataclass
class UnsentChanges:
    """A sample and the norm of a model piece's unsent changes, after `step` local steps."""

    step: int
    sample: Array | float = 0.0
    norm: float = 0.0


class OutlierScreen:
    """Detects whether the updates of worker `me`, in so many `pieces`, are far too large."""

    def __init__(self, me: int, pieces: int, is_site: bool = False) -> None:
        self._is_site = is_site
        self.report = Report(me, step=0, change=0.0, degree=Degree.SLIGHT)
        self.holds = False
        self.scale = 1.0  # makes up for a lowered learning rate
        self.dropped = False  # whether the latest change was
        self.suspect: tuple[int, ...] = ()  # workers with far larger changes, which count
        self.usual = 0.0  # the largest size of a change that was sent
        self.recent = 0.0  # the same, but it halves every `HALF_LIFE` steps
        self._recent_step = 0  # at which it was that large
        self._decline = 1.0  # the lowest ratio of `recent` to `usual` so far
        self._unsent = [UnsentChanges(0) for _ in range(pieces)]
        self._measured_at = 0  # the steps in the values that were measured last
        self._held_at: int | None = None
        self._released_at = 0  # the step at which a held change was last accepted
        self._full_size = 0.0  # of the change that was measured last
        self._has_replaced = False  # whether a write has ever replaced the common model

    @property
    def dated_report(self) -> Report:
        """The report, with a step at most `LAG` after the values that it describes.

        A busy worker's values may lack many steps. Its peers would conclude that these steps had
        no large change, and drop their own.
        """
        if self.holds:  # nothing is measured meanwhile, and two workers may wait for each other
            return self.report
        return replace(self.report, step=min(self.report.step, self._measured_at + LAG))

    def start_again(self, step: int) -> None:
        """Note that the worker's parameters equal the common model at this step."""
        self.holds = False
        self._unsent = [UnsentChanges(step) for _ in self._unsent]

    def measure(self, piece: int, changes: Changes, step: int, written: bool, planned: int) -> None:
        """Measure a model piece's change since the last call, for outlier detection.

        The result is stored in `report`. The `changes` have the local steps up to `step`, and
        `planned` were expected since the last look. `written` says whether the script has written
        to the piece apart from optimizer steps.
        """
        norm = changes.common_norm
        unsent = self._unsent[piece]
        sample = changes.found.sample
        estimate = _norm(sample - unsent.sample) * math.sqrt(changes.size / sample.size)
        distance = max(estimate, changes.norm - unsent.norm)
        steps = max(1, step - unsent.step)
        # A script's write counts as one jump, unless this change has all the steps of a hold.
        is_gradual = not written or unsent.step < self._released_at
        size = 0.0
        if distance > ROUNDING * norm:  # else no step has changed this piece
            size = self.scale * distance / math.sqrt(changes.size * steps)
            unsent.step = step
        lateness = max(1.0, steps / planned) if is_gradual else 1.0
        self._full_size = size
        self._measured_at = step
        usual = max(self.usual, size) if lateness > 1 else self.usual
        size /= math.sqrt(lateness)

        degree = Degree.ORDINARY
        if distance * math.sqrt(max(1.0, FEW_STEPS / steps)) <= SLIGHT * norm:
            degree = Degree.SLIGHT
        elif self.dropped:
            degree = Degree.SUSPENDED
        elif 0 < norm < distance / lateness or 0 < FAR * self.usual < size:
            degree = Degree.ABRUPT
        me = self.report.worker
        self.report = Report(me, step, size, usual, degree, written, held_at=self._held_at)

    def note_unsent(self, piece: int, sample: Array, norm: float) -> None:
        """Remember a `sample` and the `norm` of a piece's unsent changes, to compare with later."""
        unsent = self._unsent[piece]
        unsent.sample = sample
        unsent.norm = norm

    def decide(self, step: int, statuses: Sequence[Status]) -> OutlierDecision:
        """Decide whether to send the latest change, by comparing its size with the peers'."""
        self.recent *= 0.5 ** (max(0, step - self._recent_step) / HALF_LIFE)
        self._recent_step = step
        own = replace(self.report, step=step)
        others = [_report_at(step, status, self._decline) for status in statuses]
        reports = [*map(_backdate_held_report, [replace(own, usual=self.recent), *others])]
        verdict = find_excluded_from_mean(reports, self._is_site)
        # In the first rounds, one worker may have measured only pieces that hardly change.
        is_early = any(each.step <= LAG for each in reports)
        self.suspect = () if is_early else verdict.suspect
        was_held = self.holds
        self.holds = own.worker in verdict.held
        if self.holds or own.worker in verdict.dropped:
            if self._held_at is None:
                self._held_at = step
            self.report = replace(own, held_at=self._held_at)
            if self.holds:
                return OutlierDecision.HOLD
            self.dropped = True
            return OutlierDecision.DROP

        self.report = replace(own, held_at=None)
        if own.change:
            self._held_at = None
            self.dropped = False
        writers = sum(map(has_replaced_values, [own, *others]))
        # A script that makes its steps without an optimizer writes to its model in each of them.
        is_step = self._has_replaced and own.degree < Degree.ABRUPT
        if has_replaced_values(own) and 2 * writers > len(others) + 1 and not is_step:
            self._has_replaced = True
            return OutlierDecision.REPLACE
        if was_held:
            self._released_at = step
        self.usual = max(self.usual, self._full_size)
        self.recent = max(self.recent, self._full_size)
        if self._full_size:
            self._decline = min(self._decline, self.recent / self.usual)
        return OutlierDecision.SEND


def _report_at(step: int, status: Status, decline: float) -> Report:
    """Return a peer's report on its update sizes, adjusted for a comparison at `step`.

    What counts as usual there is the largest that its changes may have been at that step. The
    largest of all time would let a diverging worker spoil the model a little with each step.

    But it falls only as far as the own changes once have, by the factor `decline`. A newcomer, or
    a worker with other data, may still have much to learn when its peers have converged.
    """
    report = status.report
    halvings = min(max(0, report.step - step) / HALF_LIFE, 100)
    usual = max(status.recent * 2**halvings, decline * report.usual)
    report = replace(report, usual=min(report.usual, usual))
    if status.stage != Stage.TRAINING:  # it makes no further change, for which to wait
        report = replace(report, step=max(report.step, step + LAG))
    return report


def _backdate_held_report(report: Report) -> Report:
    """Backdate the report on a withheld outlier to the step at which it occurred.

    Otherwise it would be compared with the peers' later, smaller changes.
    """
    if report.degree == Degree.ABRUPT and report.held_at is not None and not report.written:
        return replace(report, step=report.held_at)
    return report


def _norm(values: Array) -> float:
    return math.sqrt(np.square(values, dtype=np.float64).sum())
