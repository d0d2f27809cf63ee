"""Projections of a long vector onto a few random directions, and how local steps change them.

A probe p is a vector of signs,

    ⟨p_k, v⟩,  k < PROBES,   p_k[r·WIDTH + c] = row_k[r] · column_k[c],   row, column = ±1

so its entries are pairwise independent, and E⟨p, v⟩² = ‖v‖² as if each sign were drawn separately
(Alon, Matias & Szegedy, "The space complexity of approximating the frequency moments", 1999, need
little more). But a probe takes only d/WIDTH signs of memory, and all probes are one product of
matrices. The signs follow from the run's seed and the number of the chunk, so that all workers draw
the same ones, and none are stored or sent.
"""

from collections.abc import Callable, Sequence
from typing import Literal

import numpy as np

from decent.schedule import stream
from decent.worker.ledger.entries import Sums
from decent.worker.slots import Array

PROBES = 2
WIDTH = 512
"""values that are summed in the vector's own precision; the sums of these are in double precision.
So the rounding error is at most a few eps·‖v‖"""
SHARE = 16
"""one chunk in this many is measured if measuring has to be cheap"""
SCRAMBLE = 2_654_435_761
"""an odd number with irregular bits"""

Mode = Literal["auto"] | bool


def audited_chunks(mode: Mode, seed: int, values: int, chunk: int) -> tuple[int, ...] | None:
    """Return the indices of the parameter chunks to audit. All workers choose the same ones.

    These are all chunks (True), about a sixteenth of them, drawn at random ("auto"), or None if
    there is no ledger (False).
    """
    if mode is False:
        return None
    count = -(-values // chunk)
    if mode is True:
        return tuple(range(count))
    drawn = stream(seed, "ledger").permutation(count)[: -(-count // SHARE)]
    return tuple(sorted(drawn.tolist()))


def project_scattered(positions: Array, values: Array) -> Sums:
    """Return the sum of `values`, and their sum with signs that depend on their `positions`."""
    signs = 1 - 2 * (np.bitwise_count(positions * SCRAMBLE) & 1).astype(np.int8)
    return np.array([values.sum(), values @ signs])


class RandomProjections:
    """Projects chunks onto random sign vectors, which all workers derive from the same `seed`.

    For a chunk of up to `dense` values, each sign is drawn separately.
    """

    def __init__(self, seed: int, dense: int = 0) -> None:
        self.seed = seed
        self._dense = dense
        self._signs: dict[tuple[int, int], tuple[Array, Sums]] = {}  # → columns, rows

    def __call__(self, chunk: int, values: Array) -> Sums:
        """Return the random projections [PROBES] of the values of `chunk`."""
        return self.projector_for(chunk, values)()

    def projector_for(self, chunk: int, values: Array) -> Callable[[], Sums]:
        """Return a function that cheaply recomputes the projections of `values` as they change."""
        if values.size <= self._dense:
            signs = stream(self.seed, "probe", chunk).choice((-1.0, 1.0), (PROBES, values.size))
            return lambda: np.asarray(signs @ values, np.float64)
        full = values.size // WIDTH
        if (chunk, full) not in self._signs:
            draws = stream(self.seed, "probe", chunk)
            signs = draws.choice((-1.0, 1.0), (WIDTH + full + 1, PROBES))
            columns = np.ascontiguousarray(signs[:WIDTH].T, values.dtype)
            self._signs[chunk, full] = columns, signs[WIDTH:].T.copy()
        columns, rows = self._signs[chunk, full]
        whole = values[: full * WIDTH].reshape(full, WIDTH)
        rest = values[full * WIDTH :]
        whole_rows = rows[:, None, :-1]
        each_column = columns[:, :, None]  # BLAS is faster with one vector at a time

        def products() -> Sums:
            sums: Sums = (whole_rows @ (whole @ each_column)).ravel()
            if rest.size:
                sums += rows[:, -1] * (columns[:, : rest.size] @ rest)
            return sums

        return products


class StepMeter:
    """A context manager that measures how an optimizer step changes the parameter `vector`.

    Enter it around each step, while the optimizer has the state. It adds ⟨p, x_after − x_before⟩ to
    `totals` [len(kept), PROBES], for each chunk of `kept`.
    """

    def __init__(
        self,
        vector: Array,
        chunk: int,
        kept: Sequence[int],
        probes: RandomProjections,
        totals: Array,
    ) -> None:
        self._products = [
            probes.projector_for(each, vector[each * chunk :][:chunk]) for each in kept
        ]
        self._starts = [each * chunk for each in kept]
        self._chunk = chunk
        self._size = len(vector)
        self._totals = totals
        self._span = slice(None)
        # Products before the step. If any are left at the start of a step, the last one was
        # interrupted, and this one continues it.
        self._before: dict[int, Sums] = {}

    def restrict_to(self, span: slice) -> StepMeter:
        """Limit the next measurement to the parameters in `span`, and return this meter."""
        self._span = span
        return self

    def __enter__(self) -> None:
        start, stop, _ = self._span.indices(self._size)
        for row, first in enumerate(self._starts):
            if row not in self._before and start < first + self._chunk and first < stop:
                self._before[row] = self._products[row]()

    def __exit__(self, *_: object) -> None:
        """Add the changes to the totals. This may be called for a step that never began."""
        for row, before in self._before.items():
            self._totals[row] += self._products[row]() - before
        self._before.clear()
        self._span = slice(None)
