"""The lock on the shared state: training and its communicator take it in turns.

It consists of two record locks on bytes of the shared memory. The kernel releases them when the
process that holds them ends, however it ends.

    TURNSTILE   training holds it while it waits for the state and while it uses the state;
                the communicator passes through it before each chunk
    STATE       held by the process that uses the state

So training has priority: it waits for at most one chunk of the communicator's.
"""

import statistics
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from decent.runtime.shared.shared_state import SharedState
from decent.system.locks import lock_byte, try_lock_byte, unlock_bytes
from decent.worker.deferred import ParametersLocked

TURNSTILE, STATE = 0, 1
"""the bytes of the shared memory that are locked"""
PATIENCE_S = 0.005
"""how long the communicator waits for the state before it does something else"""
RETRY_S = 0.0002
MAX_WAITS = 100_000
"""waits that are remembered for the median: memory stays bounded in runs of millions of steps"""


class LockWaits:
    """How long training has waited for the lock: the latest times, the longest one and the sum."""

    def __init__(self) -> None:
        self.latest_s = deque[float](maxlen=MAX_WAITS)
        self.longest_s = 0.0
        self.total_s = 0.0

    def add(self, waited_s: float) -> None:
        self.latest_s.append(waited_s)
        self.longest_s = max(self.longest_s, waited_s)
        self.total_s += waited_s

    def summary_ms(self) -> dict[str, float]:
        """Return the median, the longest wait and the sum; empty if the lock was never taken."""
        if not self.latest_s:
            return {}
        return {
            "median": 1e3 * statistics.median(self.latest_s),
            "max": 1e3 * self.longest_s,
            "total": 1e3 * self.total_s,
        }


class TrainingLock:
    """The training process's side of the lock on the shared memory; any thread may take it.

    `inside` is entered each time after the lock was taken, and left before it is released.

    If an interrupt breaks off a `with` block before it is entered, the lock stays with that thread,
    which can take it again.
    """

    def __init__(self, fd: int, inside: AbstractContextManager[object] | None = None) -> None:
        self._fd = fd
        self._inside = nullcontext() if inside is None else inside
        self._between_threads = threading.Lock()
        self._owner: int | None = None
        self._creator = threading.get_ident()
        self.waits = LockWaits()
        """of the thread that has created this lock"""
        self.held = False

    def __enter__(self) -> None:
        self._acquire()
        self._inside.__enter__()

    def __exit__(self, *_: object) -> None:
        self._inside.__exit__(None, None, None)
        self._release()

    @contextmanager
    def holding_lock_only(self) -> Iterator[None]:
        """Hold the lock without entering its additional context manager, `inside`."""
        self._acquire()
        try:
            yield
        finally:
            self._release()

    def _acquire(self) -> None:
        start_s = time.perf_counter()
        thread = threading.get_ident()
        if self._owner != thread:
            self._between_threads.acquire()
            self._owner = thread
        lock_byte(self._fd, TURNSTILE)
        lock_byte(self._fd, STATE)
        self.held = True
        if thread == self._creator:
            self.waits.add(time.perf_counter() - start_s)

    def _release(self) -> None:
        self.held = False
        unlock_bytes(self._fd, TURNSTILE, 2)
        self._owner = None
        self._between_threads.release()


class TurnCounter:
    """Counts how often training has held the lock, for a recorded run.

    The communicator records this number, so a replay knows the order in which the two used the
    state. Used as `inside` of a `TrainingLock`.
    """

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared

    def __enter__(self) -> None:
        self._shared.turns += 1

    def __exit__(self, *_: object) -> None: ...


class ChunkLock:
    """The communicator's side of the lock on the shared memory, held for one parameter chunk.

    Entering raises ParametersLocked if training holds the state beyond PATIENCE_S, because the
    communicator has other work to do meanwhile. The lock may be entered again while it is held. A
    process must create only one: a second one would wait for the turnstile while the first holds
    the state.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._depth = 0

    def __enter__(self) -> None:
        if self._depth == 0:
            end_s = time.perf_counter() + PATIENCE_S
            while not self._try_acquire():
                if time.perf_counter() > end_s:
                    raise ParametersLocked
                time.sleep(RETRY_S)
        self._depth += 1

    def _try_acquire(self) -> bool:
        """Try to acquire the lock, unless training waits for it. Return whether that succeeded."""
        if not try_lock_byte(self._fd, TURNSTILE):
            return False
        unlock_bytes(self._fd, TURNSTILE)
        return try_lock_byte(self._fd, STATE)

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            unlock_bytes(self._fd, STATE)
