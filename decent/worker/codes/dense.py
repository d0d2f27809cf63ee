"""The dense code: one or two bits for every value of a vector, and a scale s for each group of 256.

    bits    a value v becomes           s              error for Gaussian values
    1       −s or s                     the mean |v|   36 % of the squared norm
    2       the nearest of −s, 0 and s  Σ v² / Σ |v|   19 %

It needs no search and no positions, so it costs a processor far less than the sparse code.

The payload consists of 32-bit integers: the scales, then rows of 256 words. Word k of a row has the
codes of value k in 32 or 16 consecutive groups, from the lowest bit on, so that vector instructions
handle neighbouring values alike. A code's first bit means "negative", and its second "zero".
"""

import math

import numpy as np

from decent.errors import ProtocolError
from decent.worker.codes.vectors import DenseVector
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

LARGEST_SCALE = 2**30
MOST_ERROR = 0.8
"""If more than this share of the squared norm is left, a few values are far larger than the rest.
They need two bits, or else the sparse code."""
MOST_ZEROS = 0.1
"""One bit cannot express 0. So a vector with more zeros, as of a pruned model, gets two."""


def groups_in(size: int) -> int:
    return -(-size // GROUP)


def payload_bytes(size: int, bits: int) -> int:
    groups = groups_in(size)
    return 4 * (groups + GROUP * math.ceil(groups * bits / 32))


def payload_of(scales: Array, codes: Array, unit: float) -> Array | None:
    """Return the payload with the `scales` in multiples of `unit`; None if one is too large."""
    multiples = scales.astype(np.float64) / unit
    if not multiples.max() <= LARGEST_SCALE:
        return None
    return np.concatenate([multiples.astype(np.int32), codes]).view(np.uint8)


def removed_by_signs(scales: Array, vector: DenseVector, unit: float, size: int) -> float:
    """Return by how much a `vector` of signs lowers the squared norm. `scales` are not rounded."""
    rounded = vector.scales * unit
    each = rounded * (2 * scales - rounded)
    return float(GROUP * each.sum() - (-size % GROUP) * each[-1])


def decode(bits: int, payload: Array, size: int) -> DenseVector:
    """Decode a dense vector of length `size`. Raises ProtocolError if it is malformed."""
    if bits not in (1, 2) or payload.nbytes != payload_bytes(size, bits):
        raise ProtocolError("malformed update: its length does not fit its bits for each value")
    scales, codes = np.split(payload.view(np.int32), [groups_in(size)])
    if scales.view(np.uint32).max() > LARGEST_SCALE:
        raise ProtocolError("malformed update: a scale is negative or too large")
    return DenseVector(bits, scales, codes)
