"""Find the sizes of parts with which a step ends soonest, and decide whether a change pays."""

import heapq
from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

from decent.worker.parts.bounds import PartSizes
from decent.worker.wire.messages import Offer, StepCost

Sizes = dict[int, int]
"""the size of each part, by the workers that have one"""
PROPORTIONAL = StepCost(0, 10**6)
MULTIPLES = 8, 4, 1
"""Round sizes suit more scripts and devices, so they are tried first."""
TIE = 0.01
"""Times that differ by less than this share count as equal."""
EQUAL = 0.05
"""Equal parts stay, unless others save this share of the time."""
LEAST_LOSS_S = 0.3
LOSS_SHARE = 0.15
"""Before a change, the present parts have to lose this time, plus this share of its cost. So the
more it costs, the better the times are known."""


def balance(grid: PartSizes, offers: Mapping[int, Offer]) -> Sizes:
    """Return the sizes with which the slowest worker is done soonest.

    They add up to less than the batch if the workers have no room for it.
    """
    sizes: Sizes = {}

    def with_size(worker: int, size: int) -> tuple[float, int, int]:
        return (offers[worker].pace or PROPORTIONAL).step_s(size / grid.items), size, worker

    queue = sorted(with_size(worker, grid.least) for worker in offers)
    left = grid.items
    while left > 0 and queue:
        _, size, worker = heapq.heappop(queue)
        has_place = worker in sizes or len(sizes) < grid.items // grid.least
        if has_place and size <= (offers[worker].most or grid.items):
            left -= size - sizes.get(worker, 0)
            sizes[worker] = size
            heapq.heappush(queue, with_size(worker, size + grid.unit))
    for _ in range(-left // grid.unit):  # the last worker's smallest part was more than was left
        *_, worker = max(with_size(*each) for each in sizes.items() if each[1] > grid.least)
        sizes[worker] -= grid.unit
    return sizes


def equal_sizes(grid: PartSizes, offers: Mapping[int, Offer]) -> Sizes:
    """Return parts that are as equal as the workers' memory allows."""
    return balance(grid, {worker: Offer(most=each.most) for worker, each in offers.items()})


def usual_pace(offers: Mapping[int, Offer]) -> StepCost:
    known = [each.pace for each in offers.values() if each.pace]
    return StepCost(*map(median_low, zip(*known, strict=True))) if known else PROPORTIONAL


class Option(NamedTuple):
    """Some sizes, the time of a step with them, and the time that a change to them costs."""

    sizes: Sizes
    step_s: float
    cost_s: float


class Planner:
    """Compares the present sizes with others."""

    def __init__(self, step: int) -> None:
        self.compared: tuple[int, dict[int, Offer]] = step, {}
        """the step and the offers for which it was last asked"""
        self._used: list[Sizes] = []
        self._lost_s = {False: 0.0, True: 0.0}  # against the best option without, and with a cost

    def choose(self, grid: PartSizes, offers: Mapping[int, Offer], horizon: float) -> Sizes:
        """Return the best sizes for so many steps. All offers have a pace."""
        self._lost_s = dict.fromkeys(self._lost_s, 0.0)
        return _best(self._options(grid, offers), horizon).sizes

    def improve(
        self, grid: PartSizes, offers: Mapping[int, Offer], sizes: Sizes, steps: int, horizon: float
    ) -> Sizes:
        """Return better sizes if they pay within `horizon` steps, and else `sizes`.

        All offers have a pace. So many `steps` were made since the last call.
        """
        if sizes not in self._used:
            self._used.append(sizes)
        now_s = _rate(grid, offers, sizes).step_s
        error = 1e-3 * max((offers[worker].pace or PROPORTIONAL).error for worker in sizes)
        is_equal = len(sizes) > 1 and sizes == equal_sizes(grid, offers)
        options = self._options(grid, offers)
        for may_cost in (True, False):
            allowed = [each for each in options if may_cost or not each.cost_s] or options
            best = _best(allowed, horizon)
            margin = error if len(best.sizes) == 1 else error + (EQUAL if is_equal else TIE)
            gain_s = now_s / (1 + margin) - best.step_s
            lost_s = max(0.0, self._lost_s[may_cost] + steps * gain_s)
            self._lost_s[may_cost] = lost_s
            if gain_s * horizon > best.cost_s and lost_s > LEAST_LOSS_S + LOSS_SHARE * best.cost_s:
                self._lost_s = dict.fromkeys(self._lost_s, 0.0)
                return best.sizes
        return sizes

    def _options(self, grid: PartSizes, offers: Mapping[int, Offer]) -> list[Option]:
        """Return the options that leave out the fewest samples, the preferred ones first."""
        fitting = [each for each in self._candidates(grid, offers) if fits(grid, offers, each)]
        most = max(sum(each.values()) for each in fitting)
        return [_rate(grid, offers, each) for each in fitting if sum(each.values()) == most]

    def _candidates(self, grid: PartSizes, offers: Mapping[int, Offer]) -> Iterator[Sizes]:
        yield from ({worker: grid.items} for worker in sorted(offers))
        yield equal_sizes(grid, offers)
        yield from self._used
        for coarser in dict.fromkeys(map(grid.in_multiples_of, MULTIPLES)):
            yield balance(coarser, offers)


def fits(grid: PartSizes, offers: Mapping[int, Offer], sizes: Sizes) -> bool:
    """Return whether the workers of `sizes` are there, and can take their parts."""
    return all(
        worker in offers and size <= (offers[worker].most or grid.items) and not size % grid.unit
        for worker, size in sizes.items()
    )


def _rate(grid: PartSizes, offers: Mapping[int, Offer], sizes: Sizes) -> Option:
    step_s = 0.0
    pause = 0
    new = 0
    for worker, size in sizes.items():
        pace = offers[worker].pace or PROPORTIONAL
        step_s = max(step_s, pace.step_s(size / grid.items))
        pause = max(pause, pace.pause)
        if size not in offers[worker].sizes and grid.scale == 1:
            new = max(new, pace.new)
    return Option(sizes, step_s + 1e-6 * pause, 1e-6 * new)


def _best(options: list[Option], horizon: float) -> Option:
    """Return the first option that is about as good as any, for so many steps."""
    totals_s = [each.step_s + each.cost_s / horizon for each in options]
    enough_s = (1 + TIE) * min(totals_s)
    return next(
        each for each, total_s in zip(options, totals_s, strict=True) if total_s <= enough_s
    )
