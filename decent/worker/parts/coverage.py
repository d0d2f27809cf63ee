"""Count the samples that no worker has trained on, from what each says it has really taken."""

from collections.abc import Iterable
from itertools import pairwise

from decent.worker.parts.bounds import PartBounds
from decent.worker.wire.messages import TrainedItems

TOLD = 4
"""A report has so many of a worker's latest parts, so that few are missed between two reports."""


class Coverage:
    """The parts of all workers, as far as worker `me` has heard of them."""

    def __init__(self, me: int) -> None:
        self.latest: tuple[TrainedItems, ...] = ()
        """of this worker"""
        self.first_step: int | None = None
        """the first one on which this worker has trained"""
        self._me = me
        self._known: dict[tuple[int, int], TrainedItems] = {}  # by worker and first step

    def on_step(self, step: int, own: PartBounds, items: int, steps: int = 1) -> None:
        """Note this worker's part of so many `items`, in the `steps` from `step` on."""
        new = TrainedItems(step, step + steps, round(own.low * items), round(own.high * items))
        earlier = [*self.latest]
        if earlier and earlier[-1][1:] == (step, new.low, new.high):
            new = new._replace(start=earlier.pop().start)
        self.latest = (*earlier, new)[-TOLD:]
        self.hear(self._me, [new])
        if self.first_step is None:
            self.first_step = step

    def hear(self, worker: int, reported: Iterable[TrainedItems]) -> None:
        for each in reported:
            key = worker, each.start
            self._known[key] = max(each, self._known.get(key, each))

    def left_out(self, steps: range, items: int) -> float:
        """Return the share of the items of these `steps` that nobody has taken."""
        waiting = sorted(self._known.values(), reverse=True)
        changes = {step for each in waiting for step in each[:2] if step in steps}
        present: list[TrainedItems] = []
        missing = 0
        for start, stop in pairwise(sorted({steps.start, steps.stop, *changes})):
            while waiting and waiting[-1].start <= start:
                present.append(waiting.pop())
            present = [each for each in present if each.stop > start]
            taken = {item for each in present for item in range(each.low, min(each.high, items))}
            missing += (stop - start) * (items - len(taken))
        return missing / (len(steps) * items)
