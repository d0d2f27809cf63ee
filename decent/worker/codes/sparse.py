"""Top-k compression: encodes the largest values of a vector in a few bits each.

Values are sorted into layers by their size. The first layer has all that reach a threshold, and
each further layer those of the layer before that are at least twice as large as its threshold. A
value is replaced by the mean magnitude of those whose last layer is the same. So its error is a
bounded share of it, however unequal the values are.

The payload has the positions of each layer within the one before, then a sign for each value.
Positions are Rice codes of their gaps: first the high parts of all gaps in unary, then the low
bits, one plane after another. With 3 % of the values, that takes about 8 bits for each.
"""

from collections.abc import Sequence

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.vectors import Coded, SparseVector
from decent.worker.slots import Array
from decent.worker.wire.messages import MAX_LAYERS, Layer

SHARES = np.geomspace(1e-7, 0.9, 200)
BITS = SHARES * (np.log2(1 / SHARES) + 2.9 + 1.2 * SHARES)
"""the bits per element needed to send each fraction in `SHARES` of a Gaussian vector"""


def density_for_bits(bits: float) -> float:
    """Return the fraction of a vector's values that fits into a budget of `bits` per element."""
    return float(np.interp(bits, BITS, SHARES))


def encode_largest(
    positions: Array, values: Array, size: int, unit: float, limit: int, count: int = 0
) -> Coded | None:
    """Encode the `values` at these `positions` of a vector, in multiples of `unit`.

    Only the `count` largest are sent, if that is given, and fewer until the payload has at most
    `limit` bytes. Return None if all are smaller than `unit`.
    """
    count = count or values.size
    while True:
        positions, values = _largest_of(positions, values, count, unit)
        if not positions.size:
            return None
        coded = _encode(positions, values, size, unit)
        count = positions.size // 2
        if coded.payload.nbytes <= limit or not count:
            return coded


def _largest_of(positions: Array, values: Array, count: int, unit: float) -> tuple[Array, Array]:
    """Return the positions and values of at most the `count` largest, if they reach `unit`."""
    kept = np.flatnonzero(np.abs(values) >= unit)
    if kept.size > count:
        kept = kept[np.sort(np.argpartition(np.abs(values[kept]), -count)[-count:])]
    return positions[kept], values[kept]


def _encode(positions: Array, selected: Array, size: int, unit: float) -> Coded:
    """Encode the `selected` values of a vector of this `size`, in multiples of `unit`."""
    magnitudes = np.abs(selected)
    threshold = float(magnitudes.min())
    ratio = max(2.0, (float(magnitudes.max()) / threshold) ** (1 / MAX_LAYERS))

    bits = []
    members = []
    layers = []
    chosen = positions
    while chosen.size:
        bits += _write_positions(chosen, size)
        members.append(chosen)
        size = chosen.size
        threshold *= ratio
        if len(members) == MAX_LAYERS:
            threshold = np.inf
        is_larger = magnitudes >= threshold
        chosen = np.flatnonzero(is_larger)
        total = float(np.sum(magnitudes * ~is_larger, dtype=np.float64))
        layers.append(Layer(size, round(total / max(1, size - chosen.size) / unit)))
        magnitudes = magnitudes[chosen]
    negative = selected < 0
    payload = np.packbits(np.concatenate([*bits, negative.view(np.uint8)]))
    vector = _assemble_vector(members, layers, negative.view(np.uint8))
    sent = vector.integers * unit
    return Coded(tuple(layers), payload, vector, float(sent @ (2 * selected - sent)))


def decode(layers: Sequence[Layer], payload: Array, size: int) -> SparseVector:
    """Decode a sparse vector of length `size`. Raises ProtocolError if it is malformed.

    The memory that this takes is bounded by a multiple of the payload's size.
    """
    counts = [size, *(layer.count for layer in layers)]
    if not layers or counts != sorted(counts, reverse=True) or sum(counts[1:]) > 8 * payload.size:
        raise ProtocolError("malformed update: its layers do not fit its length")
    bits = np.unpackbits(payload)
    members = []
    for layer, among in zip(layers, counts, strict=False):
        chosen, bits = _read_positions(bits, layer.count, among)
        members.append(chosen)
    count = layers[0].count
    if not count <= bits.size < count + 8:
        raise ProtocolError("malformed update: the numbers of signs and values differ")
    return _assemble_vector(members, layers, bits[:count])


def _assemble_vector(
    members: Sequence[Array], layers: Sequence[Layer], negative: Array
) -> SparseVector:
    """Build a sparse vector from its signs and its nested magnitude levels, `layers`.

    `members` has each level's indices into the level before.
    """
    integers = np.full(layers[0].count, layers[0].magnitude, np.int64)
    within = None
    for chosen, layer in zip(members[1:], layers[1:], strict=True):
        within = chosen if within is None else within[chosen]
        integers[within] = layer.magnitude
    integers *= 1 - 2 * negative.view(np.int8)
    return SparseVector(members[0], integers)


def _rice_parameter(count: int, size: int) -> int:
    """Return the Rice parameter for the gaps between `count` indices below `size`."""
    return max(0, (4 * (size - count) // (3 * count)).bit_length() - 1)


def _write_positions(positions: Array, size: int) -> list[Array]:
    """Rice-code ascending indices below `size`. Return arrays with one bit in each byte."""
    low = _rice_parameter(positions.size, size)
    ends = positions
    planes = []
    if low:
        gaps = np.diff(positions, prepend=-1) - 1
        ends = np.cumsum((gaps >> low) + 1) - 1
        short = gaps.astype(np.min_scalar_type((1 << low) - 1))
        planes = [((short >> bit) & 1).astype(np.uint8) for bit in range(low)]
    unary = np.zeros(ends[-1] + 1, np.uint8)
    unary[ends] = 1
    return [unary, *planes]


def _read_positions(bits: Array, count: int, size: int) -> tuple[Array, Array]:
    """Decode `count` Rice-coded indices below `size`. Return them and the remaining bits."""
    low = _rice_parameter(count, size)
    longest = count + ((size - count) >> low)
    ends = np.flatnonzero(bits[:longest].view(bool))[:count]
    if ends.size < count or ends[-1] + 1 + low * count > bits.size:
        raise ProtocolError("malformed update: it has too few positions")
    bits = bits[ends[-1] + 1 :]
    if not low:
        return ends, bits
    short = np.zeros(count, np.min_scalar_type((1 << low) - 1))
    for bit, plane in enumerate(bits[: low * count].reshape(low, count)):
        short |= plane.astype(short.dtype) << bit
    numbers = np.arange(count)
    positions = ((ends - numbers) << low) + np.cumsum(short, dtype=np.int64) + numbers
    if positions[-1] >= size:
        raise ProtocolError("malformed update: a position is beyond the end of the vector")
    return positions, bits[low * count :]
