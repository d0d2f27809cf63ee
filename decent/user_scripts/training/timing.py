"""Time a script's steps for the choice of parts, and estimate how much sooner it ends."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from decent.runtime.world import World
from decent.system.resources import PageFaults, time_without_core_s
from decent.user_scripts.choice import SplitMode
from decent.user_scripts.division.split import StepDivision
from decent.user_scripts.meetings import ModelSyncPoints
from decent.user_scripts.training.overlap import SHORTEST_S, StepOverlap
from decent.worker.parts.chooser import DISTURBED, TimedStep
from decent.worker.parts.speedup import FIRST_TRIAL_S, Gain

SHOW_S = 0.5
"""between two estimates of the speed-up"""


class TrainingTimer:
    """The times of one training, from its `begin` on."""

    def __init__(self, world: World, division: StepDivision, overlap: StepOverlap) -> None:
        self.overlap = overlap
        self.gain: Gain | None = None
        """over this worker alone; None while it is not known"""
        self.pass_end = 0
        """the step at which the latest pass is to end, if that is known"""
        self._world = world
        self._division = division
        self._gossip = division.gossip
        self._chooser = division.chooser
        self._shown_s = 0.0
        self._waited_s = 0.0  # for peers

    def begin(self, meetings: ModelSyncPoints | None) -> None:
        """Begin to time the training, which is interrupted by these `meetings`."""
        self._meetings = meetings
        self._computed_s = time.thread_time()  # before the training
        self._began_s = time.perf_counter()
        self._began_without_core_s = time_without_core_s()
        self._began_communicator_s = self._gossip.communicator_cpu_s()
        self.begin_step()

    def begin_step(self) -> None:
        """Time the next step from now on."""
        self.stepped_s = time.perf_counter()
        self._page_faults = PageFaults.so_far()
        self._without_core_s = time_without_core_s()

    @contextmanager
    def waiting_for_peers(self) -> Iterator[None]:
        """Count the duration of the block as waiting for peers, and not as step time."""
        start_s = time.perf_counter()
        yield
        waited_s = time.perf_counter() - start_s
        self.stepped_s += waited_s
        if waited_s > SHORTEST_S:
            self._page_faults = PageFaults.so_far()
            self._without_core_s = time_without_core_s()
        if not self._division.skips_current_step:
            self._waited_s += waited_s

    def end_step(
        self, loss: Tensor | None, share: float, is_fast_forwarding: bool
    ) -> tuple[float, float | None]:
        """Tell the chooser of a step on this `share` of its batches.

        Return this worker's share of its samples, and the loss.
        """
        cuts = [each.latest for each in self._division.loaders.training]
        timed = share
        if self._division.way is SplitMode.BATCH:
            timed = cuts[0].share if share == 1 else 0.0  # other steps have left out batches
            share = cuts[0].share
        if is_fast_forwarding:  # such a step says nothing of the machine's pace
            timed = 0.0
        takes_turns = self._division.way is SplitMode.ACCUMULATION  # so sizes change in every step
        session = self._gossip.peer_session
        if session and session.step_end.waits_for_peers:
            self.overlap.on_peer_wait()
        number, is_own = self.overlap.end_step(loss, timed, self.stepped_s, takes_turns)
        if session and not takes_turns:
            session.step_end.overlap_s = self.overlap.saved_s
        now_s = time.perf_counter()
        took_s = now_s - self.stepped_s
        is_usual = all(each.is_usual for each in cuts)
        without_core_s = time_without_core_s() - self._without_core_s
        growing_s = PageFaults.so_far().growing_s(self._page_faults)
        width = self._division.width
        step = TimedStep(timed, took_s, is_usual, is_own, without_core_s, width, growing_s)
        self._chooser.on_step(step, now_s)
        if self.overlap.is_on:
            self._chooser.expect_overlap()
        self.pass_end = self._division.loaders.last_step_of_pass
        self._gossip.show_epoch_end(0 if is_fast_forwarding else self.pass_end)
        self.show_speedup_if_due(now_s)
        return share, number

    def show_speedup_if_due(self, now_s: float) -> None:
        if now_s > self._shown_s + SHOW_S:
            self.show_speedup(now_s)

    def show_speedup(self, now_s: float) -> None:
        """Report the speed-up, unless other workers or programs take a share of the device."""
        self._shown_s = now_s
        times_s = self._chooser.speedup.estimate(now_s, self._division.reports.agreement.padding)
        took_s = max(1e-6, now_s - self._began_s)
        lost = self._lost_time(took_s)
        exchanging_s = self._gossip.communicator_cpu_s() - self._began_communicator_s
        if lost.get("busy cores", 0.0) - exchanging_s / took_s > DISTURBED:
            times_s = None  # other programs would also delay the script alone
        device = self._division.model.learnable[0].device.type
        if device in self._world.shared_devices and self._division.is_divided:
            computed_s = time.thread_time() - self._computed_s
            if device != "cpu" or computed_s > DISTURBED * took_s:
                times_s = None
                lost = {"shared device": 1.0}
        self.gain = None if times_s is None else Gain.at(now_s, *times_s)
        self._gossip.show_speedup(times_s, lost)

    def _lost_time(self, took_s: float) -> dict[str, float]:
        """Return the share of the training's time that each cause has cost."""
        if not self._division.is_divided:
            return {"whole batches": 1.0} if self._division.reports.stored.whole_because else {}
        if took_s < FIRST_TRIAL_S:
            return {}
        times = self._chooser.times
        exchanging_s = self._meetings.exchanging_s if self._meetings else 0.0
        lost = {
            "busy cores": (time_without_core_s() - self._began_without_core_s) / took_s,
            "waiting": (self._waited_s - exchanging_s) / took_s,
            "pauses": (times.paused_s + exchanging_s) / took_s,
        }
        if (undivided := times.undivided_share()) is not None:
            lost["small batches"] = undivided * (1 - sum(lost.values()))
        return lost
