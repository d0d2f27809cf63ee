"""The code for slow links: two thin factors for each weight matrix.

The change of a matrix over a few steps is close to a low rank (Vogels, Karimireddy & Jaggi,
"PowerSGD", NeurIPS 2019). The values of each block (see `tensors`) become

    round(s · Lᵀ·diag(w)·R)

L, R and w are small integers. All sums of their products stay below 2²⁴, so float32 is exact in any
order of summation, and all workers get the same result on any processor.

The sender finds the factors by one pass of subspace iteration, which goes on from the directions
of its previous message. It follows some more than it sends, because these are the next to be due.
The store multiplies each matrix with these directions, and the thin results are rounded here.

The payload has the rank of each block (uint16), their scales s (float32), and then w, L and R of
each block as int8, compressed with deflate.
"""

import math
import zlib
from collections.abc import Sequence

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.codecs import RAW_DEFLATE
from decent.worker.codes.tensors import Block
from decent.worker.codes.vectors import Factors, FactorVector
from decent.worker.slots import Array

MOST_RANK = 256
EXACT = 2**24
"""float32 has all integers up to this one"""
LARGEST_INTEGER = 2.0**60
STEP = 1.4
"""of the grid for a block's weakest component, relative to its root mean square"""
MOST_WEIGHT = 16
"""Stronger components get a grid that is up to so many times finer."""
VALUE_BITS = 2.0, 4.0
"""bounds of what a value of a factor then takes. Zeros take less, but as much processor time"""
SPARE = 2
"""the fewest directions that a sender follows beyond those that it sends"""


class FactorEncoder:
    """Encodes one difference after the other, for a piece with these `blocks`."""

    def __init__(self, blocks: Sequence[Block]) -> None:
        self.blocks = blocks
        self.has_directions = False
        """Whether a pass has found some. The first pass alone would leave out too much."""
        self._bases = [np.zeros((0, each.columns), np.float32) for each in blocks]
        self._random = np.random.default_rng(0)
        self._value_bits = sum(VALUE_BITS) / 2  # in the latest payload

    def ranks_for(self, bits: float) -> list[int]:
        """Return the ranks with which the blocks take about so many `bits` for each value."""
        ranks = []
        for block in self.blocks:
            rank = round(bits * block.size / (self._value_bits * (block.rows + block.columns)))
            ranks.append(max(1, min(rank, block.rows, block.columns, MOST_RANK)))
        return ranks

    def bases_for(self, ranks: Sequence[int]) -> list[Array | None]:
        """Return the directions [count, columns] of the next pass; None for a block of one row."""
        bases: list[Array | None] = []
        for block, rank, basis in zip(self.blocks, ranks, self._bases, strict=True):
            count = 4 * math.ceil((rank + SPARE) / 4)
            if block.rows == 1:
                bases.append(None)
                continue
            kept = basis[: count - 1]  # the last is new, so no direction stays hidden
            new = self._random.random((count - len(kept), block.columns), np.float32)
            bases.append(np.concatenate([kept, (new - 0.5) / math.sqrt(block.columns)]))
        return bases

    def approximate(self, products: Sequence[Array]) -> list[tuple[Array, Array]]:
        """Return each block's orthonormal left and orthogonal right factor, the strongest first.

        The store has computed the `products` (see `jobs.Code.FACTORS`).
        """
        found = []
        arrays = iter(products)
        for number, block in enumerate(self.blocks):
            if block.rows == 1:
                found.append((np.ones((1, 1), np.float32), next(arrays)))
                continue
            left = next(arrays)
            whiten, sizes = _principal(left)
            whiten /= sizes[:, None]
            right = whiten @ next(arrays)
            turn, sizes = _principal(right)
            right = turn @ right
            self._bases[number] = right / sizes[:, None]
            found.append((turn @ whiten @ left, right))
        self.has_directions = True
        return found

    def encode(
        self, exact: Sequence[tuple[Array, Array]], ranks: Sequence[int], unit: float
    ) -> tuple[Array, FactorVector, float]:
        """Round the factors of `approximate`, so that their products are multiples of `unit`.

        Return the payload, its vector, and about by how much that lowers the squared norm.
        """
        found = []
        removed = 0.0
        for block, rank, (left, right) in zip(self.blocks, ranks, exact, strict=True):
            factors = Factors.zeros(block)
            if len(left) and right[0] @ right[0] > block.columns * unit**2:
                factors, gain = _round_row(right) if block.rows == 1 else _round(left, right, rank)
                removed += gain
            found.append(factors._replace(scale=float(np.float32(factors.scale / unit))))
        payload = _payload_of(found)
        if count := sum(each.left.size + each.right.size for each in found):
            self._value_bits = float(np.clip(8 * payload.size / count, *VALUE_BITS))
        return payload, _vector_of(self.blocks, found), removed


def _principal(rows: Array) -> tuple[Array, Array]:
    """Return the rotation that makes `rows` orthogonal, and their lengths then, the longest first.

    It leaves out those that are so short that they would consist of rounding errors.
    """
    squares, directions = np.linalg.eigh((rows @ rows.T).astype(np.float64))
    kept = np.flatnonzero(squares > max(1e-30, 1e-6 * squares.max(initial=0)))[::-1]
    return directions.T[kept].astype(np.float32), np.sqrt(squares[kept], dtype=np.float32)


def _round_row(row: Array) -> tuple[Factors, float]:
    """Do as `_round` for a block of one row."""
    scale = max(STEP * math.sqrt(np.vdot(row, row) / row.size), float(np.abs(row).max()) / 127)
    right = np.rint(row / np.float32(scale))
    gain = scale * (2 * float(np.vdot(right, row)) - scale * float(np.vdot(right, right)))
    one = np.ones((1, 1), np.int8)
    return Factors(scale, one[0], one, right.astype(np.int8)), gain


def _round(directions: Array, exact: Array, rank: int) -> tuple[Factors, float]:
    """Round the first `rank` components of directionsᵀ·exact to small integers.

    Return the factors, and by how much subtracting their product lowers the squared norm.
    """
    sizes = np.sqrt(np.einsum("ij,ij->i", exact[:rank], exact[:rank]))
    weights = np.ceil(MOST_WEIGHT * sizes[-1] / sizes - 1e-4).clip(1)
    steps = STEP * weights / MOST_WEIGHT / math.sqrt(directions.shape[1])
    steps = np.maximum(steps, np.abs(directions[:rank]).max(1) / 127)
    left = np.rint(directions[:rank] / steps[:, None])

    # The right factor is fitted to the rounded left one, so it makes up for most of that error.
    projected = left @ directions.T @ exact
    gram = (left @ left.T).astype(np.float64)
    inverse = np.linalg.inv(gram + np.diag(1e-4 * gram.diagonal() + 1e-4))
    fitted = (inverse / weights[:, None]).astype(np.float32) @ projected
    spreads = np.sort(np.sqrt(np.einsum("ij,ij->i", fitted, fitted) / fitted.shape[1]) * weights)
    scale = STEP * float(spreads[len(spreads) // 2]) / MOST_WEIGHT
    scale = max(scale, float(np.abs(fitted).max()) / 127, 1e-30)
    right = np.rint(fitted / np.float32(scale))

    factors = Factors(scale, *(each.astype(np.int8) for each in (weights, left, right)))
    rank = int(np.searchsorted(np.cumsum(factors.bounds()), EXACT))
    right = right[:rank] * (scale * weights[:rank, None])
    gain = 2 * np.vdot(right, projected[:rank]) - np.vdot(right @ right.T, gram[:rank, :rank])
    return Factors(scale, *(each[:rank] for each in factors[1:])), float(gain)


def _payload_of(found: Sequence[Factors]) -> Array:
    ranks = np.array([len(each.weights) for each in found], "<u2")
    scales = np.array([each.scale for each in found], "<f4")
    deflate = zlib.compressobj(1, wbits=RAW_DEFLATE, strategy=zlib.Z_RLE)
    data = deflate.compress(b"".join(array.tobytes() for each in found for array in each[1:]))
    return np.frombuffer(ranks.tobytes() + scales.tobytes() + data + deflate.flush(), np.uint8)


def _vector_of(blocks: Sequence[Block], found: Sequence[Factors]) -> FactorVector:
    """Return the vector of these factors. Raises ProtocolError if it could not be exact."""
    bound = 0.0
    for factors in found:
        largest = int(factors.bounds().sum())
        if largest >= EXACT or not 0 <= factors.scale * max(1, largest) < LARGEST_INTEGER:
            raise ProtocolError("malformed exchange: a factor is too large")
        bound = max(bound, factors.scale * largest)
    return FactorVector(blocks, found, bound)


def decode(payload: Array, blocks: Sequence[Block]) -> FactorVector:
    """Decode the factors of a piece with these `blocks`. Raises ProtocolError if malformed."""
    count = len(blocks)
    if not 0 < 6 * count <= payload.size:
        raise ProtocolError("malformed exchange: its factors do not fit the model")
    ranks = payload[: 2 * count].view("<u2").tolist()
    scales = payload[2 * count : 6 * count].view("<f4").tolist()
    if any(k > min(b.rows, b.columns, MOST_RANK) for k, b in zip(ranks, blocks, strict=True)):
        raise ProtocolError("malformed exchange: a rank is too high")
    size = sum(k * (1 + b.rows + b.columns) for k, b in zip(ranks, blocks, strict=True))
    integers = _inflate(payload[6 * count :], size)
    found = []
    for block, rank, scale in zip(blocks, ranks, scales, strict=True):
        middle = rank * (1 + block.rows)
        end = middle + rank * block.columns
        left = integers[rank:middle].reshape(rank, block.rows)
        right = integers[middle:end].reshape(rank, block.columns)
        found.append(Factors(scale, integers[:rank], left, right))
        integers = integers[end:]
    return _vector_of(blocks, found)


def _inflate(compressed: Array, size: int) -> Array:
    inflate = zlib.decompressobj(RAW_DEFLATE)
    try:
        data = inflate.decompress(compressed.tobytes(), size + 1)
    except zlib.error as error:
        raise ProtocolError(f"malformed exchange: its factors are unreadable: {error}") from None
    if len(data) != size or not inflate.eof:
        raise ProtocolError("malformed exchange: its factors do not fit their ranks")
    return np.frombuffer(data, np.int8)
