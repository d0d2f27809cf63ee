"""Choose z and the grid for a mean after all-to-all averaging (see `codes.grid`)."""

import copy
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from decent.worker.codes.common import CommonModel
from decent.worker.codes.grid import GridEncoding
from decent.worker.codes.grid_steps import (
    COARSE,
    WITHOUT_DISTANCE,
    chunk_of,
    group_sizes,
    steps_within,
)
from decent.worker.continuous.replica import Replica
from decent.worker.slots import Array
from decent.worker.wire import messages as m


@dataclass(frozen=True, eq=False, kw_only=True)
class CommonEncoding(GridEncoding):
    """For a mean of the default method. z is the common model, if all workers have the same."""

    replica: Replica

    @cached_property
    def _common(self) -> CommonModel:
        """The common model when the mean began. Its pieces are copied only if they change."""
        common = copy.copy(self.replica.common)
        common.pieces = self.replica.common.snapshot() if self.replica.complete else []
        return common

    @cached_property
    def checksum(self) -> int:
        if self.reference is not None or not self._common.pieces:
            return super().checksum
        checks = [m.checksum(each.astype(np.int64)) for each in self._common.pieces]
        return m.checksum(np.array(checks, np.uint64))

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        has_it = agreed and agreed == self.checksum and self._common.pieces
        return chunk_of(self._common, span) if has_it else np.zeros(1)

    def _largest_steps(self, values: Array, span: slice) -> Array:
        if not self._common.pieces:
            return WITHOUT_DISTANCE * group_sizes(values)
        return steps_within(COARSE, group_sizes(values - chunk_of(self._common, span)), values)
