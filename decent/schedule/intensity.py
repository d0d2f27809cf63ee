"""Intensity: how the rate of a schedule's contacts changes during the run.

An intensity f(p) multiplies the rates when a share p of the planned steps is done. It is one of

    2.0                         a number
    [[0.0, 0.0], [0.8, 5.0]]    a table of shares, and the factor from each of them on
    "linear"                    a shape of `SHAPES`, whose mean is 1: the number of contacts stays
    "file.py:function"          a function of the view, called at every step

A schedule with an intensity runs on its own clock, τ(t) = ∫₀ᵗ f: what it would do at time τ, it
does at t(τ). So this works for every schedule, whether it uses rates or times. Momentum depends on
the rates, and uses the same clock. "A Single Merging Suffices" (Zhu et al., 2025) finds that late
communication is worth more; QSR (Gu et al., ICLR 2024) has most of it early.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

import numpy as np

from decent.errors import ScheduleError, did_you_mean
from decent.inputs import finder
from decent.inputs.trust import is_import_path
from decent.schedule.base import (
    Clock,
    Contact,
    Schedule,
    Times,
    View,
    Workers,
    get,
    in_arrays,
    is_own,
    takes_means,
)

CELLS = 256
"""number of constant pieces that approximate a shape"""
SHAPES: dict[str, Callable[[Times], Times]] = {
    "linear": lambda p: 2 * p,
    "cosine": lambda p: 1 - np.cos(np.pi * p),
    "late": lambda p: 4 * p**3,
    "early": lambda p: 4 * (1 - p) ** 3,
    "cyclic": lambda p: 1 - np.cos(10 * np.pi * p),
    "post_local": lambda p: np.where(p < 0.5, 1.8, 0.2),
    "qsr": lambda p: (1 + np.cos(np.pi * p)) ** 2 / 1.5,
}
"""functions of the share of the run that is done. `post_local` is dense for the first half (Lin et
al., ICLR 2020). `qsr` is the square of a learning rate with cosine decay."""
Intensity = Any


class AdaptiveClock(Clock):
    """A clock whose rate is set while it runs."""

    def __init__(self) -> None:
        super().__init__([0.0], [1.0])

    def set_rate(self, time: float, rate: float) -> None:
        """Use `rate` from local `time` on."""
        self._reached[0] = self.tau(time)
        self._since[0] = time
        self._rates[0] = rate


@dataclass(frozen=True)
class Modulated:
    """A schedule that scales the communication rate of `base` by a time-varying `intensity`.

    `base` is a schedule, its name, or a table of its name and options. With `keep_budget` the
    intensity is scaled to a mean of 1, so that the number of contacts does not change.
    """

    base: Schedule | str | Mapping[str, Any]
    intensity: Intensity
    keep_budget: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "base", get(self.base))
        object.__setattr__(self, "intensity", normalise_intensity(self.intensity, self.keep_budget))

    @property
    def name(self) -> str:
        return str(getattr(self.base, "name", type(self.base).__name__))

    @property
    def takes_means(self) -> bool:
        return takes_means(cast(Schedule, self.base))

    def clock(self, view: View) -> Clock:
        """Return the clock that speeds up or slows down the base schedule by the intensity."""
        if callable(self.intensity):
            return AdaptiveClock()
        if view.steps is None and len(self.intensity) > 1:
            view.progress  # noqa: B018 - raises the error for a missing number of steps
        since, rates = np.array(self.intensity).T
        return Clock(since * (view.steps or 0), rates)

    def contacts(self, view: View) -> Iterator[Contact]:
        clock = self.clock(view)
        contacts = cast(Schedule, self.base).contacts(view.by(clock))
        if callable(self.intensity):
            yield from self._adaptive_contacts(view, cast(AdaptiveClock, clock), contacts)
            return
        for tau, peer in contacts:
            time = float(clock.when(np.float64(tau)))  # type: ignore[arg-type]
            if time == math.inf:
                return
            yield time, peer

    def contact_arrays(self, view: View) -> Iterator[tuple[Times, Workers]] | None:
        """Return the exchanges as batches of times and peers, or None if the base schedule has no
        batches or the intensity is a function."""
        if callable(self.intensity):
            return None
        clock = self.clock(view)
        arrays = in_arrays(cast(Schedule, self.base), view.by(clock))
        if arrays is None:
            return None
        return _batches_with_finite_times((clock.when(tau), peers) for tau, peers in arrays)

    def _adaptive_contacts(
        self, view: View, clock: AdaptiveClock, contacts: Iterator[Contact]
    ) -> Iterator[Contact]:
        """Yield the scheduled exchanges, calling the intensity function again at every step."""
        time = 0.0
        for tau, peer in contacts:
            while True:
                yield time, None
                rate = _checked_rate(self.intensity(view))
                clock.set_rate(time, rate)
                ahead = (tau - clock.tau(time)) / rate if rate else math.inf
                if time + ahead < math.floor(time) + 1:
                    break
                time = math.floor(time) + 1.0
            time += max(0.0, ahead)
            yield time, peer


def may_need_plan(schedule: Schedule) -> bool:
    """Return whether `schedule` may depend on the length of the training."""
    return isinstance(schedule, Modulated) or is_own(schedule)


def _batches_with_finite_times(
    arrays: Iterator[tuple[Times, Workers]],
) -> Iterator[tuple[Times, Workers]]:
    """Yield batches of scheduled exchanges, stopping before the first infinite time."""
    for times, peers in arrays:
        count = int(np.isfinite(times).sum())
        yield times[:count], peers[:count]
        if count < len(times):
            return


def normalise_intensity(intensity: Intensity, keep_budget: bool = False) -> Any:
    """Convert a communication-rate profile to a table of rates, unless it is a function.

    Raise ScheduleError if it is invalid.
    """
    if isinstance(intensity, str):
        if is_import_path(intensity):
            intensity = finder.load_object(intensity, ScheduleError, "intensity")
        elif intensity in SHAPES:
            cells = (np.arange(CELLS) + 0.5) / CELLS
            rates = SHAPES[intensity](cells)
            intensity = np.stack([np.arange(CELLS) / CELLS, rates / rates.mean()], 1).tolist()
        else:
            choices = f"use a number, a table, a function, or one of {', '.join(SHAPES)}"
            remedy = did_you_mean(intensity, SHAPES, choices)
            raise ScheduleError(f"unknown communication intensity {intensity!r}", remedy=remedy)
    if callable(intensity):
        return intensity
    if isinstance(intensity, (int, float)):
        intensity = [[0.0, intensity]]
    return _parse_intensity_table(intensity, keep_budget)


def _parse_intensity_table(table: Any, keep_budget: bool) -> tuple[tuple[float, float], ...]:
    remedy = "write pairs of a fraction of the run and a factor, such as [[0, 1], [0.8, 5]]"
    with ScheduleError.about(f"intensity {table!r}", remedy=remedy):
        rows = [(float(start), _checked_rate(rate)) for start, rate in table]
        starts = [start for start, _ in rows]
    if not starts or starts[0] != 0 or starts != sorted({*starts}) or starts[-1] > 1:
        message = f"an intensity's start points must increase from 0 to at most 1, not {starts}"
        raise ScheduleError(message, remedy="write a table such as [[0, 1], [0.8, 5]]")
    if not keep_budget:
        return tuple(rows)
    mean = float(np.dot(np.diff([*starts, 1.0]), [rate for _, rate in rows]))
    if not mean:
        message = "keep_budget needs an intensity that is above 0 during some of the run"
        raise ScheduleError(message)
    return tuple((start, rate / mean) for start, rate in rows)


def _checked_rate(rate: Any) -> float:
    if not (isinstance(rate, (int, float)) and 0 <= rate < math.inf):
        raise ScheduleError(f"an intensity must be a finite number of 0 or more, not {rate!r}")
    return float(rate)


class Window(Modulated):
    """A schedule that runs `base` only between the fractions `start` and `stop` of the run."""

    def __init__(
        self,
        start: float = 0.0,
        stop: float = 1.0,
        keep_budget: bool = True,
        base: Schedule | str | Mapping[str, Any] = "poisson",
    ) -> None:
        if not 0 <= start < stop <= 1:
            message = f"a window must have 0 ≤ start < stop ≤ 1, not {start} and {stop}"
            raise ScheduleError(message, remedy="give both as fractions of the run")
        rows = {0.0: 0.0, start: 1.0}
        if stop < 1:
            rows[stop] = 0.0
        super().__init__(base, [*rows.items()], keep_budget)
