"""Find out which parts a script can bear: from its failures, and from the memory of its device.

A script cannot repeat a step that has failed. So its worker starts again, with narrower limits.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import nn

from decent.errors import describe_exception
from decent.files.records import PartLimits

CEILING = 7 / 8
"""Parts stay below this share of a size for which memory was lacking."""
USABLE = 0.9
"""the share of a device's memory that a step may need"""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` says that memory is lacking. Only CUDA has a class for that."""
    words = "out of memory", "can't allocate memory", "_ALLOC_FAILED"
    is_named = isinstance(error, RuntimeError) and any(each in str(error) for each in words)
    return is_named or isinstance(error, torch.OutOfMemoryError | MemoryError)


def after_lack_of_memory(size: int, first_pass: int) -> PartLimits | None:
    """Return the limits after `size` samples did not fit; None if there is no smaller part."""
    if size < 2:
        return None
    return {"most": size // 4 * 2 or 1, "ceiling": int(CEILING * size), "first_pass": first_pass}


def after_error(error: BaseException, size: int, whole: int, borne: Collection[int]) -> PartLimits:
    """Return the limits after an `error` on `size` samples. Parts of the `borne` sizes had none."""
    multiple = math.gcd(whole, *borne)
    if multiple < whole and size % multiple:
        return {"multiple": multiple}
    because = f"the script fails on a smaller batch ({describe_exception(error)[:100]})"
    return {"whole_because": because}


def describe(limits: PartLimits, size: int) -> str:
    """Explain why a worker starts again with these `limits`, after a step on `size` samples."""
    if "whole_because" in limits:
        return f"{limits['whole_because']}, so it starts again with whole ones"
    if "multiple" in limits:
        parts = f"multiples of {limits['multiple']}"
        return f"the script fails on {size} samples, so it starts again with {parts}"
    return f"{size} samples do not fit in memory, so it starts again with {limits['most']}"


def largest_part(model: nn.Module, size: int) -> int:
    """Estimate how many samples fit on the model's device, after steps on up to `size`.

    Returns `size` if the device does not report its memory.
    """
    device = next(each.device for each in model.parameters() if each.requires_grad)
    card = torch.get_device_module(device)
    if not hasattr(card, "mem_get_info"):
        return size
    weights = sum(each.nbytes for each in model.parameters() if each.device == device)
    usable = USABLE * (card.mem_get_info(device)[0] + card.memory_reserved(device))
    for_each = max(1, card.max_memory_allocated(device) - weights) / size
    return max(size, int((usable - card.memory_allocated(device)) / for_each))
