"""The loops of the dense code (see `continuous.dense`), compiled by numba to vector instructions.

Import this module only when it is needed: that takes half a second, and some more the first time.

A loop works on the groups `first` to `end` of a vector, and releases the interpreter's lock, so
threads can share one vector. The loops check no bounds; their callers check all sizes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numba import float32, float64, int32, int64

from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP

Loop = TypeVar("Loop", bound=Callable[..., Any])


def _read(kind: Any) -> Any:
    """Return numba's type of a contiguous vector that is only read."""
    return numba.types.Array(kind, 1, "C", readonly=True)


def _compiled(*signatures: tuple[Any, ...]) -> Callable[[Loop], Loop]:
    """Compile a loop at once, for these types of the arguments after the first two integers."""
    typed = [(int64, int64, *each) for each in signatures]
    # Sums may be reordered, but infinity and NaN have to show in them.
    options: dict[str, Any] = {"nogil": True, "fastmath": {"reassoc"}, "error_model": "numpy"}

    def compile_loop(loop: Loop) -> Loop:
        try:
            return cast(Loop, numba.njit(typed, cache=True, **options)(loop))
        except (RuntimeError, OSError):  # the compiled code cannot be stored
            return cast(Loop, numba.njit(typed, **options)(loop))

    return compile_loop


@_compiled(
    *[(_read(float32), _read(kind), float32, float32[::1], float32[::1]) for kind in (int32, int64)]
)
def subtract(
    first: int, end: int, own: Array, common: Array, unit: float, out: Array, squares: Array
) -> float:
    """Set `out` to own − unit·common, and `squares[first]` to ‖unit·common‖². Return ‖out‖²."""
    own = own[first * GROUP : end * GROUP]
    common = common[first * GROUP : end * GROUP]
    out = out[first * GROUP : end * GROUP]
    of_common = np.float32(0)
    of_difference = np.float32(0)
    for k in range(len(own)):
        value = np.float32(common[k]) * unit
        difference = own[k] - value
        of_common += value * value
        of_difference += difference * difference
        out[k] = difference
    squares[first] = of_common
    return float(of_difference)


@_compiled((_read(float32), float64, int32[::1], int32[::1]))
def encode_one_bit(
    first: int, end: int, values: Array, unit: float, scales: Array, codes: Array
) -> float:
    """Fill `scales`, and the zeroed `codes`. Return ‖values‖² − ‖error‖²."""
    removed = 0.0
    for group in range(first, end):
        part = values[group * GROUP : (group + 1) * GROUP]
        row = codes[group // 32 * GROUP :]
        is_negative = np.int32(1 << (group % 32))
        total = np.float32(0)
        for k in range(len(part)):
            value = part[k]
            total += abs(value)
            row[k] |= is_negative if value < 0 else np.int32(0)
        scales[group] = min(total / (len(part) * unit), 2**31 - 1)
        scale = scales[group] * unit
        removed += scale * (2 * total - len(part) * scale)
    return removed


@_compiled((_read(float32), float64, int32[::1], int32[::1]))
def encode_two_bits(
    first: int, end: int, values: Array, unit: float, scales: Array, codes: Array
) -> float:
    """Fill `scales`, and the zeroed `codes`. Return ‖values‖² − ‖error‖²."""
    removed = 0.0
    for group in range(first, end):
        part = values[group * GROUP : (group + 1) * GROUP]
        row = codes[group // 16 * GROUP :]
        is_negative = np.int32(1 << (group % 16 * 2))
        is_zero = np.int32(2 * is_negative)
        total = np.float32(0)
        squares = np.float32(0)
        for k in range(len(part)):
            total += abs(part[k])
            squares += part[k] * part[k]
        scales[group] = min(squares / (total * unit), 2**31 - 1) if total else 0
        half = np.float32(scales[group] * unit / 2)
        beyond = np.float32(0)
        for k in range(len(part)):
            value = part[k]
            excess = abs(value) - half
            sign = is_negative if value < 0 else np.int32(0)
            row[k] |= sign if excess > 0 else is_zero
            beyond += excess if excess > 0 else np.float32(0)
        removed += 4 * float(half) * float(beyond)
    return removed


@_compiled(*[(kind[::1], int64, _read(kind), _read(int32)) for kind in (float32, int32, int64)])
def add(first: int, end: int, target: Array, bits: int, scales: Array, codes: Array) -> float:
    """Add the vector with these `scales` and `codes` to `target`. Return 0."""
    kind = target.dtype.type  # numba would compute in 64 bits, with half as many values at once
    for group in range(first, end):
        part = target[group * GROUP : (group + 1) * GROUP]
        row = codes[group * bits // 32 * GROUP :]
        is_negative = np.int32(1 << (group * bits % 32))
        is_zero = np.int32(2 * is_negative)
        scale = scales[group]
        if bits == 1:
            for k in range(len(part)):
                part[k] += kind(-scale) if np.int32(row[k] & is_negative) else scale
        else:
            for k in range(len(part)):
                value = kind(-scale) if np.int32(row[k] & is_negative) else scale
                part[k] += kind(0) if np.int32(row[k] & is_zero) else value
    return 0.0


@_compiled((float32[::1], int64, _read(float32), _read(int32), float32[::1]))
def copy_and_add(
    first: int, end: int, target: Array, bits: int, scales: Array, codes: Array, earlier: Array
) -> float:
    """Copy `target` to `earlier`, and do as `add`, in the same pass."""
    for group in range(first, end):
        part = target[group * GROUP : (group + 1) * GROUP]
        copy = earlier[group * GROUP :]
        row = codes[group * bits // 32 * GROUP :]
        is_negative = np.int32(1 << (group * bits % 32))
        is_zero = np.int32(2 * is_negative * (bits - 1))
        scale = scales[group]
        for k in range(len(part)):
            before = part[k]
            value = -scale if np.int32(row[k] & is_negative) else scale
            part[k] = before if np.int32(row[k] & is_zero) else before + value
            copy[k] = before
    return 0.0


@_compiled((float32[::1], int64, _read(int32), _read(int32)))
def sample(start: int, stride: int, out: Array, bits: int, scales: Array, codes: Array) -> None:
    """Fill `out` with every `stride`-th value of a vector, from `start` on."""
    for k in range(len(out)):
        group, column = divmod(start + k * stride, GROUP)
        code = codes[group * bits // 32 * GROUP + column] >> (group * bits % 32)
        is_zero = (code >> 1) & (bits - 1)
        out[k] = scales[group] * (1 - 2 * (code & 1)) * (1 - is_zero)
