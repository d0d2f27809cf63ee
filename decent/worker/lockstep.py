"""Keeps sites with different data in step, so that the model forgets none of them.

Sites count *ticks*, which are the steps of the site with the most steps. A site with fewer spreads
its own over them, and is idle in the others. To the worker, every tick is a step.

After each tick, a site waits until its peers are at most a few ticks behind. If an exchange is
short, it waits for their present tick and its exchanges, so that all begin the next from one model.

Nobody goes on while a site is missing. If it stays away, the run fails.
"""

import math
from collections import deque

from decent.errors import SiteMissing
from decent.worker.context import Context, SiteLimits
from decent.worker.peers.peer import Peers
from decent.worker.progress import SLACK_TICKS, ProgressTracker
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

SHORT_S = 0.1
"""A tick waits for exchanges that take at most this time, or that of a step."""
PATIENCE = 4
"""It gives them up after so many times that time."""
UNMEASURED_BYTES_PER_S = 1e6
"""is assumed of a new link, because short steps could all be over before it is measured"""
TIMED_TICKS, TIMED_WAITS = 32, 8
FORGETS = (
    ", and without it the model would forget its data. Resume the run with all sites, or allow "
    "fewer with --set work.min_sites=N"
)


class Lockstep(StepWait):
    """The waits of a site. Training pauses until `mixed_step` is its step, however long it takes.

    `limit_s` is above 0 if the next tick waits for its exchanges.
    """

    def __init__(
        self, context: Context, peers: Peers, progress: ProgressTracker, limits: SiteLimits
    ) -> None:
        super().__init__(context, peers, progress)
        self.missing_s: dict[int, float] = {}
        """the sites for which all wait, each with the time since which it is missing"""
        self._limits = limits
        self._steps_s = deque(maxlen=TIMED_TICKS)
        self._is_open = False
        self._announced = 0  # the latest tick of which the peers were told
        self._told_in: dict[int, int] = {}  # the epoch of each peer's latest message
        self._mixes_until_s = math.inf
        self._mixings_s = deque[float](maxlen=TIMED_WAITS)  # once all peers had made the tick
        self._given_up_in = -1  # the attempt in which those took too long

    @property
    def share(self) -> float:
        return math.inf

    @property
    def is_open(self) -> bool:
        return self._is_open

    def transfer_s(self, peer: int, nbytes: float) -> float:
        measured_s = super().transfer_s(peer, nbytes)
        return nbytes / UNMEASURED_BYTES_PER_S if measured_s == math.inf else measured_s

    # where the other sites are

    def tell(self) -> None:
        self._announced = self._progress.step
        for peer in self._connected(self._peers):
            self._context.send(peer, m.Stepped, step=self._announced)

    def hear(self, message: m.Stepped) -> None:
        self._told[message.src] = message.step or 0
        self._told_in[message.src] = message.epoch

    def has_told(self, peer: int) -> bool:
        return self._told_tick(peer) >= self._progress.step

    def _told_tick(self, peer: int) -> int:
        is_current = self._told_in.get(peer) == self._peers[peer].epoch
        return self._told[peer] if is_current else 0

    def _lags(self, peer: int) -> bool:
        """Return whether `peer` has yet to make the tick that this site's next one needs."""
        report = self._progress.reports.get(peer)
        if self._peers.is_dead(peer) or (report is not None and report.ended):
            return False
        tick = max(self._told_tick(peer), report.step if report else 0)  # a message may be lost
        return tick < self._progress.step - (0 if peer in self.awaited else SLACK_TICKS)

    def _missing_sites(self) -> list[int]:
        """Return the dead sites, unless the run may do without them."""
        reports = self._progress.reports
        if any(each.ended for each in reports.values()):  # then only a few ticks are left
            return []
        others = self._peers.epochs().keys() - self._peers.removed
        missing = [site for site in sorted(others) if self._peers.is_dead(site)]
        present = 1 + len(others) - len(missing)
        return [] if 0 < self._limits.least <= present else missing

    def _watch_missing_sites(self, missing: list[int]) -> None:
        """Fail if one of the `missing` sites has stayed away too long."""
        now_s = self._context.now_s
        has_begun = self._is_open or self._progress.training.site  # before, the launchers wait
        earlier_s = self.missing_s if has_begun else {}
        self.missing_s = {site: earlier_s.get(site, now_s) for site in missing}
        for site, since_s in self.missing_s.items():
            is_gone = site in self._peers and self._peers[site].gone
            had_time = now_s >= since_s + self._context.limits.silent_s  # for a checkpoint
            if is_gone and had_time and not self._limits.may_return:
                self._context.fail(SiteMissing(f"worker {site} has ended{FORGETS}"))
            elif now_s >= since_s + self._limits.missing_s:
                what = f"worker {site} has been missing for {self._limits.missing_s:g} s"
                self._context.fail(SiteMissing(what + FORGETS))

    # one wait

    def on_step(self) -> None:
        now_s = self._context.now_s
        if self._since_s is not None:
            self._steps_s.append(now_s - self._since_s)
            self._context.stats.stepping_s += self._steps_s[-1]
        self._since_s = now_s
        self._is_open = True
        self._mixes_until_s = now_s + self.limit_s
        if self.exchanges is not None and self.awaited:
            self.exchanges.send_step()

    def next_s(self) -> float:
        is_mixing = self._is_open and self._mixes_until_s > self._context.now_s
        return self._mixes_until_s if is_mixing else math.inf

    def poll(self) -> None:
        now_s = self._context.now_s
        is_mixing = self._is_open and now_s < self._mixes_until_s
        if not is_mixing and self._announced != self._progress.step:
            self.tell()
        is_over = self._progress.finish or self._progress.ended
        self._watch_missing_sites([] if is_over else self._missing_sites())
        if not self._is_open:
            return
        if is_over:
            self._close()
        elif self.missing_s or any(map(self._lags, self._peers)):
            if self._announced == self._progress.step:  # the time counts once all are there
                self._mixes_until_s = now_s + self.limit_s
        elif self._has_mixed():
            self._context.stats.prompt_steps += bool(self.awaited)
            self._close()
        elif not is_mixing:
            self._close()

    def _has_mixed(self) -> bool:
        exchanges = self.exchanges
        reports = self._progress.reports
        return exchanges is None or all(
            self.has_told(peer) and exchanges.has_mixed(peer)
            for peer in self._connected(self.awaited)
            if not (peer in reports and reports[peer].ended)
        )

    def _close(self) -> None:
        assert self._since_s is not None
        context = self._context
        if self._announced != self._progress.step:
            self.tell()
        context.stats.waiting_s += max(0.0, context.now_s - self._since_s)
        if self.awaited:
            self._mixings_s.append(context.now_s - (self._mixes_until_s - self.limit_s))
        self._since_s = context.now_s
        self._is_open = False
        self.mixed_step = context.clock.steps
        self._plan()

    def _plan(self) -> None:
        """Choose the peers whose exchanges the next tick waits for."""
        share = self._context.limits.wait
        if self.exchanges is None or share == 0:
            return
        allowed_s = max(SHORT_S, self._step_s) if share is None else share * self._step_s
        if len(self._mixings_s) == TIMED_WAITS and min(self._mixings_s) > allowed_s:
            self._mixings_s.clear()
            self._given_up_in = self._attempt
        if self._given_up_in == self._attempt:
            allowed_s = 0.0
        pause_s = self._context.pause_s
        times_s = {k: each + pause_s for k, each in self.exchanges.exchange_times_s().items()}
        self.awaited = {k for k in self._connected(times_s) if times_s[k] <= allowed_s}
        self.has_spare_time = all(2 * times_s[k] <= allowed_s for k in self.awaited)
        self.limit_s = PATIENCE * allowed_s if self.awaited else 0.0

    @property
    def _step_s(self) -> float:
        """The median time of the ticks in which this site is not idle."""
        longest_first = sorted(self._steps_s, reverse=True) or [0.0]
        return longest_first[int(len(longest_first) * self._progress.pace / 2)]
