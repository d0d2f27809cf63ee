"""Send the chunks of a mean over all workers in a few bits, as differences to an edge's z.

z differs from edge to edge, but all workers need the same result. So a chunk is rounded once, to a
grid that is finer than the distance between the models, and each edge carries it without further
loss: as the number of grid steps from its own z, compressed with deflate.

The payload has a checksum of the values, the exponent of the step for each group, and these
numbers, one plane of bytes after the other.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import numpy as np

from decent.worker.codecs import RAW_DEFLATE, DType, EncodedChunk
from decent.worker.continuous.common import LARGEST, UNIT
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.means.encoding import Encoding
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.messages import GROUP

OF_DISTANCE, OF_VALUES = 1 / 2, 1 / 32
"""the largest step, relative to the root mean squares of the distance to z and of the values. If
the distance was usually larger during training, as before a decay of the rate, that counts"""
WITHOUT_DISTANCE = 2**-10
"""replaces both while no edge has measured the distance; about the precision of float16"""
CHECK_BYTES = 8
SLOW = 1 / 3
"""an edge is slow if it has had less than this share of the rounds of a worker's fastest one"""


@dataclass(frozen=True, eq=False, kw_only=True)
class EdgeEncoding(Encoding):
    """The compression of a mean whose trees follow the edges of `gossip`, while that pauses."""

    gossip: EdgeGossip

    def _z(self, peer: int, span: slice) -> Array:
        """Return the z of the edge to `peer` in the chunk `span`; 0 without one."""
        edge = self.gossip.edges.get(peer)
        if edge is None or not edge.model.z.pieces:
            return np.zeros(1)
        z = edge.model.z
        piece = span.start // z.spans[0].stop
        start = z.spans[piece].start
        values: Array = z.pieces[piece][span.start - start : span.stop - start] * UNIT
        return values

    def slow_edges(self) -> list[m.Pair]:
        # An edge that began later has had fewer rounds, however fast it is.
        edges = {k: edge for k, edge in self.gossip.edges.items() if not edge.model.generation}
        most = max((edge.round for edge in edges.values()), default=0)
        me = self.gossip.context.me
        slow = [peer for peer, edge in edges.items() if edge.round < SLOW * most]
        return [(min(me, peer), max(me, peer)) for peer in slow]

    def encode(self, values: Array, span: slice, agreed: int) -> EncodedChunk | None:
        """Round `values` to their grid. In place of a payload, the result has the exponents."""
        sees = self.gossip.context.local_peers.sees
        usual = {
            peer: edge.model.usual_distance(span.start // edge.model.z.spans[0].stop)
            for peer, edge in self.gossip.edges.items()
            if edge.peer.state != "dead" and not sees(peer) and edge.model.is_settled
        }
        peer = max(usual, key=usual.__getitem__, default=-1)
        is_local = all(map(sees, self.gossip.peers.neighbours or self.gossip.peers))
        if is_local or not np.abs(values).max() < LARGEST:
            return None
        exact = values.astype(np.float64)
        if usual:
            distance = np.maximum(usual[peer], _group_sizes(exact - self._z(peer, span)))
            largest = np.minimum(OF_DISTANCE * distance, OF_VALUES * _group_sizes(exact))
        else:
            largest = WITHOUT_DISTANCE * _group_sizes(exact)
        exponents = np.floor(np.log2(np.maximum(largest, UNIT))).astype(np.int8)
        steps = _steps(exponents, values.size)
        rounded = np.rint(exact / steps) * steps + 0.0  # without −0
        return EncodedChunk(rounded.astype(values.dtype), coded=exponents.view(np.uint8))

    def payload_for(self, peer: int, values: Array, span: slice, coded: Array) -> Array:
        z = self._z(peer, span)
        steps = _steps(coded.view(np.int8), values.size)
        numbers = (values / steps).astype(np.int64) - np.rint(z / steps).astype(np.int64)
        folded = (numbers << 1) ^ (numbers >> 63)  # 0, −1, 1, … become 0, 1, 2, …
        width = max(1, -(-int(folded.max()).bit_length() // 8))
        planes = folded.view(np.uint8).reshape(-1, 8).T[:width]
        deflate = zlib.compressobj(1, wbits=RAW_DEFLATE, strategy=zlib.Z_RLE)
        check = m.checksum(values).to_bytes(CHECK_BYTES, "little")
        data = check + coded.tobytes() + deflate.compress(planes.tobytes()) + deflate.flush()
        if len(data) < values.nbytes:
            return np.frombuffer(data, np.uint8)
        return values.copy().view(np.uint8)

    def for_newcomer(self, chunk: int) -> Array:
        """Return a chunk of this worker's model for one that has no z: encoded, or the values."""
        span = self.gossip.slots.slice_of(chunk)
        values: Array = self.gossip.slots.array[0, span].copy()
        encoded = self.encode(values, span, 0)
        return (
            values
            if encoded is None
            else self.payload_for(-1, encoded.values, span, encoded.payload)
        )

    def coded_in(self, payload: Array, size: int) -> Array:
        return payload[CHECK_BYTES : CHECK_BYTES - (-size // GROUP)].copy()

    def decode(
        self, payload: Array, span: slice, size: int, dtype: DType, agreed: int, peer: int = -1
    ) -> Array | None:
        if payload.nbytes == size * dtype.itemsize:
            return payload.view(dtype)
        z = self._z(peer, span)
        exponents = self.coded_in(payload, size).view(np.int8)
        folded = _unpack(payload[CHECK_BYTES + exponents.size :], size)
        if folded is None:
            return None
        steps = _steps(exponents, size)
        with np.errstate(over="ignore", invalid="ignore"):
            numbers = ((folded >> 1) ^ -(folded & 1)) + np.rint(z / steps).astype(np.int64)
            values: Array = (numbers * steps).astype(dtype)
        if m.checksum(values) != int.from_bytes(payload[:CHECK_BYTES].tobytes(), "little"):
            if peer in self.gossip.edges:
                self.gossip.repair(peer)
            return None
        return values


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


def _unpack(compressed: Array, size: int) -> Array | None:
    """Return the `size` integers whose planes of bytes are `compressed`, or None if malformed."""
    inflate = zlib.decompressobj(RAW_DEFLATE)
    try:
        planes = np.frombuffer(inflate.decompress(compressed.tobytes(), 8 * size + 1), np.uint8)
    except zlib.error:
        return None
    if not inflate.eof or planes.size % size or not 0 < planes.size <= 8 * size:
        return None
    integers = np.zeros(size, np.int64)
    integers.view(np.uint8).reshape(-1, 8).T[: planes.size // size] = planes.reshape(-1, size)
    return integers
