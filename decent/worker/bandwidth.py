"""The bandwidth limit of a worker: a token bucket, and the queue of what waits for it.

A payload may leave while the bucket is not in debt. It takes its size out of the bucket, even if
that is more than the bucket holds. So at most `rate`·t + `burst` + one payload leaves in t seconds.
While the bucket is in debt, finished payloads wait in the queue. An exchange that has more chunks
to send waits too, and computes them when its turn comes. The change that a reply describes is
applied to the state at once.
"""

import math
from collections.abc import Hashable

from decent.worker.wire import messages as m

BURST_S = 0.1
"""seconds of unused bandwidth that may be saved"""


class TokenBucket:
    """Limits payloads to `rate` bytes per second; inf is no limit."""

    def __init__(self, rate: float = math.inf) -> None:
        self.rate = rate
        self.burst = BURST_S * rate
        self.queue: dict[Hashable, m.Packet | int] = {}  # payloads, and peers to send more chunks
        self._level = self.burst
        self._filled_s = -math.inf

    @property
    def open(self) -> bool:
        """Whether a payload may leave now."""
        return self._level >= 0

    def refill(self, now_s: float) -> None:
        """Add the tokens earned since the last refill. Call this first in every event."""
        if self.rate < math.inf:
            gained = self.rate * max(0.0, now_s - self._filled_s)
            self._level = min(self.burst, self._level + gained)
            self._filled_s = max(self._filled_s, now_s)

    def spend(self, nbytes: int) -> None:
        """Take a payload's bytes out of the bucket."""
        self._level -= nbytes

    def wait(self, item: m.Packet | int) -> None:
        """Add a packet or a peer to the queue, unless it is there already."""
        key = item if isinstance(item, int) else item.key
        self.queue.setdefault(key, item)

    def next_s(self) -> float:
        """Return the time when the first item of the queue may go, or inf if there is none."""
        return max(self._filled_s, self.open_s) if self.queue else math.inf

    @property
    def open_s(self) -> float:
        """The time from which on a payload may leave."""
        return -math.inf if self.open else self._filled_s - self._level / self.rate

    @property
    def waiting_packets(self) -> int:
        """The number of payloads in the queue."""
        return sum(isinstance(item, m.Packet) for item in self.queue.values())
