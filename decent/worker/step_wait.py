"""Decides whether a worker waits for its peers' current step before it begins its next one.

Without a wait, an exchange takes effect one step late, which costs the model about as much as
`paying_share` of its steps. So waits may take that share of the time, and no more.

A worker *offers* to wait for each peer whose link is fast enough, by telling it of every step. It
*awaits* those that offer it too, and are at about the same step. Waits are paid from a credit, to
which each step adds the share. If that runs out, the peers that came last get no offer for a while.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from statistics import median_low
from typing import Protocol

import numpy as np

from decent.worker.context import Context
from decent.worker.parts.positions import expected_step_s
from decent.worker.peers.peer import Peers
from decent.worker.progress import ProgressTracker
from decent.worker.wire import messages as m

PAYING_SHARES = {4: 0.03, 16: 0.2}
"""by the number of workers (see experiments/methods)"""
LONGEST = 2
"""One wait may take so many times the share, so that workers can get into step."""
CHEAP = 0.05
"""of a step, for an exchange in one bit"""
NEAR = 3
"""steps by which an awaited peer may differ"""
SLOWER = 0.25
"""A peer whose steps are longer by more than this share is not awaited."""
RETRY = 32
"""Peers that were given up get a new offer at the steps RETRY·k², the same at all workers."""
MESSAGE_S = 3e-4
"""the processor's time for the messages of one piece of the model, whatever their size"""


def paying_share(workers: int) -> float:
    """Return the share of a step up to which a wait pays."""
    return float(np.interp(workers, [*PAYING_SHARES], [*PAYING_SHARES.values()]))


class PromptExchanges(Protocol):
    """The interface of an averaging method whose exchanges a step can wait for."""

    def exchange_times_s(self) -> dict[int, float]:
        """Return, by peer, how long the exchanges of a step would take if training paused."""

    def send_step(self) -> None:
        """Begin the exchanges of the latest step. Call `StepWait.tell` when peers may go on."""

    def has_mixed(self, peer: int) -> bool:
        """Return whether the exchange is complete, with a `peer` that has told of this step."""


class StepWait:
    """The waits of one worker. After a step, training pauses while the wait `is_open`."""

    def __init__(self, context: Context, peers: Peers, progress: ProgressTracker) -> None:
        self.exchanges: PromptExchanges | None = None
        """None if the method never waits"""
        self.awaited: set[int] = set()
        self.limit_s = 0.0
        """of the open wait, or else of the next"""
        self.mixed_step = 0
        """the latest local step whose exchanges were complete in time"""
        self.has_spare_time = False
        """whether exchanges are so short that a second bit is worth its time"""
        self._context = context
        self._peers = peers
        self._progress = progress
        self._offered: set[int] = set()
        self._given_up: dict[int, int] = {}  # by peer, the number of the attempt
        self._told: dict[int, int] = {}  # each peer's latest step
        self._lacking: set[int] = set()  # in the open wait
        self._byte_s = defaultdict[int, deque[float]](lambda: deque(maxlen=32))
        self._steps_s = deque[float](maxlen=5)  # without their waits
        self._since_s: float | None = None  # when the present step or wait began
        self._credit = 1.0  # in steps
        self._idle = 0.0  # the share of a step that is lost to a slower peer anyway

    @property
    def share(self) -> float:
        """The share of the time that waits may take."""
        chosen = self._context.limits.wait
        if self.exchanges is None or chosen == 0:
            return 0.0
        if chosen is not None:
            return chosen
        part = self._progress.training.part
        if part is None or part.is_whole or not 0 < part.share < 1:
            return 0.0
        members = self._peers.members
        return paying_share(members.count if members else 1 + len(self._peers))

    @property
    def is_open(self) -> bool:
        return bool(self._lacking)

    # links and peers

    def on_transfer(self, peer: int, nbytes: float, took_s: float) -> None:
        """Note how much longer than a small message so many bytes took on a link."""
        self._byte_s[peer].append(max(0.0, took_s) / max(1.0, nbytes))

    def transfer_s(self, peer: int, nbytes: float) -> float:
        """Return the time of so many bytes on a link without a queue; inf if it is not known."""
        return nbytes * min(self._byte_s[peer], default=math.inf)

    def tell(self) -> None:
        """Tell the peers that have an offer of this worker's latest step."""
        for peer in self._connected(self._offered):
            self._context.send(peer, m.Stepped, step=self._progress.step)

    def hear(self, message: m.Stepped) -> None:
        if message.step is not None:
            self._told[message.src] = message.step
        else:
            self._told.pop(message.src, None)
            self.awaited.discard(message.src)
            if not self.awaited and not self.is_open:
                self.limit_s = 0.0

    def has_told(self, peer: int) -> bool:
        """Return whether `peer` has made this worker's latest step too."""
        return self._told.get(peer, -1) >= self._progress.step

    def _connected(self, peers: Iterable[int]) -> list[int]:
        return sorted(k for k in peers if k in self._peers and self._peers[k].is_connected)

    # one wait

    def on_step(self) -> None:
        """Begin the wait after a local step."""
        if self.exchanges is None or not (self.share or self._offered):
            return
        if self.is_open:  # training has gone on, while this process had no core
            self._close()
        if self._since_s is not None:
            self._steps_s.append(max(1e-6, self._context.now_s - self._since_s))
            self._context.stats.stepping_s += self._steps_s[-1]
        self._since_s = self._context.now_s
        self._credit = min(1.0, self._credit) + self.share
        self._lacking = {*self.awaited}
        if self.is_open:
            self.exchanges.send_step()
        else:
            self._plan()
            self.tell()

    def next_s(self) -> float:
        """Return the time at which the open wait ends, at the latest."""
        return (self._since_s or 0.0) + self.limit_s if self.is_open else math.inf

    def poll(self) -> None:
        """End the wait if the exchanges are complete, or if its time is over."""
        if self.exchanges is None or not self.is_open:
            return
        lacking = {
            peer
            for peer in self._connected(self._lacking & self.awaited)
            if not (self.has_told(peer) and self.exchanges.has_mixed(peer))
        }
        if self._context.now_s >= self.next_s() or not self.awaited:
            self._close()
        elif lacking:
            self._lacking = lacking
        else:
            self.mixed_step = self._context.clock.steps
            self._context.stats.prompt_steps += 1
            self._close()

    def _close(self) -> None:
        assert self._since_s is not None
        context = self._context
        waited_s = min(self.limit_s, max(0.0, context.now_s - self._since_s))
        waited_s += context.pause_s
        context.stats.waiting_s += waited_s
        self._since_s += waited_s
        self._credit -= max(0.0, waited_s / median_low(self._steps_s) - self._idle)
        if self._credit < 0:
            self._given_up |= dict.fromkeys(self._lacking, self._attempt)
        self._lacking = set()
        self._plan()

    # the next wait

    @property
    def _attempt(self) -> int:
        return math.isqrt(self._progress.step // RETRY)

    def _plan(self) -> None:
        """Choose the peers and the limit of the next wait."""
        if self.exchanges is None or not self._steps_s:
            return
        share = self.share
        step_s = median_low(self._steps_s)
        pause_s = self._context.pause_s
        costs = {k: (s + pause_s) / step_s for k, s in self.exchanges.exchange_times_s().items()}
        if (least := min(costs.values(), default=math.inf)) < math.inf:
            self._context.stats.exchange_share = least
        offered = {
            peer
            for peer in self._connected(costs if share else ())
            if (costs[peer] <= share or peer in self.awaited)  # for which the credit decides
            and self._given_up.get(peer) != self._attempt
            and self._slower_by(peer) <= SLOWER
        }
        for peer in self._connected(self._offered - offered):
            self._context.send(peer, m.Stepped, step=None)
        self._offered = offered
        step = self._progress.step
        self.awaited = {k for k in self._offered if abs(self._told.get(k, -math.inf) - step) < NEAR}
        self.has_spare_time = all(costs[peer] <= CHEAP for peer in self.awaited)
        self._idle = max([0.0, *map(self._slower_by, self.awaited)])
        self.limit_s = (LONGEST * share + self._idle) * step_s if self.awaited else 0.0

    def _slower_by(self, peer: int) -> float:
        """Return the share by which the steps of `peer` are longer than this worker's."""
        own = self._progress.report()
        other = self._progress.reports.get(peer)
        if other is None or other.ended:
            return math.inf
        ours, theirs = own.training.part, other.training.part
        if ours and theirs and ours.offer.pace and theirs.offer.pace:
            return expected_step_s(theirs) / max(1e-6, expected_step_s(ours)) - 1
        if peer in self.awaited:  # then the reported times include waits
            return 0.0
        return math.inf if other.step_s > (1 + SLOWER) * own.step_s > 0 else 0.0
