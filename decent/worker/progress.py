"""Tracks the training progress of all workers, and decides when a slow one skips steps.

A worker has two counts. Its *own steps* are those that it has made. The *run's step* says how far
the planned work is done, and learning rates and the end of training follow it. They are equal
unless a worker has skipped steps, or has taken over data of others.

Each heartbeat has both counts and the worker's speed. No worker coordinates the others: one that
lags compares itself with the others, and continues at the step of the foremost.

The fastest worker sets the pace, not the sum of all steps. With the sum, a slow partner or an empty
place would make a run longer than its fastest machine alone. Epochs are the exception: there the
work is the data, however many workers read them.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from statistics import median_low
from typing import Any

from msgspec.structs import replace

from decent.worker.pace import StepClock
from decent.worker.peers.peer import Peers
from decent.worker.peers.staleness import Team
from decent.worker.wire import messages as m

SAMPLE_S = 0.5
"""the minimum duration of a group of steps that is timed"""
SAMPLES = 15
"""the number of timed groups whose median is the speed, so that an evaluation does not count"""
AS_MUCH = 0.9
"""a plan is as large as another one if it has this share of its steps or samples"""
SLACK_S = 2.0
SLACK_SHARE = 0.01
"""a worker may lag by this time, or by this share of its training's time, without skipping"""
SLACK_TICKS = 3
"""A site may be so far ahead of a peer, whose news of a tick may wait in the queue of its link."""


class ProgressTracker:
    """Tracks the step counts and speeds of one worker and of its `peers`.

    The driver keeps `training` up to date.
    """

    def __init__(
        self, clock: StepClock, peers: Peers, planned: int | None, is_site: bool = False
    ) -> None:
        self.training = m.Training(planned=planned or 0)
        self.ended = False
        """whether this worker makes no more steps"""
        self.has_left = False
        """whether it has ended before the run, on purpose"""
        self.finish = False
        """whether a user has asked to end the run now, at any worker"""
        self.since = 0
        """tells this worker's processes apart: 0 if it began with the run, and else higher for each
        later start"""
        self.change = 0.0
        """the size of its steps, if it gossips (see `gossip.outliers`)"""
        self.values: dict[str, float] = {}
        """the latest numbers that training has given, if the schedule may read them"""
        self.reports: dict[int, m.Progress] = {}
        """the latest report of each other worker"""
        self.awaited_peers: Callable[[], Iterable[int]] = tuple
        """returns the peers whose steps count, while those of this worker are dropped"""
        self._is_site = is_site
        self._clock = clock
        self._peers = peers
        self._durations_s: deque[float] = deque(maxlen=SAMPLES)
        self._timed: tuple[int, float] | None = None  # steps and time at which a group began
        self._step_s = 0.0

    def start_step_timing(self, now_s: float) -> None:
        """Start to measure the duration of training steps at `now_s`."""
        self._timed = self._clock.steps, now_s

    def skip_step_timing(self) -> None:
        """Exclude the current step from the timing, because it includes more than training."""
        self._timed = None

    def on_steps(self, now_s: float) -> None:
        """Update the measured time per step, after further steps have finished."""
        if self._timed is None:
            self.start_step_timing(now_s)
            return
        steps, since_s = self._timed
        if now_s >= since_s + SAMPLE_S and self._clock.steps > steps:
            self._durations_s.append((now_s - since_s) / (self._clock.steps - steps))
            self._step_s = min(m.LONGEST_S, median_low(self._durations_s))
            self.start_step_timing(now_s)

    @property
    def is_speed_known(self) -> bool:
        """Whether enough steps were timed for a speed estimate that warm-up does not distort."""
        return len(self._durations_s) > SAMPLES // 2

    @property
    def step(self) -> int:
        """The global step at this worker: its own steps, adjusted for skipped or extra work."""
        return max(0, self._clock.steps + self.training.ahead)

    @property
    def batch_share(self) -> float:
        """This worker's part of each batch of an unchanged script, and else 1.

        That of a site is multiplied by the samples that it has for each of its steps.
        """
        part = self.training.part
        return (1.0 if part is None else part.share) * samples_per_step(self.training)

    @property
    def divides_batches(self) -> bool:
        """Whether all workers load the same batches, and each trains on a part of every batch."""
        return self.training.part is not None and not self.training.part.is_whole

    @property
    def pace(self) -> float:
        """The share of the ticks in which a site makes a step; 1 for other workers."""
        return pace_of(self.training)

    def report(self) -> m.Progress:
        """Return this worker's step count and speed, for its heartbeats."""
        steps = self._clock.steps
        loss = self.values.get("loss", math.nan)
        return m.Progress(
            self.training,
            steps,
            self._step_s,
            self.since,
            self.ended and not (self.has_left and self._is_site),  # which the others miss
            self.finish,
            self.change,
            float(loss) if abs(loss) < 1e300 else None,
        )

    def on_report(self, peer: int, report: m.Progress, may_use_leases: bool = True) -> None:
        """Store a peer's progress report.

        Without `may_use_leases`, ignore its new data assignments: they are valid only after this
        worker has taken the same checkpoint as the peer.
        """
        before = self.reports.get(peer)
        if not may_use_leases:
            reading = None if before is None else before.training.reading
            report = replace(report, training=replace(report.training, reading=reading))
        self.reports[peer] = report
        self.finish |= report.finish

    def is_lost(self, worker: int) -> bool:
        """Return whether the others should do the work of `worker`.

        A part of each batch is easily given back, so that does not wait until it counts as dead.
        """
        members = self._peers.members
        if self.training.part is None or self._peers.is_dead(worker):
            return self._peers.is_dead(worker)
        return (
            self._peers[worker].state == "silent" if members is None else members.is_overdue(worker)
        )

    def team(self) -> Team | None:
        """Return the pace of the connected workers, unless they make each step together."""
        if self._is_site or self.divides_batches or not self._step_s:
            return None
        there = (each for k, each in self.reports.items() if self._peers.is_there(k))
        steps_s = [self._step_s, *(each.step_s for each in there if each.step_s and not each.ended)]
        return Team(self._step_s, sum(self._step_s / each for each in steps_s), min(steps_s))

    def live_peer_reports(self) -> Iterator[tuple[int, m.Progress]]:
        """Yield the peers that are not dead, with their reports."""
        return (each for each in self.reports.items() if not self._peers.is_dead(each[0]))

    def all_reports(self) -> list[m.Progress]:
        """Return this worker's report, and then those of the peers that are not dead."""
        return [self.report(), *(each for _, each in self.live_peer_reports())]

    @property
    def data_differ(self) -> bool:
        """Whether some of the living workers are known to have different data."""
        fingerprints = {each.training.data for each in self.all_reports()}
        return len(fingerprints - {0}) > 1

    def leader_progress(self) -> float:
        """Return the fraction of training that this worker should reach; 0 for a site in step."""
        return 0.0 if self._is_site and not self.lead_tick() else self._most_progress()

    def _most_progress(self) -> float:
        """Return the fraction of its planned steps that the most advanced peer has done.

        Peers with a smaller plan do not count, or they would end this worker's training early.
        Neither do those that divide epochs with this worker: the data set its pace.
        """
        own = self.training
        shares = [
            each.step / each.training.planned
            for _, each in self.live_peer_reports()
            if _plans_as_much_training(each.training, own)
            and not _share_data_epochs(each.training, own)
        ]
        return min(1.0, max(shares, default=0.0))

    def trails_by(self, steps: float) -> bool:
        """Return whether this worker still trains, more than so many `steps` before a peer."""
        lead = max((each.step for _, each in self.live_peer_reports()), default=0)
        return not self.ended and lead - self.step > steps

    def final_steps(self) -> int:
        """Return the most own steps of a peer once all that made steps have ended, and else 0."""
        trained = [each for _, each in self.live_peer_reports() if each.steps]
        has_ended = all(each.ended for each in trained)
        return max((each.steps for each in trained if has_ended), default=0)

    def catch_up_target(self) -> float:
        """Return the fraction of training to which a slow worker may skip ahead.

        It is 0 until the script has said how it reads its data, because skipping could lose its
        samples.
        """
        return 0.0 if self.training.reading is None else self.leader_progress()

    def waits_from_step(self) -> float:
        """Return the step from which this worker pauses; inf if it need not.

        While its steps are dropped, it must not set the pace: the others would skip theirs.
        """
        if self._is_site or self.divides_batches or self.finish:
            return math.inf
        reports = [self.reports[each] for each in self.awaited_peers() if each in self.reports]
        same_plan = (each for each in reports if each.training.planned == self.training.planned)
        return max((each.step + 1 for each in same_plan if not each.ended), default=math.inf)

    def lead_tick(self) -> int:
        """Return the tick of the foremost site if that has gone on without this one, and else 0."""
        ticks = [each.step for _, each in self.live_peer_reports()]
        lead = max(ticks, default=0)
        return lead if lead > self.step + (SLACK_TICKS + 1) * len(ticks) else 0

    def last_tick(self) -> float:
        """Return the earliest tick at which another site has ended; inf if none has."""
        return min((each.step for each in self.reports.values() if each.ended), default=math.inf)

    def step_to_join_at(self) -> int:
        """Return the global step at which to continue after downloading a peer's model."""
        planned = self.training.planned
        others = [each.training for _, each in self.live_peer_reports()]
        step = round(self._most_progress() * planned)
        if not step or all(each.planned == planned and each.ahead >= 0 for each in others):
            return max(step, self._clock.steps)  # which is newer than the reports
        return step

    def unfinished_s(self) -> dict[int, float]:
        """Return the time that each peer which still trains needs for its planned steps; inf if
        that is not known."""
        left = {}
        for peer, each in self.live_peer_reports():
            if not each.ended:
                steps = each.training.planned - each.step
                left[peer] = steps * each.step_s if steps >= 0 and each.step_s else math.inf
        return left

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint: the global step, and which restart this is."""
        return {"since": self.since, "step": self.step, "values": self.values}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        self.since = state["since"]
        self.values = dict(state["values"])


def pace_of(training: m.Training) -> float:
    """Return the share of the ticks in which a site makes a step; 1 for other workers."""
    site = training.site
    return min(1.0, site.length / site.ticks) if site and site.length and site.ticks else 1.0


def samples_per_step(training: m.Training) -> float:
    """Return a site's samples, divided by its steps; 1 for other workers."""
    site = training.site
    return site.samples / site.length if site and site.samples and site.length else 1.0


def _plans_as_much_training(plan: m.Training, other: m.Training) -> bool:
    if not plan.planned or not other.planned:
        return False
    samples = plan.planned * plan.batch
    return plan.planned >= AS_MUCH * other.planned or (
        samples >= AS_MUCH * other.planned * other.batch > 0
    )


def _share_data_epochs(peer: m.Training, own: m.Training) -> bool:
    return bool(own.reading and own.reading.epochs) and peer.data == own.data


class CatchUpPolicy:
    """Decides whether a slow worker skips steps to catch up with the most advanced one.

    It does if making up for the steps that it lacks would take too long. So workers of about equal
    speed make all their steps.
    """

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._before: deque[tuple[float, int]] = deque(maxlen=2)  # times, and the lead then

    def next_step(self, step: int, planned: int, lead: float, now_s: float) -> int:
        """Return the step at which to continue: `step`, or a later one to catch up. `lead` is the
        fraction of training that the most advanced peer has done."""
        foremost = round(lead * planned)
        if self._began_s is None:
            self._began_s = now_s
        before = [*self._before]
        self._before.append((now_s, foremost))
        if len(before) < 2 or foremost <= step:
            return step

        # The shorter of the last two steps counts, because one may have included a pause.
        (first_s, first), (second_s, second) = before
        step_s = min(second_s - first_s, now_s - second_s)
        slack_s = max(SLACK_S, SLACK_SHARE * (now_s - self._began_s))
        if (foremost - step) * step_s <= slack_s:
            return step
        others_steps = min(second - first, foremost - second)  # during one step of this worker
        if step_s > slack_s and foremost + others_steps > planned:
            return planned  # the others would wait for its next step
        return foremost
