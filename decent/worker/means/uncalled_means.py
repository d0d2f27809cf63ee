"""Periodic averaging that each worker starts by itself. Only replays use it (see `compat.tape`)."""

from __future__ import annotations

from decent.worker.means.encoding import Encoding
from decent.worker.means.intervals import PeriodicAveraging
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.slots import Array


class UncalledMeans(PeriodicAveraging):
    """Periodic averaging in which each worker starts rounds only by its own schedule.

    A round begins when the previous one is done. Each mean has the whole model in one part, and its
    values are sent unchanged.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self.parts = 1

    def request(self) -> None:
        self._called += 1
        self._begin_next_all_reduce()

    def _may_begin_all_reduce(self, number: int) -> bool:
        return not self.open and super()._may_begin_all_reduce(number)

    def _schedule_parts_through(self, number: int) -> None:
        """Ignore a peer's request to start an averaging round."""

    def _announce_all_reduce(self, reduction: TreeAllReduce) -> None:
        """Send nothing: the other workers follow their own schedules."""

    def _encoding(self, reference: Array | None) -> Encoding:
        return Encoding(unchanged=True)
