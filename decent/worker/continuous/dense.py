"""The dense code: one or two bits for every value of a vector, and a scale s for each group of 256.

    bits    a value v becomes           s              error for Gaussian values
    1       −s or s                     the mean |v|   36 % of the squared norm
    2       the nearest of −s, 0 and s  Σ v² / Σ |v|   19 %

It needs no search and no positions, so it costs a processor far less than the sparse code.

The payload consists of 32-bit integers: the scales, then rows of 256 words. Word k of a row has the
codes of value k in 32 or 16 consecutive groups, from the lowest bit on, so that vector instructions
handle neighbouring values alike. A code's first bit means "negative", and its second "zero".
"""

from __future__ import annotations

import math
from functools import cache, cached_property
from types import ModuleType

import numpy as np

from decent.errors import ProtocolError
from decent.worker.costs import RunLoop, run_here
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

LARGEST_SCALE = 2**30
MOST_ERROR = 0.8
"""If more than this share of the squared norm is left, a few values are far larger than the rest.
The sparse code suits them better."""
MOST_ZEROS = 0.1
"""One bit cannot express 0. So a vector with more zeros, as of a pruned model, gets two."""
SAMPLE = 512
"""the approximate number of values among which zeros are counted"""


def groups_in(size: int) -> int:
    """Return the number of groups in a vector of length `size`."""
    return -(-size // GROUP)


def payload_bytes(size: int, bits: int) -> int:
    """Return the length of the payload for a vector of length `size`."""
    groups = groups_in(size)
    return 4 * (groups + GROUP * math.ceil(groups * bits / 32))


@cache
def loops() -> ModuleType:
    """Return the module with the compiled loops, which is slow to load."""
    from decent.worker import kernels

    return kernels


class DenseVector:
    """A vector of `size` integers in the dense code. `words` has the scales and the codes."""

    def __init__(self, size: int, bits: int, words: Array) -> None:
        self.size = size
        self.bits = bits
        self.payload = words.view(np.uint8)
        self.scales = words[: groups_in(size)]
        self.codes = words[groups_in(size) :]

    @cached_property
    def largest(self) -> int:
        """The largest scale. A negative one counts as larger than any other."""
        return int(self.scales.view(np.uint32).max())

    def add_to(
        self,
        target: Array,
        factor: float = 1,
        run: RunLoop = run_here,
        earlier: Array | None = None,
    ) -> None:
        """Add `factor` times this vector to `target`, whose values are first copied to `earlier`.

        Integers must have room for the sum.
        """
        if len(target) != self.size or (earlier is not None and len(earlier) != self.size):
            raise ValueError(f"an update of {self.size} values does not fit its target")
        scales = np.multiply(self.scales, factor, dtype=target.dtype)
        if earlier is None:
            run(loops().add, len(scales), target, self.bits, scales, self.codes)
        else:
            run(loops().copy_and_add, len(scales), target, self.bits, scales, self.codes, earlier)

    def part(self, start: int, stop: int, factor: float) -> Array:
        """Return the values from `start` to `stop`, times `factor`."""
        row = start // (32 * GROUP) * 32  # the first group of a row of words
        values = np.zeros(min(stop, self.size) - row * GROUP, np.float32)
        scales = np.multiply(self.scales[row : groups_in(stop)], factor, dtype=np.float32)
        codes = self.codes[row * self.bits // 32 * GROUP :]
        loops().add(0, len(scales), values, self.bits, scales, codes)
        return values[start - row * GROUP :]

    def sample(self, start: int, stride: int, factor: float) -> Array:
        """Return every `stride`-th value from `start` on, times `factor`."""
        values = np.empty(len(range(start, self.size, stride)), np.float32)
        loops().sample(start, stride, values, self.bits, self.scales, self.codes)
        values *= factor
        return values


def encode(
    values: Array, bits: int, unit: float, run: RunLoop = run_here
) -> tuple[DenseVector, float]:
    """Encode finite float32 `values` in multiples of `unit`.

    Return the vector, and by how much subtracting it lowers the squared norm of the values.
    """
    words = np.zeros(payload_bytes(values.size, bits) // 4, np.int32)
    vector = DenseVector(values.size, bits, words)
    loop = loops().encode_one_bit if bits == 1 else loops().encode_two_bits
    return vector, run(loop, groups_in(values.size), values, unit, vector.scales, vector.codes)


def encode_if_suited(
    values: Array, norm: float, bits: int, unit: float, run: RunLoop = run_here
) -> tuple[DenseVector, float] | None:
    """Encode `values`, which have this `norm`, in at least so many `bits`.

    Return the vector and the norm of its error, or None if the values need the sparse code.
    """
    vector, removed = encode(values, bits, unit, run)
    if bits == 1 and _loses_zeros(values, vector, unit):
        vector, removed = encode(values, 2, unit, run)
    left = max(0.0, norm**2 - removed)
    if left >= MOST_ERROR * norm**2 or vector.largest > LARGEST_SCALE:
        return None
    return vector, math.sqrt(left)


def _loses_zeros(values: Array, vector: DenseVector, unit: float) -> bool:
    stride = (values.size // SAMPLE) | 1  # odd, so that it does not stay in one column
    is_zero = np.abs(values[::stride]) < unit
    if not is_zero.any():
        return False
    return bool(np.mean(is_zero & (vector.sample(0, stride, 1.0) != 0)) > MOST_ZEROS)


def decode(bits: int, payload: Array, size: int) -> DenseVector:
    """Decode a dense vector of length `size`. Raises ProtocolError if it is malformed."""
    if bits not in (1, 2) or payload.nbytes != payload_bytes(size, bits):
        raise ProtocolError("malformed update: its length does not fit its bits for each value")
    vector = DenseVector(size, bits, payload.view(np.int32))
    if vector.largest > LARGEST_SCALE:
        raise ProtocolError("malformed update: a scale is negative or too large")
    return vector
