"""The model that all workers share, in fixed-point integers so that all copies are identical.

Workers add the updates of each other in whatever order they arrive. Sums of floating-point numbers
would depend on that order, and sums of integers do not. So a value is a multiple of `UNIT`. The
store has the integers. This module divides them into pieces, and queues the jobs for them.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence

import numpy as np

from decent.errors import ModelError
from decent.worker import jobs
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import LARGEST, UNIT
from decent.worker.context import Context
from decent.worker.jobs import Term
from decent.worker.slots import Array, Slots
from decent.worker.wire.messages import checksum

PIECE = 1 << 19
"""the most values in a piece, unless one chunk has more"""
MOST_CHUNKS = 16
"""the most chunks in a piece"""
WIDER = 4
"""Pieces for the dense code may be so many times as large, because each costs a fixed time."""


def widest_piece(chunk: int) -> int:
    """Return the most chunks of this size in a piece for the dense code."""
    return max(1, min(WIDER * MOST_CHUNKS, WIDER * PIECE // chunk))


class CommonModel:
    """A worker's handle to one model in integers. That `exists` after `copy_parameters` or `clear`.

    An update concerns one piece, which is a range of the slots' chunks. With `least_pieces`, pieces
    have the size for the dense code.
    """

    def __init__(self, context: Context, slots: Slots, least_pieces: int = 0) -> None:
        self.number = context.jobs.new_reference()
        self.exists = False
        self._context = context
        self._jobs = context.jobs
        self._slots = slots
        self._on_host: list[Array] | None = None  # until the integers change
        step = max(1, min(MOST_CHUNKS, PIECE // slots.chunk))
        if least_pieces:
            step = min(widest_piece(slots.chunk), math.ceil(slots.chunks / least_pieces))
        starts = range(0, slots.chunks, step)
        self._divide([range(start, min(start + step, slots.chunks)) for start in starts])

    def keep_matrices_whole(self, tensors: Tensors) -> None:
        """Move the ends of the pieces out of wide matrices. Call this before the model exists."""
        slots = self._slots
        most = widest_piece(slots.chunk) * 9 // 8  # which a frame holds too, in two bits
        self._divide([*tensors.pieces(slots.chunk, slots.chunks, len(self.chunks[0]), most)])

    def _divide(self, chunks: list[range]) -> None:
        self.chunks = chunks
        slice_of = self._slots.slice_of
        self.spans = [slice(slice_of(each[0]).start, slice_of(each[-1]).stop) for each in chunks]

    def piece_at(self, position: int) -> int:
        return bisect_right(self.spans, position, key=lambda span: span.start) - 1

    def size(self, piece: int) -> int:
        span = self.spans[piece]
        return int(span.stop - span.start)

    def _change(self, job: jobs.Job, then: jobs.Then | None = None) -> None:
        self._on_host = None
        self._jobs.add(job, then)

    def copy_parameters(self, then: Callable[[int], None] = lambda check: None) -> None:
        """Set the model to the rounded parameters. `then` gets its checksum.

        The worker fails if a parameter is too large.
        """

        def on_copied(pieces: Sequence[tuple[int, float]]) -> None:
            checks, sizes = zip(*pieces, strict=True)
            largest = float(np.max(sizes))
            if largest < LARGEST:
                then(checksum(np.array(checks, np.uint64)))
                return
            problem = f"a parameter is {largest:.3g}, too large to be sent in a few bits"
            remedy = 'if that is intended, set schedule = "everyone"'
            self._context.fail(ModelError(problem, remedy=remedy))

        self.exists = True
        self._change(jobs.Create(self.number, self.spans, from_parameters=True), on_copied)

    def clear(self) -> None:
        """Set the model to zeros."""
        self.exists = True
        self._change(jobs.Create(self.number, self.spans, from_parameters=False))

    def free(self) -> None:
        if self.exists:
            self.exists = False
            self._change(jobs.Free(self.number))

    def restore(self, pieces: Sequence[Array]) -> None:
        self.clear()
        for piece, integers in enumerate(pieces):
            self.add_at_offset(piece, 0, integers)

    def add_at_offset(self, piece: int, start: int, integers: Array) -> None:
        """Add `integers` to a piece, from its position `start` on."""
        self._change(jobs.AddIntegers(self.number, piece, start, integers))

    def apply(self, piece: int, terms: Sequence[Term], held: Sequence[Term] | None = None) -> None:
        """Add `terms` to a piece of this model and of the parameters (see `jobs.Apply`)."""
        self._change(jobs.Apply(self.number, piece, terms, held))

    def load(self) -> None:
        """Replace the parameters by this model."""
        self._jobs.add(jobs.Load(self.number))

    def read(self) -> list[Array]:
        """Return a list that gets the pieces as they are now, once the queued jobs have run."""
        if self._on_host is None:
            self._on_host = []
            for piece in range(len(self.spans)) if self.exists else ():
                self._jobs.add(jobs.ReadIntegers(self.number, piece), self._on_host.append)
        return self._on_host

    def read_now(self) -> list[Array]:
        """Return the pieces. Call this only while training waits for the worker."""
        pieces = self.read()
        self._jobs.finish()
        return pieces

    def values_in(self, pieces: Sequence[Array], span: slice) -> Array:
        """Return the values of a `span` within one of the `pieces` that were read."""
        piece = self.piece_at(span.start)
        start = self.spans[piece].start
        values: Array = pieces[piece][span.start - start : span.stop - start] * UNIT
        return values
