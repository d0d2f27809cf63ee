"""The dense code: one or two bits for every value of a vector, and a scale s for each group of 256.

    bits    a value v becomes           s              error for Gaussian values
    1       −s or s                     the mean |v|   36 % of the squared norm
    2       the nearest of −s, 0 and s  Σ v² / Σ |v|   19 %

It needs no search and no positions, so it costs a processor far less than the sparse code.

The payload consists of 32-bit integers: the scales, then rows of 256 words. Word k of a row has the
codes of value k in 32 or 16 consecutive groups, from the lowest bit on, so that vector instructions
handle neighbouring values alike. A code's first bit means "negative", and its second "zero".
"""

import copy
import gc
import math
from functools import cache, cached_property
from importlib import import_module
from types import ModuleType
from typing import NamedTuple

import numpy as np

from decent.errors import ConfigError, ProtocolError
from decent.worker.costs import RunLoop, run_here
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

LINE = 64
"""bytes in a line of the cache. A load that crosses two takes twice as long"""
LARGEST_SCALE = 2**30
MOST_ERROR = 0.8
"""If more than this share of the squared norm is left, a few values are far larger than the rest.
They need two bits, or else the sparse code."""
MOST_ZEROS = 0.1
"""One bit cannot express 0. So a vector with more zeros, as of a pruned model, gets two."""
SAMPLE = 512
"""the approximate number of values among which zeros are counted"""


def groups_in(size: int) -> int:
    return -(-size // GROUP)


def payload_bytes(size: int, bits: int) -> int:
    groups = groups_in(size)
    return 4 * (groups + GROUP * math.ceil(groups * bits / 32))


@cache
def loops(name: str = "kernels") -> ModuleType:
    """Return a module with compiled loops, which is slow to load."""
    was_collecting = gc.isenabled()
    gc.disable()  # searching a script's objects again and again would nearly double the time
    try:
        return import_module(f"decent.worker.codes.{name}")
    except ImportError as error:  # as after an upgrade of numpy alone
        raise ConfigError(
            f"decent needs numba for a model of this size, and cannot load it: {error}",
            remedy="run pip install --upgrade numba",
        ) from None
    finally:
        if was_collecting:
            gc.enable()


class DenseVector:
    """A `FullVector` of `size` integers. `words` has the scales and the codes."""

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

    def scaled(self, factor: float) -> DenseVector:
        """Return a copy with other scales, which has no payload."""
        if factor == 1:
            return self
        result = copy.copy(self)
        result.scales = np.minimum(np.rint(self.scales * factor), 2**31 - 1).astype(np.int32)
        result.largest = int(result.scales.max())
        return result

    def add_to(self, target: Array, factor: float = 1, run: RunLoop = run_here) -> None:
        _check_sizes(self.size, target.size)
        scales = np.multiply(self.scales, factor, dtype=target.dtype)
        run(loops().add, len(scales), target, self.bits, scales, self.codes)

    def values_in(self, start: int, stop: int, factor: float) -> Array:
        row = start // (32 * GROUP) * 32  # the first group of a row of words
        values = np.zeros(min(stop, self.size) - row * GROUP, np.float32)
        scales = np.multiply(self.scales[row : groups_in(stop)], factor, dtype=np.float32)
        codes = self.codes[row * self.bits // 32 * GROUP :]
        loops().add(0, len(scales), values, self.bits, scales, codes)
        return values[start - row * GROUP :]

    def sample(self, start: int, stride: int, factor: float) -> Array:
        values = np.empty(len(range(start, self.size, stride)), np.float32)
        loops().sample(start, stride, values, self.bits, self.scales, self.codes)
        values *= factor
        return values


def _check_sizes(*sizes: int) -> None:
    """Keep a compiled loop inside its arrays."""
    if len(set(sizes)) > 1:
        raise ValueError(f"vectors of the sizes {sizes} cannot be combined")


def receive(
    common: Array,
    own: Array,
    earlier: Array | None,
    update: tuple[DenseVector, float],
    held: tuple[DenseVector, float],
    run: RunLoop = run_here,
) -> None:
    """Apply a peer's `update` in one pass over memory.

    It is added to the integers `common`. The parameters `own` are copied to `earlier`, if any, and
    get both `update` and `held`, each a vector with its factor.
    """
    if earlier is None:
        earlier = own[:0]
    _check_sizes(common.size, own.size, earlier.size or own.size, update[0].size, held[0].size)
    scaled = [(each.bits, each.scales, each.codes, factor) for each, factor in (update, held)]
    run(loops().receive, groups_in(own.size), common, own, earlier, *scaled)


class Changes(NamedTuple):
    """The unsent `values` of a piece, with their norm and that of the common model there."""

    values: Array
    norm: float
    common_norm: float
    has_zeros: bool = False
    """whether a weight has stayed 0, as in a padding row. One bit would move it"""
    signs: tuple[DenseVector, Array] | None = None
    """if known: their one-bit code without its scales, and the sum of |values| in each group"""

    @classmethod
    def of(cls, values: Array, common_norm: float = 0.0, has_zeros: bool = False) -> Changes:
        with np.errstate(over="ignore", invalid="ignore"):
            return cls(values, math.sqrt(np.dot(values, values)), common_norm, has_zeros)

    @classmethod
    def between(cls, own: Array, common: Array, unit: float, run: RunLoop) -> Changes:
        """Return own − unit·common with its norms and signs, in one pass over memory."""
        _check_sizes(own.size, common.size)
        groups = groups_in(own.size)
        memory = np.empty(own.size + LINE // 4, np.float32)
        values = memory[-memory.ctypes.data % LINE // 4 :][: own.size]
        sums = np.empty((3, groups), np.float32)
        vector = _zeros(own.size, 1)
        squared = run(loops().subtract, groups, own, common, unit, values, sums, vector.codes)
        norms = math.sqrt(squared), math.sqrt(sums[1].sum())
        return cls(values, *norms, bool(sums[2].any()), (vector, sums[0]))

    def reach(self, bound: float) -> bool:
        """Return whether any value is as large as `bound`, or is not finite."""
        return not (self.norm < bound or max(self.values.max(), -self.values.min()) < bound)


def _zeros(size: int, bits: int) -> DenseVector:
    return DenseVector(size, bits, np.zeros(payload_bytes(size, bits) // 4, np.int32))


def encode(
    changes: Changes, bits: int, unit: float, run: RunLoop = run_here
) -> tuple[DenseVector, float]:
    """Encode finite float32 `changes` in multiples of `unit`.

    Return the vector, and by how much subtracting it lowers their squared norm.
    """
    values = changes.values
    groups = groups_in(values.size)
    if bits == 2:
        vector = _zeros(values.size, bits)
        arguments = values, unit, vector.scales, vector.codes
        return vector, run(loops().encode_two_bits, groups, *arguments)
    # With a unit of 0, any integers will do as the common model.
    signs = changes.signs or Changes.between(values, values.view(np.int32), 0.0, run).signs
    assert signs is not None
    vector, sums = signs
    return vector, loops().scale_signs(0, groups, sums, values.size, unit, vector.scales)


def encode_if_suited(
    changes: Changes, bits: int, unit: float, run: RunLoop = run_here
) -> tuple[DenseVector, float] | None:
    """Encode `changes` in at least so many `bits`.

    Return the vector and the norm of its error, or None if they need the sparse code.
    """
    norm = changes.norm
    if norm < unit:
        return None
    bits = 2 if changes.has_zeros else bits
    vector, removed = encode(changes, bits, unit, run)
    least = (1 - MOST_ERROR) * norm**2
    if bits == 1 and (removed <= least or _loses_zeros(changes.values, vector, unit)):
        vector, removed = encode(changes, 2, unit, run)
    if removed <= least or vector.largest > LARGEST_SCALE:
        return None
    return vector, math.sqrt(max(0.0, norm**2 - removed))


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
