"""Send the chunks of a mean over all workers in a few bits, as differences to a vector z.

In gossip, z differs from edge to edge, but all workers need the same result. So a chunk is rounded
once, to a grid that follows the distance between the models, and each edge carries it without
further loss: as the number of grid steps from its own z, compressed with deflate. The grid does not
depend on z, so its error is noise, which a model bears far better than the loss of small changes.

On a coarse grid most of these numbers are 0. The others are mostly where z is close to the middle
between two steps, and lead to the second of these. Both ends know z, so they sort the values by
that closeness, and count the steps in that direction. So deflate needs fewer bits.

The payload has a checksum of the values, and the exponent of the step for each group. Then comes a
bit for each number that is set unless it is 0, and the other numbers in planes of bytes.
"""

import copy
import math
import zlib
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from decent.worker.codes.codecs import RAW_DEFLATE, DType, EncodedChunk
from decent.worker.codes.common import LARGEST, UNIT, CommonModel
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.continuous.replica import Replica
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.messages import GROUP

FINE = 1 / 2, 1 / 32
"""the largest step, relative to the root mean squares of the distance to z and of the values. If
the distance was usually larger during training, as before a decay of the rate, that counts"""
COARSE = 6.0, 3 / 8
"""the same for a mean that would take long"""
FINE_BITS = 6
COSTLY, LONG_S, SLOW_STEPS = 0.05, 10.0, 2
"""A mean takes long if so many bits need this share of the training's time and these seconds, on a
link on which one bit takes more than these steps."""
WITHOUT_DISTANCE = 2**-10
"""replaces both while no edge has measured the distance; about the precision of float16"""
CHECK_BYTES = 8
CLASSES = 4
"""of closeness"""
OWN_TABLE = 256
"""A part of the payload with so many bytes repays a Huffman table of its own."""
SLOW = 1 / 3
"""an edge is slow if it has had less than this share of the rounds of a worker's fastest one"""


class RoundingGrid:
    """The multiples of `steps`, counted from those that are nearest to `z`."""

    def __init__(self, z: Array, steps: Array) -> None:
        self._steps = steps
        offsets = z / steps
        self._nearest = np.rint(offsets)
        offsets -= self._nearest
        self._directions = np.copysign(1.0, offsets)
        classes = np.minimum(CLASSES - 1, 2 * CLASSES * np.abs(offsets)).astype(np.uint8)
        self._order = np.argsort(classes, kind="stable")

    def numbers_of(self, values: Array) -> Array:
        numbers: Array = (values / self._steps - self._nearest) * self._directions
        ordered: Array = numbers[self._order]
        return ordered.astype(np.int64)

    def values_of(self, numbers: Array) -> Array:
        values = np.empty(numbers.size)
        values[self._order] = numbers
        return (values * self._directions + self._nearest) * self._steps + 0.0  # without −0


@dataclass(frozen=True, eq=False, kw_only=True)
class GridEncoding(MeanEncoding, ABC):
    """The compression of a mean in which both ends of a link know a vector z near the models."""

    @abstractmethod
    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        """Return the z that `peer` has too, in the chunk `span`; 0 without one."""

    @abstractmethod
    def _largest_steps(self, values: Array, span: slice) -> Array | None:
        """Return the coarsest grid for each group of `values`, or None to send them unchanged."""

    def _on_other_z(self, peer: int) -> None:
        """Note that the z of `peer` has turned out to differ."""

    def encode(self, values: Array, span: slice, agreed: int) -> EncodedChunk | None:
        """Round `values` to their grid. In place of a payload, the result has the exponents."""
        if self.unchanged or not np.abs(values).max() < LARGEST:
            return None
        exact = values.astype(np.float64)
        largest = self._largest_steps(exact, span)
        if largest is None:
            return None
        exponents = np.floor(np.log2(np.maximum(largest, UNIT))).astype(np.int8)
        steps = _steps(exponents, values.size)
        rounded = np.rint(exact / steps) * steps + 0.0  # without −0
        return EncodedChunk(rounded.astype(values.dtype), coded=exponents.view(np.uint8))

    def payload_for(
        self, peer: int, values: Array, span: slice, coded: Array, agreed: int
    ) -> Array:
        grid = RoundingGrid(self._z(peer, span, agreed), _steps(coded.view(np.int8), values.size))
        check = m.checksum(values).to_bytes(CHECK_BYTES, "little")
        data = check + coded.tobytes() + _pack(grid.numbers_of(values))
        if len(data) < values.nbytes:
            return np.frombuffer(data, np.uint8)
        return values.copy().view(np.uint8)

    def coded_in(self, payload: Array, size: int) -> Array:
        return payload[CHECK_BYTES : CHECK_BYTES - (-size // GROUP)].copy()

    def decode(
        self, payload: Array, span: slice, size: int, dtype: DType, agreed: int, peer: int = -1
    ) -> Array | None:
        if payload.nbytes == size * dtype.itemsize:
            return payload.view(dtype)
        exponents = self.coded_in(payload, size).view(np.int8)
        numbers = _unpack(payload[CHECK_BYTES + exponents.size :], size)
        if numbers is None:
            return None
        with np.errstate(over="ignore", invalid="ignore"):
            grid = RoundingGrid(self._z(peer, span, agreed), _steps(exponents, size))
            values = grid.values_of(numbers).astype(dtype)
        if m.checksum(values) != int.from_bytes(payload[:CHECK_BYTES].tobytes(), "little"):
            self._on_other_z(peer)
            return None
        return values


@dataclass(frozen=True, eq=False, kw_only=True)
class EdgeEncoding(GridEncoding):
    """For a mean whose trees follow the edges of `gossip`, while that pauses."""

    gossip: EdgeGossip
    may_coarsen: bool = True

    def _z(self, peer: int, span: slice, agreed: int) -> Array:
        edge = self.gossip.edges.get(peer)
        if edge is None or not edge.model.z.pieces:
            return np.zeros(1)
        return _part_of(edge.model.z, span)

    def _largest_steps(self, values: Array, span: slice) -> Array | None:
        is_free = self.gossip.context.has_free_link_to
        if all(map(is_free, self.gossip.peers.neighbours or self.gossip.peers)):
            return None
        usual = {
            peer: edge.model.usual_distance(edge.model.z.piece_at(span.start))
            for peer, edge in self.gossip.edges.items()
            if edge.peer.state != "dead" and not is_free(peer) and edge.model.is_settled
        }
        if not usual:
            return (FINE[1] if self._is_costly() else WITHOUT_DISTANCE) * _group_sizes(values)
        peer = max(usual, key=usual.__getitem__)
        distance = np.maximum(usual[peer], _group_sizes(values - self._z(peer, span, 0)))
        return _steps_within(COARSE if self._is_costly() else FINE, distance, values)

    def _is_costly(self) -> bool:
        context = self.gossip.context
        bit_s = self.gossip.signs_s()
        step_s = context.clock.step_s or math.inf
        is_slow = bit_s > SLOW_STEPS * step_s
        is_long = FINE_BITS * bit_s > max(LONG_S, COSTLY * context.clock.steps * step_s)
        return is_slow and is_long and self.may_coarsen

    def _on_other_z(self, peer: int) -> None:
        if peer in self.gossip.edges:
            self.gossip.repair(peer)

    def slow_edges(self) -> list[m.Pair]:
        # An edge that began later has had fewer rounds, however fast it is.
        edges = {k: edge for k, edge in self.gossip.edges.items() if not edge.model.generation}
        most = max((edge.round for edge in edges.values()), default=0)
        me = self.gossip.context.me
        slow = [peer for peer, edge in edges.items() if edge.round < SLOW * most]
        slow += [peer for peer, edge in self.gossip.edges.items() if not edge.model.is_settled]
        return [(min(me, peer), max(me, peer)) for peer in slow]

    def for_newcomer(self, chunk: int) -> Array:
        """Return a chunk of this worker's model for one that has no z: encoded, or the values."""
        span = self.gossip.slots.slice_of(chunk)
        values: Array = self.gossip.slots.array[0, span].copy()
        encoded = replace(self, may_coarsen=False).encode(values, span, 0)
        if encoded is None:
            return values
        return self.payload_for(-1, encoded.values, span, encoded.payload, 0)


@dataclass(frozen=True, eq=False, kw_only=True)
class CommonEncoding(GridEncoding):
    """For a mean after continuous means. z is their common model, if all workers have the same."""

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
        return _part_of(self._common, span) if has_it else np.zeros(1)

    def _largest_steps(self, values: Array, span: slice) -> Array:
        if not self._common.pieces:
            return WITHOUT_DISTANCE * _group_sizes(values)
        return _steps_within(COARSE, _group_sizes(values - _part_of(self._common, span)), values)


def _part_of(model: CommonModel, span: slice) -> Array:
    """Return the values of `model` in a chunk."""
    piece = model.piece_at(span.start)
    start = model.spans[piece].start
    values: Array = model.pieces[piece][span.start - start : span.stop - start] * UNIT
    return values


def _steps_within(shares: tuple[float, float], distance: Array, values: Array) -> Array:
    steps: Array = np.minimum(shares[0] * distance, shares[1] * _group_sizes(values))
    return steps


def _group_sizes(values: Array) -> Array:
    """Return the root mean square of each group of values."""
    starts = np.arange(0, values.size, GROUP)
    counts = np.diff(starts, append=values.size)
    sizes: Array = np.sqrt(np.add.reduceat(values * values, starts) / counts)
    return sizes


def _steps(exponents: Array, size: int) -> Array:
    """Return the step of the grid for each of `size` values."""
    steps: Array = np.repeat(np.ldexp(1.0, exponents), GROUP)[:size]
    return steps


def _pack(numbers: Array) -> bytes:
    is_set = numbers != 0
    others = -numbers[is_set]
    folded = ((others << 1) ^ (others >> 63)) - 1  # 1, −1, 2, … become 0, 1, 2, …
    width = max(1, -(-int(folded.max(initial=0)).bit_length() // 8))
    planes = folded.view(np.uint8).reshape(-1, 8).T[:width]
    deflate = zlib.compressobj(1, wbits=RAW_DEFLATE, strategy=zlib.Z_RLE)
    data = []
    for part in *np.array_split(np.packbits(is_set), CLASSES), *planes:
        data.append(deflate.compress(part.tobytes()))
        if part.size >= OWN_TABLE:
            data.append(deflate.flush(zlib.Z_BLOCK))
    return b"".join([*data, deflate.flush()])


def _unpack(compressed: Array, size: int) -> Array | None:
    """Return the `size` numbers that `_pack` has `compressed`, or None if they are malformed."""
    inflate = zlib.decompressobj(RAW_DEFLATE)
    try:
        data = np.frombuffer(inflate.decompress(compressed.tobytes(), 9 * size + 1), np.uint8)
    except zlib.error:
        return None
    bits, planes = np.split(data, [-(-size // 8)])
    positions = np.flatnonzero(np.unpackbits(bits)[:size])
    width = planes.size // max(1, positions.size)
    if not inflate.eof or width > 8 or planes.size != width * positions.size:
        return None
    folded = np.zeros(positions.size, np.int64)
    folded.view(np.uint8).reshape(-1, 8).T[:width] = planes.reshape(width, positions.size)
    folded += 1
    numbers = np.zeros(size, np.int64)
    numbers[positions] = -((folded >> 1) ^ -(folded & 1))
    return numbers
