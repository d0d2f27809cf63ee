"""Conversion between single precision and 16 bits.

torch is about ten times as fast as numpy here. A communicator that is a copy of its training
process has torch loaded already, and one that has not need not load it for this.
"""

import sys
from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]
BF16_NAN = 0x7FC0


def to_float16(values: Array) -> Array:
    """Return the nearest numbers in half precision."""
    return _convert(values, "float16")


def from_float16(values: Array) -> Array:
    """Return numbers in half precision as float32."""
    return _convert(values, "float32")


def to_bfloat16(values: Array) -> Array:
    """Return the nearest numbers in bfloat16, as uint16."""
    single = np.ascontiguousarray(values, np.float32)
    tensor = as_tensor(single)
    if tensor is not None:
        found: Array = tensor.bfloat16().view(sys.modules["torch"].int16).numpy().view(np.uint16)
        return found
    bits = single.view(np.uint32)
    rounded = bits >> 16
    rounded &= 1
    rounded += 0x7FFF
    rounded += bits
    halves: Array = rounded.view(np.uint16)[1::2].copy()
    if not np.isfinite(np.dot(single, single)):  # rounding may turn a NaN into a number
        halves[np.isnan(single)] = BF16_NAN
    return halves


def from_bfloat16(values: Array) -> Array:
    """Return numbers in bfloat16, given as uint16, as float32."""
    bits = values.astype(np.uint32)
    bits <<= 16
    return bits.view(np.float32)


def _convert(values: Array, dtype: str) -> Array:
    tensor = as_tensor(values)
    if tensor is None:
        return values.astype(dtype)
    found: Array = tensor.to(getattr(sys.modules["torch"], dtype)).numpy()
    return found


def as_tensor(values: Array) -> Any:
    """Return the values as a tensor, or None if torch is not loaded."""
    from_numpy = getattr(sys.modules.get("torch"), "from_numpy", None)
    if from_numpy is None:
        return None
    return from_numpy(values if values.flags.writeable else values.copy())
