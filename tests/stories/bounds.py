"""How much of each worker's training a model has to hold, by the story alone.

An ideal run follows who has made which step, and who could reach whom. Its workers have one model
while they are connected, and each step moves that by its worker's weight. When sides meet:

- With whole batches, a side counts if it has trained for as long as any other, or on more samples.
  It does not count if it has had far less time, fewer samples and fewer steps.
- With divided batches, all sides take the same ones. So one with far fewer steps does not count.
- In between, either is right, and the bounds widen.

Real workers need some time to find each other. So there are two ideal runs: in one a contact counts
at once, and in the other once it has lasted, and a shorter one may or may not. A model has to lie
between them.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, product
from typing import Any, NamedTuple

import numpy as np

from tests.stories.story import PAST_S
from tests.stories.world import DIRECTIONS, REUNION_S, Entry, Life, World

Amounts = np.ndarray[Any, np.dtype[np.float64]]
"""the training of each worker, and last their sum"""


@dataclass
class Model:
    """The bounds of one side's model, and what was done for it."""

    low: Amounts = field(default_factory=lambda: np.zeros(DIRECTIONS + 1))
    high: Amounts = field(default_factory=lambda: np.zeros(DIRECTIONS + 1))
    row: float = 0.0  # steps, one after the other
    seconds: float = 0.0
    samples: float = 0.0
    made: frozenset[int] = frozenset()  # the run's steps that anyone has made for it
    is_blurred: bool = False  # by a contact that may not have counted


class Bounds(NamedTuple):
    """The least and the most training that a final model may hold.

    `made` counts the run's steps that anyone has made for it. `fall` is the most training that
    averaging with another model may take from it.
    """

    low: Amounts
    high: Amounts
    made: int
    fall: float


def bounds_of(world: World, settle_s: float) -> dict[Life, Bounds]:
    """Return the bounds of all results, if a contact has to count after `settle_s`."""
    runs = [IdealRun(world, 0.0), IdealRun(world, settle_s)]
    fall = max(each.fall for each in runs)
    bounds = {}
    for life in runs[0].results:
        both = _either([each.results[life] for each in runs])
        bounds[life] = Bounds(both.low, both.high, len(runs[0].results[life].made), fall)
    return bounds


def _either(models: Sequence[Model]) -> Model:
    """Return bounds that allow for any of the `models`."""
    return replace(
        max(models, key=lambda each: each.row),
        low=np.min([each.low for each in models], axis=0),
        high=np.max([each.high for each in models], axis=0),
        made=frozenset().union(*(each.made for each in models)),
    )


class IdealRun:
    """Replays a world's log. Workers share a model once they were connected for `settle_s`."""

    def __init__(self, world: World, settle_s: float) -> None:
        self.results: dict[Life, Model] = {}
        self.fall = 0.0
        """the most that a model loses by being averaged with another"""
        self._world = world
        self._story = world.story
        self._settle_s = settle_s
        self._models = dict.fromkeys(range(world.story.workers), Model())
        self._last: dict[int, Model] = {}  # of workers that are dead
        self._saved: dict[tuple[int, int], Model] = {}
        self._parted_s: dict[tuple[int, int], float] = {}
        self._steps = defaultdict[int, list[Entry]](list)
        for entry in world.log:
            if entry.share:
                self._steps[entry.number].append(entry)
        changes_s = {at_s + wait_s for at_s, _ in world.groups for wait_s in (0.0, settle_s)}
        entries = [*world.log, *(Entry(at_s + 1e-9, "regroup", -1) for at_s in changes_s)]
        for entry in sorted(entries, key=lambda each: each.at_s):
            getattr(self, f"_on_{entry.kind}")(entry)

    def _on_step(self, entry: Entry) -> None:
        me = entry.worker
        model = self._model_of(me, entry.at_s)
        side = [k for k, each in self._models.items() if each is model]
        step_s = self._story.step_s * self._story.slowness(me)
        least = most = entry.share or self._step_weight(me, side)
        if entry.share:  # which may count for the parts that nobody has taken
            parts = {each.worker: each.share for each in self._steps[entry.number]}
            least, most = sorted([least, least / sum(parts.get(k, 0.0) for k in side)])
        is_spare = self._story.spare and me % self._story.workers == self._story.workers - 1
        if is_spare and len(side) > 1:  # which lags until it loses its part
            least = 0.0
        story = self._story
        if story.past and not entry.share and entry.at_s < story.past * PAST_S + self._settle_s:
            # Machines that come and go take the edges, so the slower workers may be behind.
            fastest = [k for k in side if story.slowness(k) == min(map(story.slowness, side))]
            most = self._step_weight(me, fastest) if me in fastest else most
        gain = np.zeros(DIRECTIONS + 1)
        gain[[me, -1]] = entry.size
        model.low = model.low + least * gain
        model.high = model.high + most * gain
        model.samples += 1
        model.made |= {entry.number}
        if entry.share:
            model.row += most
        elif me == min(side, key=self._story.slowness):
            model.row += 1
            model.seconds += step_s

    def _on_checkpoint(self, entry: Entry) -> None:
        self._saved[entry.worker, entry.number] = replace(self._model_of(entry.worker, entry.at_s))

    def _on_restore(self, entry: Entry) -> None:
        self._models[entry.worker] = replace(self._saved[entry.worker, entry.number])

    def _on_kill(self, entry: Entry) -> None:
        if entry.worker in self._models:
            self._last[entry.worker] = replace(self._models.pop(entry.worker))

    def _on_result(self, entry: Entry) -> None:
        assert entry.life is not None
        self._model_of(entry.worker, entry.at_s)
        groups = self._groups_at(entry.at_s, min(self._settle_s, REUNION_S))  # which merge
        group = next(each for each in groups if entry.worker in each)
        met = self._meet(_sides(group, self._models), entry.at_s)
        self._models |= dict.fromkeys(group, met)
        self.results[entry.life] = replace(met)

    def _model_of(self, me: int, at_s: float) -> Model:
        """Return a worker's model. One that has had none has read that of any worker near it."""
        if me not in self._models:
            groups = self._world.groups_between(at_s - self._settle_s, at_s)
            near = {k for each in groups for group in each if me in group for k in group}
            known = self._last | self._models
            sources = [known[k] for k in near & known.keys()] or [*known.values()]
            self._models[me] = _either(sources)
        return self._models[me]

    # weights, as the manual gives them

    def _weight(self, me: int) -> float:
        story = self._story
        if story.private and story.method != "pairs":  # whose exchanges have no weights
            return story.samples(me)
        return 1 / story.slowness(me) if story.method in ("gossip", "all") else 1.0

    def _speed(self, me: int) -> float:
        """Return the weight by samples, which means give only to a side that was apart."""
        return self._weight(me) if self._story.private else 1 / self._story.slowness(me)

    def _step_weight(self, me: int, side: list[int]) -> float:
        story = self._story
        shares = {k: self._weight(k) / sum(map(self._weight, side)) for k in side}
        if story.method != "all" or story.private:
            return shares[me]
        pace = sum(share / story.slowness(k) for k, share in shares.items())
        return shares[me] * pace * story.slowness(me)

    # sides

    def _on_regroup(self, entry: Entry) -> None:
        self._blur_short_contacts(entry.at_s)
        before = dict(self._models)
        for group in self._groups_at(entry.at_s, self._settle_s):
            if sides := _sides(group, before):
                self._models |= dict.fromkeys(group, self._meet(sides, entry.at_s))
        for first, second in combinations(sorted(self._models), 2):
            if self._models[first] is self._models[second]:
                self._parted_s.pop((first, second), None)
            else:
                self._parted_s.setdefault((first, second), entry.at_s)

    def _blur_short_contacts(self, at_s: float) -> None:
        """Let sides that part before their contact has lasted have met, or not."""
        timeline = self._world.groups_between(at_s - 1e-6, at_s)
        for group in timeline[0]:
            sides = _sides(group, self._last | self._models)
            if len(sides) > 1 and not any(group <= each for each in timeline[-1]):
                met = self._meet(sides, at_s)
                for model, _ in sides:
                    both = _either([model, met])
                    model.low, model.high, model.made = both.low, both.high, both.made
                    model.is_blurred = True

    def _groups_at(self, at_s: float, for_s: float) -> Iterable[set[int]]:
        """Return the groups that have been connected `for_s`."""
        if self._story.private:  # no site goes on without the others
            return [{*range(self._story.workers)}]
        timeline = self._world.groups_between(at_s - for_s, at_s)
        places = [{k: min(group) for group in each for k in group} for each in timeline]
        groups: dict[tuple[int, ...], set[int]] = {}
        for me in {*self._models, *places[-1]}:
            groups.setdefault(tuple(each.get(me, -1 - me) for each in places), set()).add(me)
        return groups.values()

    def _meet(self, sides: list[tuple[Model, list[int]]], at_s: float) -> Model:
        models = [model for model, _ in sides]
        if len(sides) == 1:
            return replace(models[0])
        workers = sorted(k for _, each in sides for k in each)
        apart_s = at_s - min(self._parted_s.get(pair, at_s) for pair in combinations(workers, 2))
        verdicts = [self._counts(model, models, apart_s) for model in models]
        sure = [side for side, verdict in zip(sides, verdicts, strict=True) if verdict]
        unsure = [side for side, verdict in zip(sides, verdicts, strict=True) if verdict is None]
        if self._story.divided:  # whose parts are divided again while the models are averaged
            met = _either([model for model, _ in sure + unsure])
        else:
            ways = product(_subsets(unsure), (self._weight, self._speed))
            met = _either([_mean([*sure, *some], weight) for some, weight in ways])
        met.is_blurred = False
        self.fall = max(self.fall, *(each.high[-1] - met.low[-1] for each, _ in sure + unsure))
        return met

    def _counts(self, model: Model, models: list[Model], apart_s: float) -> bool | None:
        """Return whether a side has to count, or None if it may."""
        story = self._story
        first = max(models, key=lambda each: each.row)
        if model is first:
            return True
        unnoticed_s = 2 * self._world.limits.silent_s + 4 * story.step_s + 0.2 * apart_s
        unnoticed_s += 0.2 * self._world.mixing_s
        has_fewer_steps = (first.row - model.row) * story.step_s > unnoticed_s
        has_fewer_steps &= not model.is_blurred
        if story.divided:
            return False if has_fewer_steps else None
        lacks_s = max(each.seconds for each in models) - model.seconds
        more = model.samples - max(each.samples for each in models if each is not model)
        margin = 3 + 0.15 * apart_s / story.step_s
        if lacks_s <= story.step_s + 0.03 * apart_s or more > margin:
            return True
        has_fewer_samples = first.samples - model.samples > margin
        return False if has_fewer_steps and has_fewer_samples and lacks_s > unnoticed_s else None


def _mean(sides: list[tuple[Model, list[int]]], weight: Callable[[int], float]) -> Model:
    models = [model for model, _ in sides]
    weights = [math.fsum(map(weight, workers)) for _, workers in sides]
    return replace(
        _either(models),
        low=np.average([each.low for each in models], axis=0, weights=weights),
        high=np.average([each.high for each in models], axis=0, weights=weights),
    )


def _sides(group: set[int], models: dict[int, Model]) -> list[tuple[Model, list[int]]]:
    """Return the different models in a `group`, each with its workers."""
    sides: dict[int, list[int]] = {}
    for me in group & models.keys():
        sides.setdefault(id(models[me]), []).append(me)
    return [(models[each[0]], each) for each in sides.values()]


def _subsets(items: list[Any]) -> Iterator[Sequence[Any]]:
    """Yield all subsets, or of many items those that have nearly all or none."""
    sizes = {*range(len(items) + 1)}
    for size in sizes if len(items) < 7 else (0, 1, len(items) - 1, len(items)):
        yield from combinations(items, size)
