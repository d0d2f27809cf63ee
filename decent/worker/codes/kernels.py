"""The loops of the dense code (see `codes.dense`), compiled by numba to vector instructions.

Import this module only when it is needed: that takes half a second, and some more the first time.

A loop works on the groups `first` to `end` of a vector, and releases the interpreter's lock, so
threads can share one vector. The loops check no bounds; their callers check all sizes.
"""

from collections.abc import Callable
from typing import Any, cast

import numba
import numpy as np
from numba import float32, float64, int32, int64

from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP


def read_only(kind: Any) -> Any:
    return numba.types.Array(kind, 1, "C", readonly=True)


def compiled[Loop: Callable[..., Any]](
    *signatures: tuple[Any, ...], may_reorder: bool = True, may_fuse: bool = False
) -> Callable[[Loop], Loop]:
    """Compile a loop at once, for these types of the arguments after the first two integers.

    Without any types, it is a part of other loops, and is compiled with them.
    """
    typed = [(int64, int64, *each) for each in signatures] or None
    # Sums may be reordered, but infinity and NaN have to show in them.
    fastmath = {"reassoc"} if may_reorder else set()
    if may_fuse:  # a product and a sum into one instruction
        fastmath.add("contract")
    options: dict[str, Any] = {"nogil": True, "fastmath": fastmath, "error_model": "numpy"}

    def compile_loop(loop: Loop) -> Loop:
        was_disabled = numba.config.DISABLE_JIT  # by a user who debugs functions of their own
        numba.config.DISABLE_JIT = False
        try:
            return cast(Loop, numba.njit(typed, cache=True, **options)(loop))
        except RuntimeError, OSError:  # the compiled code cannot be stored
            return cast(Loop, numba.njit(typed, **options)(loop))
        finally:
            numba.config.DISABLE_JIT = was_disabled

    return compile_loop


FLOATS = float32[::1]
SCALED = numba.types.Tuple((int64, read_only(int32), read_only(int32), float64))
Scaled = tuple[int, Array, Array, float]
"""the bits, scales and codes of a vector, and a factor for it"""


@compiled(
    *[
        (read_only(float32), read_only(kind), float32, FLOATS, float32[:, ::1], int32[::1])
        for kind in (int32, int64)
    ]
)
def subtract(
    first: int,
    end: int,
    own: Array,
    common: Array,
    unit: float,
    out: Array,
    sums: Array,
    signs: Array,
) -> float:
    """Set `out` to own − unit·common, and the zeroed `signs` to its one-bit codes. Return ‖out‖².

    For each group, `sums[0]` gets the sum of |out|, `sums[1]` that of (unit·common)², and
    `sums[2]` the number of values that are 0 in both.
    """
    squared = 0.0
    for group in range(first, end):
        section = own[group * GROUP : (group + 1) * GROUP]
        integers = common[group * GROUP :]
        differences = out[group * GROUP :]
        row = signs[group // 32 * GROUP :]
        is_negative = np.int32(1 << (group % 32))
        magnitudes = np.float32(0)
        squares = np.float32(0)
        common_squares = np.float32(0)
        zeros = np.float32(0)
        for k in range(len(section)):
            value = np.float32(integers[k]) * unit
            difference = section[k] - value
            magnitudes += abs(difference)
            squares += difference * difference
            common_squares += value * value
            zeros += np.float32(abs(section[k]) + abs(value) == 0)
            differences[k] = difference
            row[k] |= is_negative if difference < 0 else np.int32(0)
        sums[0, group] = magnitudes
        sums[1, group] = common_squares
        sums[2, group] = zeros
        squared += float(squares)
    return squared


@compiled((read_only(float32), int64, float64, int32[::1]))
def scale_signs(first: int, end: int, sums: Array, size: int, unit: float, scales: Array) -> float:
    """Fill the `scales` of one bit from the groups' `sums`. Return ‖values‖² − ‖error‖²."""
    removed = 0.0
    for group in range(first, end):
        count = min(GROUP, size - group * GROUP)
        scales[group] = min(sums[group] / (count * unit), 2**31 - 1)
        scale = scales[group] * unit
        removed += scale * (2 * sums[group] - count * scale)
    return removed


@compiled((read_only(float32), float64, int32[::1], int32[::1]))
def encode_two_bits(
    first: int, end: int, values: Array, unit: float, scales: Array, codes: Array
) -> float:
    """Fill `scales`, and the zeroed `codes`. Return ‖values‖² − ‖error‖²."""
    removed = 0.0
    for group in range(first, end):
        section = values[group * GROUP : (group + 1) * GROUP]
        row = codes[group // 16 * GROUP :]
        is_negative = np.int32(1 << (group % 16 * 2))
        is_zero = np.int32(2 * is_negative)
        total = np.float32(0)
        squares = np.float32(0)
        for k in range(len(section)):
            total += abs(section[k])
            squares += section[k] * section[k]
        scales[group] = min(squares / (total * unit), 2**31 - 1) if total else 0
        half = np.float32(scales[group] * unit / 2)
        beyond = np.float32(0)
        for k in range(len(section)):
            value = section[k]
            excess = abs(value) - half
            sign = is_negative if value < 0 else np.int32(0)
            row[k] |= sign if excess > 0 else is_zero
            beyond += excess if excess > 0 else np.float32(0)
        removed += 4 * float(half) * float(beyond)
    return removed


@compiled(
    *[(kind[::1], int64, read_only(kind), read_only(int32)) for kind in (float32, int32, int64)]
)
def add(first: int, end: int, target: Array, bits: int, scales: Array, codes: Array) -> float:
    """Add the vector with these `scales` and `codes` to `target`. Return 0."""
    kind = target.dtype.type  # numba would compute in 64 bits, with half as many values at once
    for group in range(first, end):
        section = target[group * GROUP : (group + 1) * GROUP]
        row = codes[group * bits // 32 * GROUP :]
        is_negative = np.int32(1 << (group * bits % 32))
        is_zero = np.int32(2 * is_negative)
        scale = scales[group]
        if bits == 1:
            for k in range(len(section)):
                section[k] += kind(-scale) if np.int32(row[k] & is_negative) else scale
        else:
            for k in range(len(section)):
                value = kind(-scale) if np.int32(row[k] & is_negative) else scale
                section[k] += kind(0) if np.int32(row[k] & is_zero) else value
    return 0.0


@compiled(
    *[(kind[::1], FLOATS, FLOATS, SCALED, SCALED) for kind in (int32, int64)], may_reorder=False
)
def receive(
    first: int, end: int, common: Array, own: Array, earlier: Array, update: Scaled, held: Scaled
) -> float:
    """Add `update` to `common`. Copy `own` to `earlier`, and add both scaled vectors. Return 0.

    `earlier` may be empty. The sums are rounded as in `add` and `repeat`.
    """
    bits, scales, codes, factor = update
    held_bits, held_scales, held_codes, held_factor = held
    unit = np.float32(factor)
    for group in range(first, end):
        section = own[group * GROUP : (group + 1) * GROUP]
        integers = common[group * GROUP :]
        copy = earlier[group * GROUP : (group + 1) * GROUP]
        for k in range(len(copy)):
            copy[k] = section[k]
        row = codes[group * bits // 32 * GROUP :]
        is_negative = np.int32(1 << (group * bits % 32))
        is_zero = np.int32(2 * is_negative * (bits - 1))
        scale = scales[group]
        held_row = held_codes[group * held_bits // 32 * GROUP :]
        is_held_negative = np.int32(1 << (group * held_bits % 32))
        is_held_zero = np.int32(2 * is_held_negative * (held_bits - 1))
        held_scale = np.float32(held_scales[group]) * np.float32(held_factor)
        if bits == held_bits == 1:
            step = np.float32(scale) * unit
            for k in range(len(section)):
                is_down = np.int32(row[k] & is_negative)
                value = -held_scale if np.int32(held_row[k] & is_negative) else held_scale
                integers[k] += np.int32(-scale) if is_down else scale
                section[k] = section[k] + (-step if is_down else step) + value
            continue
        for k in range(len(section)):
            integer = np.int32(-scale) if np.int32(row[k] & is_negative) else scale
            integer = np.int32(0) if np.int32(row[k] & is_zero) else integer
            value = -held_scale if np.int32(held_row[k] & is_held_negative) else held_scale
            value = np.float32(0) if np.int32(held_row[k] & is_held_zero) else value
            integers[k] += integer
            section[k] = section[k] + np.float32(integer) * unit + value
    return 0.0


@compiled((read_only(int64), int32[::1], SCALED))
def keep(chunk: int, stride: int, counts: Array, kept: Array, update: Scaled) -> None:
    """Store each chunk c of `update` as the last of `counts[c]` entries in that chunk of `kept`.

    Entries are `stride` words apart. Each has the bits, the scales as float32, and the codes.
    """
    bits, scales, codes, factor = update
    groups = chunk // GROUP
    width = chunk * bits // 32
    for number in range(len(counts)):
        if counts[number]:
            entry = kept[number * chunk + (counts[number] - 1) * stride :]
            entry[0] = bits
            for k in range(groups):
                scale = np.float32(scales[number * groups + k]) * np.float32(factor)
                entry[1 + k] = np.float32(scale).view(np.int32)
            source = codes[number * width :]
            target = entry[1 + groups :]
            for k in range(width):
                target[k] = source[k]


@compiled((read_only(int64), read_only(int32), int64, FLOATS, FLOATS), may_reorder=False)
def repeat(
    chunk: int, stride: int, counts: Array, kept: Array, start: int, model: Array, copy: Array
) -> None:
    """Add the entries of `keep` to `model`, and write the result to `copy` too, unless it is empty.

    Both have the values of the vector from `start` on.
    """
    groups = chunk // GROUP
    for position in range(start - start % GROUP, start + len(model), GROUP):
        number, group = divmod(position // GROUP, groups)
        skipped = max(0, start - position)
        section = model[position + skipped - start : position + GROUP - start]
        target = copy[position + skipped - start :]
        first = number * chunk
        if counts[number] == 2 and kept[first] == kept[first + stride] == 1 and len(copy):
            # the usual round with one peer: its update, and the own one that was given up
            signs = first + 1 + groups + group // 32 * GROUP + skipped
            row = kept[signs:]
            next_row = kept[signs + stride :]
            scale = np.int32(kept[first + 1 + group]).view(np.float32)
            next_scale = np.int32(kept[first + stride + 1 + group]).view(np.float32)
            is_negative = np.int32(1 << (group % 32))
            for k in range(len(section)):
                value = section[k] + (-scale if np.int32(row[k] & is_negative) else scale)
                value += -next_scale if np.int32(next_row[k] & is_negative) else next_scale
                section[k] = value
                target[k] = value
            continue
        for index in range(counts[number]):
            entry = first + index * stride
            bits = kept[entry]
            scale = np.int32(kept[entry + 1 + group]).view(np.float32)
            row = kept[entry + 1 + groups + group * bits // 32 * GROUP + skipped :]
            is_negative = np.int32(1 << (group * bits % 32))
            is_zero = np.int32(2 * is_negative * (bits - 1))
            for k in range(len(section)):
                value = -scale if np.int32(row[k] & is_negative) else scale
                value = section[k] + (np.float32(0) if np.int32(row[k] & is_zero) else value)
                section[k] = value
                if len(copy):
                    target[k] = value


@compiled((FLOATS, int64, read_only(int32), read_only(int32)))
def sample(start: int, stride: int, out: Array, bits: int, scales: Array, codes: Array) -> None:
    """Fill `out` with every `stride`-th value of a vector, from `start` on."""
    for k in range(len(out)):
        group, column = divmod(start + k * stride, GROUP)
        code = codes[group * bits // 32 * GROUP + column] >> (group * bits % 32)
        is_zero = (code >> 1) & (bits - 1)
        out[k] = scales[group] * (1 - 2 * (code & 1)) * (1 - is_zero)
