"""Wait for the peers to reach this worker's step, and keep account of who was waited for."""

import math
import time
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean

from decent.runtime.shared.waiting import Reminder, Stalls, name_workers
from decent.user_scripts.division.reports import POLL_S, TELL_S, PartReports
from decent.user_scripts.gossip import AttachedGossip
from decent.user_scripts.main_process import first_local_worker
from decent.user_scripts.meetings import CREDIT_S, CREDIT_SHARE
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.positions import expected_step_s
from decent.worker.wire.messages import SharedValue

STALLED = (
    "worker {worker} made no step for a long time, so the others went on without it. If the script "
    "tested or saved its model then, that model lacked this worker's latest steps"
)


class PeerWaits:
    """The waits of one worker. It goes on exchanging `reports` during each."""

    def __init__(self, gossip: AttachedGossip, chooser: PartChooser, reports: PartReports) -> None:
        self._gossip = gossip
        self._world = gossip.world
        self._chooser = chooser
        self._positions = chooser.positions
        self._reports = reports
        self._first_step = chooser.positions.step
        self._began_s = time.perf_counter()
        self._waited_s = 0.0  # for shared values
        self._waited_for_s = defaultdict[int, float](float)
        self._awaited_step = -1
        self._awaited_s = -math.inf  # when it last waited for a peer
        self._polled_s = -math.inf  # in a meeting
        self._stalls = Stalls()

    def wait_for_laggards(self) -> bool:
        """Wait while this worker is too far ahead. Return whether it has waited."""
        has_waited = False
        with Reminder(self._world.me, self._world.report) as reminder:
            while not self._gossip.is_stopped and self._chooser.must_wait(time.perf_counter()):
                self._count_wait(self._positions.laggards(0))
                names = name_workers(self._positions.laggards(0))
                reminder.remind(f"waiting for {names} to reach step {self._positions.step}")
                self._gossip.pause(min(POLL_S, max(0.001, self._reports.step_s / 4)))
                self._gossip.poll_while_waiting()
                self._reports.exchange()
                has_waited = True
        return has_waited

    def poll_awaited_peers(self) -> list[int]:
        """Exchange reports, and return the peers that a meeting at this step has to wait for.

        One that has stalled is given up, unless it writes this machine's files.
        """
        self._reports.exchange()
        if time.perf_counter() > self._polled_s + POLL_S:  # the communicator may need the core
            self._gossip.poll_while_waiting()
            self._polled_s = time.perf_counter()
        awaited = []
        for worker in () if self._gossip.is_stopped else self._positions.laggards(0):
            step, part, _ = self._positions.peers[worker]
            step_s = max(expected_step_s(part), part.first_s)
            if worker != first_local_worker() and self._stalls.has_stalled(worker, step, step_s):
                self._reports.notices.say_once(STALLED.format(worker=worker), warns=True)
            else:
                awaited.append(worker)
        self._count_wait(awaited)
        return awaited

    def mean_over_workers(self, value: float) -> float:
        """Return the mean of the values that the workers have at this point of the script.

        Returns `value` itself if the script asks after every step, or waiting has cost too much.
        """
        step = self._positions.step
        shared = self._reports.shared
        earlier = shared[-1] if shared else SharedValue(self._first_step, 0, 0.0)
        own = SharedValue(step, earlier.number + 1 if earlier.step == step else 0, value)
        shared.append(own)
        if any(each.step == step - 1 for each in shared) or step < 2:
            return value
        start_s = time.perf_counter()
        until_s = start_s + CREDIT_S + CREDIT_SHARE * (start_s - self._began_s) - self._waited_s
        while True:
            self._reports.exchange(at_once=True)
            peers = self._positions.peers
            values = {k: v.value for k in peers for v in peers[k].part.shared if v[:2] == own[:2]}
            is_due = any(peers[k].trains and peers[k].step <= step for k in peers.keys() - values)
            if not is_due or time.perf_counter() > until_s:
                break
            time.sleep(POLL_S / 4)
            self._gossip.poll_while_waiting()
        self._waited_s += time.perf_counter() - start_s
        values[self._world.me] = value
        if len({*values.values()}) == 1:
            return value
        sizes = dict(enumerate(self._chooser.sizes_at(step - 1)))
        return fmean(values.values(), [sizes.get(worker) or 1 for worker in values])

    def _count_wait(self, awaited: Sequence[int]) -> None:
        """Blame the time since the last call on the peer that is furthest behind."""
        now_s = time.perf_counter()
        is_same_wait = self._awaited_step == self._positions.step
        if awaited and is_same_wait and self._chooser.share_at(self._positions.step):
            last = min(awaited, key=lambda worker: self._positions.peers[worker].step)
            self._waited_for_s[last] += min(now_s - self._awaited_s, TELL_S)
        self._awaited_s = now_s
        self._awaited_step = self._positions.step

    def note_shares(self) -> None:
        """Tell the summary which share of its time this worker has waited for each peer."""
        took_s = time.perf_counter() - self._began_s
        shares = {str(k): round(s / took_s, 3) for k, s in self._waited_for_s.items()}
        self._gossip.note(waited_for=shares)
