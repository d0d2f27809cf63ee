"""Periodic averaging that each worker starts by itself. Only replays use it (see `compat.tape`)."""

from __future__ import annotations

from decent.worker.means.encoding import Encoding
from decent.worker.means.intervals import Means
from decent.worker.means.reduction import Reduction
from decent.worker.slots import Array


class UncalledMeans(Means):
    """A worker begins a mean only when its own schedule asks for it, and the one before is done.

    Each mean has the whole model in one part, and its values are sent unchanged.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self.parts = 1

    def request(self) -> None:
        self._called += 1
        self._begin_next()

    def _may_begin(self, number: int) -> bool:
        return not self.open and super()._may_begin(number)

    def _call(self, number: int) -> None:
        """Do nothing if another worker has begun a mean."""

    def _call_others(self, reduction: Reduction) -> None:
        """Send nothing: the other workers follow their own schedules."""

    def _encoding(self, reference: Array | None) -> Encoding:
        return Encoding(unchanged=True)
