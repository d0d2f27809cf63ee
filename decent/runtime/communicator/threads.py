"""Divide the compiled loops of the codes among threads."""

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

from decent.worker.slots import Array

ROW = 32
"""So many groups share their words (see `codes.dense`), and belong to one thread."""


class LoopThreads:
    """A `RunLoop` with `count` threads, of which the caller is one.

    A loop takes a tenth of a millisecond, so the futures of a ThreadPoolExecutor would cost too
    much.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self._tasks: SimpleQueue[Callable[[], Any] | None] = SimpleQueue()
        self._results: SimpleQueue[Any] = SimpleQueue()
        for _ in range(count - 1):
            threading.Thread(target=self._serve, daemon=True).start()

    def __call__[Sum: (float, Array)](
        self, loop: Callable[..., Sum], groups: int, *arguments: Any
    ) -> Sum:
        if self.count == 1:
            return loop(0, groups, *arguments)
        each = ROW * -(-groups // (ROW * self.count))
        starts = range(each, groups, each)
        for first in starts:
            self._tasks.put(partial(loop, first, min(groups, first + each), *arguments))
        try:
            total = loop(0, min(groups, each), *arguments)
        finally:
            results = [self._results.get() for _ in starts]
        for result in results:
            if isinstance(result, Exception):
                raise result
            total += result
        return total

    def close(self) -> None:
        """End the threads."""
        for _ in range(self.count - 1):
            self._tasks.put(None)

    def _serve(self) -> None:
        while task := self._tasks.get():
            try:
                self._results.put(task())
            except Exception as error:
                self._results.put(error)
