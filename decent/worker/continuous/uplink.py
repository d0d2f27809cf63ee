"""Find the rate at which updates reach a peer without waiting in a queue.

The receiver measures by how much longer an update was in flight than the fastest recent message of
its sender. The clocks of the two need not agree for that, and a queue in the other direction does
not count. An update that was planned to fill the link for p seconds should be delayed by p, plus a
margin for jitter. The sender scales its rate by that over the real delay. So it yields to other
traffic, as LEDBAT does (RFC 6817), and a message arrives before the next one leaves.

The sparse code has a bound on its bits, but dense rounds follow each other as fast as the rate
allows. A rate that is too high then builds a long queue, which looks like jitter and widens the
margin. So for them, and for factors, the rate is *damped*: after a queue it rises slowly at first.
Their updates also differ much in size. The delay of a small one is mostly that of the one before
it, so the rate follows each delay only on the time scale of the longest updates.
"""

import math
from collections import deque
from dataclasses import dataclass, field

from decent.worker.wire import messages as m

MEMORY_S = 10.0
"""the fastest message is remembered for once to twice this time, because routes change"""
MARGIN_S = 0.025
MAX_MARGIN_S = 0.25
LAG_S = 0.05
"""time that a receipt takes in addition to the round trip"""
FIRST_RISE, RISE_GROWTH = 0.05, 1.1
"""the largest relative rise of a damped rate after a queue, and its factor for each receipt"""
DRAINING_UPDATES = 2
"""A damped rate removes a queue in the time of so many of the longest updates."""
KEPT_RECEIPTS = 32


@dataclass
class DelayMeter:
    """Measures the queueing delay of one peer's messages. `receipt` is for its latest update."""

    receipt: m.Receipt | None = None
    _least_s: float = math.inf
    _least_before_s: float = math.inf
    _since_s: float = -math.inf

    def on_message(self, sent_s: float, now_s: float) -> float:
        """Note a message that was sent at this time of its sender's clock; return its delay."""
        if now_s > self._since_s + MEMORY_S:
            self._least_before_s = self._least_s
            self._least_s = math.inf
            self._since_s = now_s
        self._least_s = min(self._least_s, now_s - sent_s)
        return now_s - sent_s - min(self._least_s, self._least_before_s)

    def on_update(self, timing: m.Timing, now_s: float) -> None:
        delay_s = self.on_message(timing.sent_s, now_s)
        self.receipt = m.Receipt(timing, min(delay_s, m.LONGEST_S))


@dataclass
class LinkRate:
    """The rate to one peer, in bytes per second; None until that has sent a receipt."""

    rate: float | None = None
    excess_s: float = 0.0  # by so much the update in the latest receipt was later than planned
    _sent_s: float = -math.inf  # of that update
    _jitter_s: float = 0.0
    _most_rise: float = math.inf
    _longest_s: float = 0.0  # that was planned for a recent update
    _has_queued: bool = False
    _carried: deque[float] = field(default_factory=lambda: deque(maxlen=KEPT_RECEIPTS))

    @property
    def capacity(self) -> float:
        """The most that the link is thought to carry; inf while the rate still rises freely.

        A late receiver also lowers the rate, but not what single updates have reached.
        """
        return max(self.rate or 0.0, *self._carried) if self._has_queued else math.inf

    def on_receipt(self, receipt: m.Receipt, round_trip_s: float, is_damped: bool = False) -> None:
        """Adjust the sending rate to the delay that the peer reports. Ignore old reports."""
        timing = receipt.timing
        if timing.sent_s <= self._sent_s:
            return
        self._sent_s = timing.sent_s
        excess_s = max(0.0, receipt.delay_s - timing.planned_s)
        margin_s = min(MAX_MARGIN_S, MARGIN_S + 2 * self._jitter_s)
        self._jitter_s += (abs(excess_s - self.excess_s) - self._jitter_s) / 16
        self._most_rise *= RISE_GROWTH
        if is_damped and min(excess_s, self.excess_s) > margin_s:  # one late update is no queue
            self._most_rise = FIRST_RISE
        self._has_queued |= min(excess_s, self.excess_s) > margin_s / 2
        self._carried.append(timing.rate * timing.planned_s / (receipt.delay_s + MARGIN_S))
        self.excess_s = excess_s
        # Small updates show the effect of a rate only after a while, which has to damp the change.
        lag_s = round_trip_s + LAG_S
        if is_damped:
            self._longest_s = max(timing.planned_s, self._longest_s / RISE_GROWTH)
            lag_s += DRAINING_UPDATES * self._longest_s
        rate = timing.rate * (timing.planned_s + margin_s + lag_s) / (receipt.delay_s + lag_s)
        rate = min(rate, timing.rate * (1 + self._most_rise))
        # One step's pieces have the same rate, and a small one shows less than those before it.
        if self.rate and not (self._has_queued or excess_s):
            rate = max(rate, self.rate)
        self.rate = rate
