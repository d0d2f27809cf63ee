"""Record the numbers that a script reads from tensors, and give them to it again.

A script's best loss, patience and history are computed from these numbers. So if it reads the same
ones while it fast-forwards, its variables come out as they were.

Each step has a *row* with the values that were read after it, by *place*. A place is a line of the
script, so reads that only some workers make, as for printing, do not shift the others.
"""

import linecache
import os
import sys
import threading
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Any

import numpy as np
import torch
from msgspec import DecodeError, Raw, msgpack
from torch import Tensor

from decent.runtime.shared.patching import replace_attribute
from decent.runtime.shared.project import DECENT
from decent.user_scripts.sums.variables import is_own_file

READERS = "item", "tolist", "numpy", "__float__", "__int__", "__bool__"
"""the methods by which a tensor's values reach Python"""
MAX_READ_BYTES = 1 << 20
"""A larger tensor is not recorded."""
MAX_PLACE_BYTES = 1 << 25
"""A place is not recorded any more once it has used this room."""
OVERHEAD = 64
"""Each value counts so many bytes in addition."""
SUMS = 1
"""the place of the script's sums over a pass"""
TORCH = os.path.dirname(torch.__file__)
COMPUTING = tuple(os.path.join(TORCH, *e) for e in [("utils", "data"), ("nn",), ("optim",)])
"""Loaders, models and optimizers read what belongs to their present batch."""
PRINTING = os.path.join(TORCH, "_tensor")


class Past:
    """The `rows` of one training. `on_miss` is called if a read cannot be given its true value."""

    def __init__(self, on_miss: Callable[[], None] = lambda: None) -> None:
        self.rows: dict[int, bytes] = {}
        self.known = 0
        """The rows before this step have come from a checkpoint or a peer."""
        self.is_replaying = False
        self.is_on_batch = False
        """whether the script has fetched a batch, and has neither stepped nor tested since"""
        self.is_paused = False
        """whether decent's own code runs"""
        self.replays_only_floats = False
        """True if the script has failed in a replay: a count may not fit its present tensors."""
        self.has_missed = False
        self.numbers: set[float] | None = None
        """collects the numbers that anyone reads, unless it is None"""
        self._on_miss = on_miss
        self._thread: int | None = None  # None while nothing is recorded
        self._step = 0
        self._row = defaultdict[int, list[Any]](list)  # in a replay, the next values are last
        self._used_bytes = Counter[int]()

    @property
    def has_present_row(self) -> bool:
        """True if the present step is replayed from a record."""
        return self.is_replaying and (self._step < self.known or self._step in self.rows)

    def add(self, rows: dict[int, bytes], known: int) -> None:
        """Take the `rows` of a checkpoint or a peer, which are complete before the step `known`."""
        self.rows = rows | self.rows
        self.known = max(self.known, known)

    def forget(self) -> None:
        """Drop the rows, because another training begins."""
        self.rows = {}
        self.known = 0
        self._used_bytes.clear()

    def begin_step(self, step: int, is_replaying: bool) -> None:
        """Record or replay the reads of this thread that follow `step`."""
        self._thread = threading.get_ident()
        self._step = step
        self.is_replaying = is_replaying
        if is_replaying and step in self.rows:
            with suppress(DecodeError):
                row = msgpack.decode(self.rows[step], type=dict[int, list[Any]])
                self._row.update({place: values[::-1] for place, values in row.items()})

    def end_step(self, is_last: bool = False) -> None:
        """Complete the present row. If it `is_last`, even an empty one shows that it has ended."""
        if not self.is_replaying and (self._row or (is_last and self._thread is not None)):
            self.rows[self._step] = msgpack.encode(self._row)
        self._row.clear()
        self._thread = None
        self.is_replaying = False
        self.is_on_batch = False

    def on_test(self) -> None:
        """Note that the script has ended a pass, or evaluates its model."""
        self.is_on_batch = False

    def exchange(self, place: int, value: Any) -> Any:
        """Record a plain `value`, or in a replay return the next recorded one; else None."""
        if self.is_replaying:
            return self._row[place].pop() if self._row[place] else None
        if self._thread is not None and self._used_bytes[place] < MAX_PLACE_BYTES:
            with suppress(OverflowError):  # an integer of more than 64 bits
                content = msgpack.encode(value)
                self._used_bytes[place] += len(content) + OVERHEAD
                self._row[place].append(Raw(content))
        return None

    def on_read(self, tensor: Tensor, value: Any, caller: FrameType | None) -> Any:
        """Return what `caller` gets in place of the `value` that it has read from `tensor`."""
        if self.numbers is not None and type(value) in (int, float):
            self.numbers.add(value)
        is_of_script = self._thread == threading.get_ident() and not self.is_paused
        place = _place_of(caller) if is_of_script else None
        if place is None or (self.is_on_batch and type(value) is not float):
            return value  # a count or a mask only fits its own batch
        is_array = isinstance(value, np.ndarray)
        is_plain = tensor.numel() * tensor.itemsize <= MAX_READ_BYTES and not tensor.is_complex()
        own = value.tobytes() if is_array and is_plain else value
        true = self.exchange(place, own if is_plain else None)
        if not self.is_replaying:
            return value
        fits = type(true) is type(own) and (type(own) not in (list, bytes) or len(true) == len(own))
        if fits and (type(own) is float or not self.replays_only_floats):
            if is_array:
                return np.frombuffer(bytearray(true), value.dtype).reshape(value.shape)
            return true
        if not (self.is_on_batch or self.has_missed):
            self.has_missed = True
            self._on_miss()
        return value


def _place_of(frame: FrameType | None) -> int | None:
    """Return the place of a read in `frame`; None if torch or decent reads for its own work.

    A read in a library is named by that line, and by the script's line that has called it.
    """
    while frame is not None and frame.f_code.co_filename.startswith(PRINTING):
        frame = frame.f_back
    if frame is None or frame.f_code.co_filename.startswith((TORCH + os.sep, DECENT)):
        return None
    place = _name_line(frame.f_code.co_filename, frame.f_lineno)
    caller = None
    while frame is not None:
        file = frame.f_code.co_filename
        if _is_computing(file):
            return None
        if caller is None and is_own_file(file):
            caller = _name_line(file, frame.f_lineno)
        frame = frame.f_back
    return SUMS + 1 + place + (caller or 0)


@cache
def _is_computing(file: str) -> bool:
    return file.startswith(COMPUTING)


@cache
def _name_line(file: str, line: int | None) -> int:
    """Name a line by its text, which stays if the user adds other lines before a resume."""
    return zlib.crc32(linecache.getline(file, line or 0).strip().encode()) >> 2


def observe_reads(on_read: Callable[[Tensor, Any, FrameType | None], Any]) -> None:
    """Let `on_read` see and replace each value that is read from a tensor."""

    def observed(original: Callable[..., Any]) -> Any:
        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def read(tensor: Tensor, *arguments: Any, **options: Any) -> Any:
            # The frame between this one and the caller is that of `disable`.
            return on_read(tensor, original(tensor, *arguments, **options), sys._getframe(2))

        read.__name__ = original.__name__
        return read

    for name in READERS:
        replace_attribute(Tensor, name, observed)
