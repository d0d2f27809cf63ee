"""Runs asyncio code in a thread, next to code that blocks."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any


class LoopThread:
    """An event loop in a thread of its own."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.SelectorEventLoop()  # Windows' default cannot watch a socket
        self._thread = threading.Thread(target=self.loop.run_forever, name=name, daemon=True)
        self._thread.start()
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Begin `work` in the loop. May be called from any thread."""
        self.loop.call_soon_threadsafe(self.begin, work)

    def begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start `work` as a task. Call this only from the event loop's thread."""
        task = self.loop.create_task(work)
        self._tasks.add(task)  # the loop itself does not keep tasks
        task.add_done_callback(self._tasks.discard)
        return task

    def close(self) -> None:
        """Cancel all work, and end the thread. Further calls do nothing."""
        if self.loop.is_closed():
            return
        asyncio.run_coroutine_threadsafe(self._cancel(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    async def _cancel(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
