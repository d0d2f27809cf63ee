"""The model that all workers share, in fixed-point integers so that all copies are identical.

Workers add the updates of each other in whatever order they arrive. Sums of floating-point numbers
would depend on that order, and sums of integers do not. So a value is a multiple of `UNIT`. The
model is kept in pieces, in 32 bits for each value, or in 64 for a piece with a value beyond ±8.
"""

import math
from bisect import bisect_right
from collections.abc import Callable

import numpy as np

from decent.errors import ModelError
from decent.worker.codes import dense, factors
from decent.worker.codes.dense import Changes, DenseVector
from decent.worker.codes.factors import FactorVector
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import SparseVector, Vector
from decent.worker.costs import RunLoop, run_here
from decent.worker.slots import TILE, Array, DenseChange, Slots

UNIT = 2.0**-28
"""the resolution, which is that of float32 for a value of 0.05"""
LARGEST = 2.0**33
"""the largest magnitude of a value"""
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
    """A worker's fixed-point copy of the common model. It is empty until `copy_from` or `clear`.

    An update concerns one piece, which is a range of the slots' chunks. With `run`, `changes`
    are computed by a compiled loop. With `least_pieces`, pieces have the size for the dense code.
    """

    def __init__(self, slots: Slots, run: RunLoop | None = None, least_pieces: int = 0) -> None:
        self.run = run
        self._slots = slots
        step = max(1, min(MOST_CHUNKS, PIECE // slots.chunk))
        if least_pieces:
            step = min(widest_piece(slots.chunk), math.ceil(slots.chunks / least_pieces))
        starts = range(0, slots.chunks, step)
        self._divide([range(start, min(start + step, slots.chunks)) for start in starts])
        self.pieces: list[Array] = []
        self._room: dict[int, int] = {}  # by piece: what can surely be added without an overflow

    def keep_matrices_whole(self, tensors: Tensors) -> None:
        """Move the ends of the pieces out of wide matrices. Call this while the model is empty."""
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

    def copy_from(self, vector: Array, between: Callable[[], None]) -> None:
        """Set the model to `vector`, in fixed point. Raises ModelError if a value is too large."""
        self.set_pieces([])
        for span in self.spans:
            between()
            values = vector[span]
            largest = float(np.abs(values).max())
            if not largest < LARGEST:
                raise ModelError(
                    f"a parameter is {largest:.3g}, too large to be sent in a few bits",
                    remedy='if that is intended, set schedule = "everyone"',
                )
            kind = np.int32 if largest / UNIT < 2**31 - 1 else np.int64
            self.pieces.append(np.rint(values / UNIT).astype(kind))

    def clear(self) -> None:
        self.set_pieces([np.zeros(self.size(piece), np.int32) for piece in range(len(self.spans))])

    def set_pieces(self, pieces: list[Array]) -> None:
        self.pieces = pieces
        self._room.clear()

    def snapshot(self) -> list[Array]:
        """Return a copy-on-write snapshot of the model's pieces."""
        for values in self.pieces:
            values.flags.writeable = False
        return list(self.pieces)

    def add(self, piece: int, update: Vector, sign: int = 1) -> None:
        """Add an update to the model piece `piece`; with the `sign` −1, subtract it."""
        if not isinstance(update, SparseVector):
            update.add_to(self.make_room(piece, update.largest), sign, self.run or run_here)
        elif update.positions.size:
            sums = self.pieces[piece][update.positions] + sign * update.integers
            self._writable_piece(piece, sums)[update.positions] = sums

    def add_to_parameters(self, piece: int, update: Vector, factor: float) -> None:
        """Add `factor` times an update to the worker's own parameters, and not to this model."""
        if isinstance(update, SparseVector):
            values = np.multiply(update.integers, factor, dtype=self._slots.array.dtype)
            self._slots.add_sparse(update.positions + self.spans[piece].start, values)
            return
        change = [(update, factor)] if isinstance(update, DenseVector) else ()
        update.add_to(self._before_change(piece, change), factor, self.run or run_here)
        self._slots.instrument.on_dense(self.chunks[piece], update, factor)

    def receive(
        self, piece: int, update: Vector, own: Vector, factor: float, multiple: float = 0.0
    ) -> None:
        """Add a peer's `update` to this model and to the parameters, in one pass if possible.

        The parameters also get `factor` times the vector `own`, and this model a `multiple` of it.
        """
        if isinstance(update, FactorVector) and isinstance(own, FactorVector):
            common = self.make_room(piece, update.largest + own.scaled(multiple).largest)
            other = (own, multiple, factor) if multiple or factor else None
            parameters = self._before_change(piece)
            factors.add(common, parameters, (update, 1.0, UNIT), other, self.run or run_here)
        elif isinstance(update, DenseVector) and isinstance(own, DenseVector):
            if multiple:
                self.add(piece, own.scaled(multiple))
            both = (update, UNIT), (own, factor)
            earlier = self._slots.before_dense_change(self.chunks[piece], both[: 1 + bool(factor)])
            common = self.make_room(piece, update.largest)
            parameters = self._slots.array[0, self.spans[piece]]
            dense.receive(common, parameters, earlier, *both, self.run or run_here)
        else:
            self.add(piece, update)
            self.add_to_parameters(piece, update, UNIT)
            if multiple:
                self.add(piece, own.scaled(multiple))
            if factor:
                self.add_to_parameters(piece, own, factor)
            return
        self._slots.instrument.on_dense(self.chunks[piece], update, UNIT)
        if factor:
            self._slots.instrument.on_dense(self.chunks[piece], own, factor)

    def _before_change(self, piece: int, change: DenseChange = ()) -> Array:
        """Let the driver keep the parameters of a piece or their `change`, and return them."""
        own: Array = self._slots.array[0, self.spans[piece]]
        earlier = self._slots.before_dense_change(self.chunks[piece], change)
        if earlier is not None:
            earlier[:] = own
        return own

    def make_room(self, piece: int, largest: int) -> Array:
        """Return the integers of a piece, wide enough for the caller to add up to `largest`."""
        values = self.pieces[piece]
        room = self._room.get(piece, -1) - largest
        if room < 0 or not values.flags.writeable:
            reach = max(int(values.max()), -int(values.min())) + largest
            values = self._writable_piece(piece, np.array([reach], np.float64))
            room = np.iinfo(values.dtype).max - reach
        self._room[piece] = room
        return values

    def add_at_offset(self, piece: int, start: int, integers: Array) -> None:
        """Add fixed-point `integers` to the model piece `piece`, starting at offset `start`."""
        run = slice(start, start + len(integers))
        sums = self.pieces[piece][run] + integers.astype(np.int64)
        self._writable_piece(piece, sums)[run] = sums

    def values(self, piece: int) -> Array:
        """Return one piece of the model as floats, in the dtype of the parameters."""
        values = self.pieces[piece].astype(self._slots.array.dtype)
        values *= UNIT
        return values

    def changes(self, piece: int) -> Changes:
        """Return the worker's parameters minus the common model, for one piece."""
        own = self._slots.array[0, self.spans[piece]]
        if self.run is not None:
            return Changes.between(own, self.pieces[piece], UNIT, self.run)
        difference = np.empty_like(own)
        squared = 0.0
        for start in range(0, own.size, TILE):
            span = slice(start, start + TILE)
            out = difference[span]
            out[:] = self.pieces[piece][span]
            out *= UNIT
            squared += float(np.dot(out, out))
            np.subtract(own[span], out, out=out)
        return Changes.of(difference, squared**0.5)

    def _writable_piece(self, piece: int, integers: Array) -> Array:
        """Return a writable array for a piece, widened to int64 if `integers` would overflow."""
        self._room.pop(piece, None)
        values = self.pieces[piece]
        if values.dtype == np.int32 and max(integers.max(), -integers.min()) >= 2**31:
            values = values.astype(np.int64)
        elif not values.flags.writeable:  # a snapshot has it
            values = values.copy()
        self.pieces[piece] = values
        return values
