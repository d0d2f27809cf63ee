"""Find out which parts a script can bear: from its failures, and from the memory of its device.

A script cannot repeat a step that has failed. So its worker starts again, with narrower limits.
"""

import math
import os
import sys
from collections.abc import Collection, Mapping
from typing import NoReturn

import torch
from torch import nn

from decent.errors import describe_exception
from decent.files.records import PartLimits, WorkerStatus
from decent.files.worker_log import say
from decent.runtime.shared.processes import FAILED
from decent.runtime.world import World
from decent.worker.parts.bounds import PartSizes

CEILING = 7 / 8
"""Parts stay below this share of a size for which memory was lacking."""
USABLE = 0.9
"""the share of a device's memory that a step may need"""
NO_SMALLER_PART = (
    "worker {worker} has lacked memory, and decent could not give it a smaller part. If its script "
    "has lowered the batch size, the workers did different jobs. Give all a smaller batch"
)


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


def after_smaller_batch(size: int, whole: int, tried: Mapping[int, int]) -> PartLimits:
    """Return the limits for a script that has settled on batches of `size`, in place of `whole`.

    `tried` is `TrainingStart.tried`. Its passes before the one with `whole` will fail again, as
    they have at the peers.
    """
    failed = min(each for each in tried if each > size)
    return {"most": size, "ceiling": max(size, int(CEILING * failed)), "first_pass": tried[whole]}


def after_error(error: BaseException, size: int, whole: int, borne: Collection[int]) -> PartLimits:
    """Return the limits after an `error` on `size` samples. Parts of the `borne` sizes had none."""
    multiple = math.gcd(whole, *borne)
    if multiple < whole and size % multiple:
        return {"multiple": multiple}
    because = f"the script fails on a smaller batch ({describe_exception(error)[:100]})"
    return {"whole_because": because}


def after_error_in_repeat(size: int, whole: int, present: PartLimits) -> PartLimits:
    """Return the limits after an error in a step that was cut short (see `repeats`)."""
    may_need_pairs = size == 1 and whole % 2 == 0 and whole > 2 and "multiple" not in present
    return {"multiple": 2} if may_need_pairs else {"repeats_fully": True}


def describe(limits: PartLimits, size: int) -> str:
    """Explain why a worker starts again with these `limits`, after a step on `size` samples."""
    if "whole_because" in limits:
        return f"{limits['whole_because']}, so it starts again with whole ones"
    if "needs_whole_card" in limits:
        return "the script needs its card's memory, so it starts again and exchanges in host memory"
    if "repeats_fully" in limits:
        return "the script fails while it catches up, so it starts again and computes each step"
    if "multiple" in limits:
        parts = f"multiples of {limits['multiple']}"
        return f"the script fails on {size} samples, so it starts again with {parts}"
    return f"{size} samples do not fit in memory, so it starts again with {limits['most']}"


def restart(world: World, limits: PartLimits, why: str) -> NoReturn:
    """End this process, and ask the launcher to start it again with these `limits`."""
    fail(world, why, {"limits": limits})


def fail(world: World, why: str, status: WorkerStatus | None = None) -> NoReturn:
    """End this process with an error, which its script cannot catch."""
    say(f"worker {world.me}: {why}")
    world.report({"error": ("", why), **(status or {})})
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(FAILED)


class Card:
    """The memory of the `device` on which `model` trains, if that device reports it."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._device = device
        self._api = torch.get_device_module(device)
        self._weights = sum(each.nbytes for each in model.parameters() if each.device == device)

    def _free_and_total(self) -> tuple[int, int]:
        try:
            free, total = self._api.mem_get_info(self._device)
        except AttributeError, RuntimeError:
            return 0, 0
        return free, total

    def room(self, size: int) -> int:
        """Estimate how many samples fit, after steps on up to `size`; 0 if that is unknown."""
        free, total = self._free_and_total()
        if not total:
            return 0
        usable = USABLE * min(total, free + self._api.memory_reserved(self._device))
        for_each = max(1, self._api.max_memory_allocated(self._device) - self._weights) / size
        return int((usable - self._api.memory_allocated(self._device)) / for_each)

    @property
    def has_spilled(self) -> bool:
        """True if the driver has put tensors into host memory, as it does on Windows."""
        free, total = self._free_and_total()
        capacity = total if free else USABLE * total
        return bool(total and self._api.memory_reserved(self._device) > capacity)

    def free_cache(self) -> None:
        """Give back the memory that torch keeps from earlier steps."""
        self._api.empty_cache()


def limit_of_spilling_card(
    room: int, present: int, grid: PartSizes, others: Collection[int]
) -> int:
    """Return the limit of a card that is slow beyond `room` samples, and has the `present` limit.

    `others` are the limits of the peers, with 0 for none. It rather spills than leave samples out.
    """
    if 0 in others:
        return room
    lacking = grid.items - sum(each - each % grid.unit for each in others)
    needed = max(lacking, grid.items / (1 + len(others)))
    return max(room, present, grid.unit * math.ceil(needed / grid.unit))
