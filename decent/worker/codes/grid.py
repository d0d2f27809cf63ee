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

import zlib
from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np

from decent.worker.codes.codecs import RAW_DEFLATE, DType, EncodedChunk
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.codes.vectors import LARGEST, UNIT
from decent.worker.slots import Array
from decent.worker.wire import messages as m
from decent.worker.wire.messages import GROUP

CHECK_BYTES = 8
CLASSES = 4
"""of closeness"""
OWN_TABLE = 256
"""A section of the payload with so many bytes repays a Huffman table of its own."""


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
        on_grid: Array = (values * self._directions + self._nearest) * self._steps
        return on_grid + 0.0  # without −0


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


def _steps(exponents: Array, size: int) -> Array:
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
    for section in *np.array_split(np.packbits(is_set), CLASSES), *planes:
        data.append(deflate.compress(section.tobytes()))
        if section.size >= OWN_TABLE:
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
