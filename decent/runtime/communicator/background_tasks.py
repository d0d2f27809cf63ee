"""What a communicator does next to the exchange protocol.

`DriftTask` brings parameters up to date that no exchange has touched for a while. `KeepAlive` sends
and answers heartbeats during long work, so that peers do not take this worker for dead.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from decent.worker import Packet, Worker
from decent.worker.wire import messages as m

MAX_PENDING = 0.1
"""the share of the momentum that may be missing in the parameters before they are updated"""
AFTER_OUTER_STEP = 0.1
"""local steps between the time of an outer step and the update that carries it out"""
INTERVAL_S = 0.05
"""the least time between two looks at the network during long work"""
MAX_DEFERRED = 256
"""packets that are kept during long work; peers send the others again"""


class DriftTask:
    """Applies pending momentum to parameter chunks that no exchange has touched for a while.

    `on_new_residual` is called when the correction of the gradients has other coefficients.
    """

    def __init__(self, worker: Worker, on_new_residual: Callable[[], None]) -> None:
        self._worker = worker
        self._on_new_residual = on_new_residual
        self._system: Any = None
        self._max_age = math.inf
        """local time after which a chunk has to be updated"""
        self.at = -math.inf
        """the local time of the next update"""
        worker.context.on_new_constants = self._publish_residual

    def poll(self) -> None:
        """Update the stale parameter chunks if it is time, and the residual if it has changed."""
        worker = self._worker
        slots = worker.slots
        now_s = worker.context.now_s
        time = worker.context.time
        if slots.system is not self._system:
            self._system = slots.system
            fastest = float(np.abs(slots.system.flow).sum(axis=1).max())
            self._max_age = max(1.0, MAX_PENDING / fastest) if fastest else math.inf
            self.at = self._next_update_time(time)
            worker.context.deferred.run("residual", self._publish_residual, now_s)
        elif time >= self.at:
            self.at = self._next_update_time(time)
            for chunk in slots.stale_chunks(time, self._max_age / 2):
                action = partial(self._drift_chunks, chunk)
                worker.context.deferred.run(("drift", chunk), action, now_s)
                worker.context.keep_alive()

    def _next_update_time(self, time: float) -> float:
        """Return the time of the next update: soon after the next outer step, if that is first."""
        every = self._worker.slots.system.every
        if every == math.inf:
            return time + self._max_age
        outer_step = every * (time // every + 1)
        return min(time + self._max_age, outer_step + AFTER_OUTER_STEP)

    def _drift_chunks(self, chunk: int) -> None:
        self._worker.slots.drift(chunk, self._worker.context.time)

    def _publish_residual(self) -> None:
        """Refresh all slots, so that no local step uses a new residual with old slots."""
        if self._worker.slots.system.relative.residual.any():
            self._worker.refresh(self._worker.context.now_s)
            self._on_new_residual()


class KeepAlive:
    """A callback that long computations call regularly, so that heartbeats are still handled.

    `now` returns the time, `receive` yields the packets that have arrived, and `send` sends what
    the worker has to say. Packets other than heartbeats are kept in `late` until the work is done.
    """

    def __init__(
        self,
        worker: Worker,
        now: Callable[[], float],
        receive: Callable[[], Iterator[Packet]],
        send: Callable[[], None],
    ) -> None:
        self._worker = worker
        self._now = now
        self._receive = receive
        self._send = send
        self._next_s = -math.inf
        self.late: deque[Packet] = deque()

    def __call__(self) -> None:
        now_s = self._now()
        if now_s < self._next_s:
            return
        self._worker.context.now_s = now_s
        for packet in self._receive():
            if isinstance(packet.message, m.Beat):
                self._worker.receive(packet, now_s)
            else:
                self._worker.membership.note_alive(packet.message)
                if len(self.late) < MAX_DEFERRED:
                    self.late.append(packet)
        self._worker.membership.send_heartbeats()
        self._send()
        self._next_s = self._now() + INTERVAL_S
