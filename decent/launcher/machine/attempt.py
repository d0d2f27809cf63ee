"""Decides when started workers may make their first step, and when they have to restart."""

import math
from collections.abc import Mapping, Sequence

from decent.files.machines import ACTIVE, MembershipRecord
from decent.launcher.machine import succession
from decent.launcher.machine.choice import StartDecision
from decent.launcher.machine.lineage import TrainedStepCounter
from decent.launcher.machine.situation import DecisionInputs, WaitDecision
from decent.launcher.machine.succession import (
    format_machine_names,
    has_begun_training,
    is_trained_further,
    machines_serving_a_model,
    trained_steps_of,
)

SPLIT_S = 10.0
"""the time after which the earlier of two generations stops, if neither is clearly ahead"""
ENDED = "done", "left", "stopped", "failed"
"""the states in which a machine has said that its workers have ended"""


class StartAttempt:
    """Tracks one start of this machine's workers: when they may train, and when they must stop."""

    def __init__(self, now: DecisionInputs, choice: StartDecision) -> None:
        own = now.own
        self._now = now
        self._start = choice.start
        self._given_up = trained_steps_of(own) if now.stored.spans else -1  # of the stored model
        self._first_training = choice.trained  # the least that the workers may have begun with
        self._ready_s = math.inf
        self._lineage: TrainedStepCounter | None = None
        self._split: tuple[float, int] | None = None  # since when, and our training then
        own.run = choice.start.run
        if not choice.start.follows:
            own.led = own.run
        own.state = "starting"
        own.first_cut = choice.cut
        own.trained = None if choice.start.follows else choice.trained

    def update_trained_steps(
        self, steps: int, exchanged_s: Mapping[int, float], now_s: float
    ) -> None:
        """Update how many steps of training the model has had, from local steps and exchanges."""
        own = self._now.own
        if self._lineage is None:
            self._lineage = TrainedStepCounter(own, self._first_training)
            own.stored_run = own.run
            own.checkpoints = {}
            own.milestones = []
        self._lineage.update(steps, self._now.peers, exchanged_s, now_s)

    # the first step

    def wait_before_first_step(self, now_s: float) -> WaitDecision | None:
        """Return why the workers must wait before their first step; None if they may train."""
        peers = self._now.peers
        wait = None
        if self._start.follows:
            sources = map(trained_steps_of, machines_serving_a_model(peers))
            self._first_training = min([self._first_training, *sources])
            if not any(map(has_begun_training, self._up_to_date_peers(peers))):
                wait = WaitDecision("waiting until the machine that has the model begins to train")
        elif not any(map(has_begun_training, peers)):
            wait = self._wait_for_others(peers, now_s)
        if wait is None and self._now.own.state != "ready":
            return WaitDecision()
        return wait

    def _wait_for_others(
        self, peers: Sequence[MembershipRecord], now_s: float
    ) -> WaitDecision | None:
        """Return a `WaitDecision` if more machines must get ready before the first step."""
        now = self._now
        own = now.own
        setup = now.setup
        ready = [each for each in peers if each.state == "ready"]
        is_full = len({worker for each in (own, *ready) for worker in each.workers}) >= max(
            setup.workers, setup.numbers
        )
        lacks_machines = len(ready) < setup.wait_for and not is_full
        if not self._start.spans and lacks_machines and not setup.apart:
            noun = "machine has" if setup.wait_for == 1 else "machines have"
            return WaitDecision(
                f"training begins when {setup.wait_for} other {noun} joined", quiet_s=0.0
            )
        if own.state == "ready":
            self._ready_s = min(self._ready_s, now_s)
        if now_s > self._ready_s + setup.start_s:
            return None

        ended = [each for each in now.roster.others if each.run == own.run and each.state in ENDED]
        counted = {worker for each in (own, *ready, *ended) for worker in each.workers}
        loading = [each for each in now.roster.present if each not in ready]
        resumes = bool(self._start.spans) and not setup.apart
        if len(counted) >= setup.least and not (loading and resumes):
            return None
        if not now.has_enough_workers:
            return now.wait_for_missing()
        if own.state == "ready":
            return WaitDecision(f"waiting for {format_machine_names(loading)} to get ready")
        return WaitDecision()

    def _up_to_date_peers(self, machines: Sequence[MembershipRecord]) -> list[MembershipRecord]:
        """Return the peers whose model we may copy, as it is not older than our checkpoint."""
        ours = [each for each in machines_serving_a_model(machines) if each.run == self._start.run]
        return [
            each for each in ours if not is_trained_further(self._given_up, trained_steps_of(each))
        ]

    # an early end

    def reason_to_stop(self, is_training: bool, now_s: float) -> str:
        """Return why the workers have to stop and start again, or an empty text."""
        rival = self._machine_with_newer_model(now_s)
        if rival is not None:
            return f"{rival.name} has a newer model (step {rival.trained})"
        if self._start.follows and not is_training:
            there = [each for each in self._now.roster.others if each.state in (*ACTIVE, "silent")]
            if not self._up_to_date_peers(there):
                return "the others have stopped training before this machine could begin"
        return ""

    def _machine_with_newer_model(self, now_s: float) -> MembershipRecord | None:
        """Return a machine that trains separately from ours and has a newer model, or None."""
        now = self._now
        run = self._start.run
        rivals = [each for each in machines_serving_a_model(now.roster.present) if each.run != run]
        if not rivals:
            self._split = None
            return None
        ours = max(map(trained_steps_of, (now.own, *now.peers)))
        newer = succession.superseded_by(run, ours, rivals)
        # Statuses are a little old, so each of two generations may believe that it is ahead.
        self._split = self._split or (now_s, ours)
        since_s, ours_then = self._split
        if newer is None and now_s > since_s + SPLIT_S:
            self._split = None
            later = [each for each in rivals if succession.is_later_restart(each.run, run)]
            return succession.superseded_by(run, ours_then, later)
        return newer
