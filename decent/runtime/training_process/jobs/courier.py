"""Pass the results of jobs to the communicator, as soon as they have come from the device.

Training goes on meanwhile, so a thread waits for them. It never calls CUDA, which would break a
graph that the script records at that moment. On a CPU, results are there at once, and no thread
is started.
"""

import threading
import time
from collections import deque
from queue import SimpleQueue

from decent.runtime.shared import commands, ring
from decent.runtime.shared.communicator_process import CommunicatorProcess
from decent.runtime.shared.shared_state import SharedState
from decent.store.store import Results

POLL_S = 0.0005


class Courier:
    """Sends results in their order. Only the training thread may call its methods."""

    def __init__(self, shared: SharedState, communicator: CommunicatorProcess) -> None:
        self.sent = 0
        """Counts the messages that the communicator has been sent."""
        self.sent_s = 0.0
        """The time of the latest one."""
        self._shared = shared
        self._communicator = communicator
        self._given = 0
        self._kept = deque[Results]()  # freeing their pinned memory calls CUDA
        self._queue: SimpleQueue[tuple[Results, commands.JobsDone] | None] | None = None
        self._is_closed = False
        self._error: BaseException | None = None

    def check(self) -> None:
        """Raise the error that has ended the thread, if there is one."""
        if self._error is not None:
            raise self._error

    @property
    def is_idle(self) -> bool:
        return self.sent == self._given

    def send(self, results: Results, message: commands.JobsDone) -> None:
        self.check()
        while len(self._kept) > self._given - self.sent:
            self._kept.popleft()
        was_idle = self.is_idle
        self._given += 1
        if was_idle and results.has_arrived():
            self._pass_on(results, message, is_training=True)
            self._count()
            return
        if self._queue is None:
            self._queue = SimpleQueue()
            threading.Thread(target=self._serve, args=[self._queue], daemon=True).start()
        self._kept.append(results)
        self._queue.put((results, message))

    def close(self) -> None:
        self._is_closed = True
        if self._queue is not None:
            self._queue.put(None)

    def _count(self) -> None:
        self.sent_s = time.perf_counter()
        self.sent += 1

    def _serve(self, queue: SimpleQueue[tuple[Results, commands.JobsDone] | None]) -> None:
        while item := queue.get():
            while not (item[0].has_arrived() or self._is_closed):
                time.sleep(POLL_S)
            try:
                if not self._is_closed:
                    self._pass_on(*item, is_training=False)
            except BaseException as error:
                self._error = error
                return
            del item
            self._count()

    def _pass_on(self, results: Results, message: commands.JobsDone, is_training: bool) -> None:
        data = ring.pack(results.take())
        while not (self._shared.results.put(data) or self._is_closed):
            if is_training:
                self._communicator.check()
            time.sleep(POLL_S)
        self._communicator.send_unless_ended(message)
