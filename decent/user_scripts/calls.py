"""Tell the calls of a script from those of decent, and of other threads and processes."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from decent.user_scripts.fast_forward.past import Past


class Stepping(Enum):
    """Whether an optimizer of the training is in its `step`, and whether that has any effect."""

    NO = auto()
    TRAINING = auto()
    SKIPPING = auto()


class Calls:
    """Where the script trains, and what it is in. Its `past` pauses while decent's code runs."""

    def __init__(self, past: Past) -> None:
        self.pid = os.getpid()
        self.thread: threading.Thread | None = None
        """that trains; None before the first step"""
        self.depth = 0
        """of calls into decent"""
        self.stepping = Stepping.NO
        self._past = past

    @property
    def is_own_process(self) -> bool:
        return os.getpid() == self.pid

    @property
    def is_own_thread(self) -> bool:
        return self.is_own_process and threading.current_thread() is self.thread

    @property
    def is_nested(self) -> bool:
        """True within a call into decent, or a step."""
        return bool(self.depth) or self.stepping is not Stepping.NO

    @contextmanager
    def in_decent_code(self) -> Iterator[None]:
        self.depth += 1
        self._past.is_paused = True
        try:
            yield
        finally:
            self.depth -= 1
            self._past.is_paused = bool(self.depth)
