"""Choose z and the grid for a mean after all-to-all averaging (see `codes.grid`)."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from decent.worker.codes.grid import GridEncoding
from decent.worker.codes.grid_steps import COARSE, WITHOUT_DISTANCE, group_sizes, steps_within
from decent.worker.continuous.replica import Replica
from decent.worker.slots import Array
from decent.worker.wire import messages as m


@dataclass(frozen=True, eq=False, kw_only=True)
class CommonEncoding(GridEncoding):
    """For a mean of the default method. z is the common model, if all workers have the same."""

    replica: Replica

    @cached_property
    def _pieces(self) -> list[Array]:
        """The common model when the mean began; empty if there is none."""
        return self.replica.common.read() if self.replica.complete else []

    def read_references(self) -> None:
        _ = self._pieces

    @cached_property
    def checksum(self) -> int:
        if self.reference is not None or not self._pieces:
            return super().checksum
        checks = [m.checksum(each.astype(np.int64)) for each in self._pieces]
        return m.checksum(np.array(checks, np.uint64))

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        has_it = agreed and agreed == self.checksum and self._pieces
        return self.replica.common.values_in(self._pieces, span) if has_it else np.zeros(1)

    def _largest_steps(self, values: Array, span: slice) -> Array:
        if not self._pieces:
            return WITHOUT_DISTANCE * group_sizes(values)
        common = self.replica.common.values_in(self._pieces, span)
        return steps_within(COARSE, group_sizes(values - common), values)
