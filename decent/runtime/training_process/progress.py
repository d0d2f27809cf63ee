"""Track the run's global step in a training process (see `worker.progress`).

Each local step advances it by 1, unless the data set the pace (see `division`). A loop that
*follows* the run skips steps between two of its own: if this worker lags behind its peers, if the
planned steps would not end by the deadline, or if a user has asked to finish.
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from decent.learning.fingerprint import declared_fingerprint, private_fingerprint
from decent.runtime.data.division import PATIENCE_S, EpochDivision, EpochPace
from decent.runtime.data.leases import LeaseOwner, PeerProgress
from decent.runtime.shared.waiting import Reminder
from decent.runtime.training_process.schedulers import Schedulers
from decent.runtime.training_process.session import Session
from decent.runtime.training_process.session.reports import Reports
from decent.runtime.world import World
from decent.worker.progress import CatchUpPolicy
from decent.worker.wire import messages as m

PAUSE_S = 0.02
"""between two questions to the communicator, while this worker waits for samples"""
WAIT_SHARE = 0.01
"""the share of a step's time for which training waits for the communicator's answer"""
SLOW_STEP_S = 5.0
"""A first step of this length counts as the worker's speed, which takes more steps to measure."""
MOST_LEASING = 32
"""the largest run that divides epochs by speed: each worker tells all others its table"""


@dataclass
class Ticks:
    """How the ticks of a site differ from its steps (see `site`)."""

    longest: int = 0
    """the length of the site with the most steps; 0 until the sites have agreed on it"""
    idle: int = 0
    """ticks without a step, which the communicator has counted as steps"""
    ahead: int = 0
    """ticks that were skipped"""


class Pacer:
    """Chooses the step at which a worker goes on, to keep up with its peers and the deadline."""

    def __init__(self, until: datetime | None) -> None:
        self.follows_peers = False
        """whether all workers share one step counter"""
        self._until = until
        self._policy = CatchUpPolicy()
        self._first: tuple[int, float] | None = None  # the step, and the time, after the first one
        self._last_s = 0.0  # the time after the latest step

    def left_s(self) -> float | None:
        """Return the time until the deadline, if there is one."""
        return None if self._until is None else max(0.0, self._until.timestamp() - time.time())

    def after_step(self, step: int, planned: int, leader_progress: float) -> tuple[int, bool]:
        """Return the step to skip to, and whether a further one would miss the deadline."""
        now_s = time.perf_counter()
        step_s = now_s - self._last_s if self._first else 0.0
        self._last_s = now_s
        self._first = self._first or (step, now_s)
        target = step
        if self.follows_peers:
            target = self._policy.next_step(step, planned, leader_progress, now_s)
        left_s = self.left_s()
        if left_s is None:
            return target, False
        first, first_s = self._first
        mean_s = (now_s - first_s) / max(1, step - first)
        if left_s <= min(step_s, mean_s):
            return max(target, planned), True
        share = (now_s - first_s) / max(1e-9, now_s - first_s + left_s)
        return max(target, min(planned, int(first + share * (planned - first)))), False


class RunProgress:
    """Tracks the run's global step at one worker, and keeps its LR `schedulers` at that step.

    A step has `batch` samples, or 0 if that is unknown. `meanwhile` is called repeatedly while this
    process waits.
    """

    def __init__(
        self,
        world: World,
        planned: int | None,
        batch: int,
        schedulers: Schedulers,
        meanwhile: Callable[[], None],
    ) -> None:
        self.planned = planned
        self.own_steps = 0
        """as the communicator counts them"""
        self.joined_after = 0
        """how many of them are the steps of the peer whose model this worker began with"""
        self.follows = False
        """whether the script's loop asks for the run's step"""
        self.target = 0
        """the step at which such a loop continues"""
        self.is_over = False
        """whether the deadline has come, or a user has asked to finish"""
        self.part: m.Part | None = None
        """what the peers are told of a script without a `Gossip`"""
        self.data = 0
        """the fingerprint of its data"""
        self.site: m.Site | None = None
        """what the peers are told of private data, from the first step on"""
        self.ticks = Ticks()
        self._exact = 0.0
        self._world = world
        self.batch = batch
        self._schedulers = schedulers
        self._meanwhile = meanwhile
        self._pause: Callable[[float], None] = time.sleep
        self._reports: Reports
        self._pacer = Pacer(world.config.work.until)
        self.samples = SampleProgress(world, self)
        self._told: m.Training | None = None
        self.neighbours: Mapping[int, PeerProgress] = {}

    @property
    def step(self) -> int:
        """The run's global step, including steps that this worker has skipped."""
        return int(self._exact + 1e-6)

    @property
    def is_done(self) -> bool:
        """True after the planned steps, at the deadline, or if a user has asked to finish."""
        return self.is_over or self.step >= (self.planned or self.step + 1)

    @property
    def loop_stops_with_run(self) -> bool:
        """True if the script's loop notices when the run is over."""
        return self.follows or self.samples.set_the_pace

    @property
    def step_counts(self) -> tuple[float, int]:
        """The run's step and this worker's own step count, to pass to `begin` at other ranks."""
        return self._exact, self.own_steps

    @property
    def batch_size(self) -> int:
        """The samples in a step; 0 if that is not known."""
        return self.batch if self._told is None else self._told.batch

    @property
    def announced_data_fingerprint(self) -> int:
        """The fingerprint by which the peers tell whether they have the same data."""
        return self.fingerprint_for_peers(self.data)

    def fraction_done(self) -> float | None:
        """Return the share of the planned steps that is done, or None without a plan."""
        return self.step / self.planned if self.planned else None

    def result_fields(self) -> dict[str, Any]:
        """Return how many steps this worker has made itself, and after which step it joined."""
        made = self.own_steps - self.ticks.idle - self.joined_after
        return {"own_steps": made, "joined_after": self.joined_after}

    def begin(self, step: float, own_steps: int) -> None:
        """Set the run's step, and the number of steps that this worker has made itself."""
        self._exact = step
        self.target = self.step
        self.own_steps = own_steps

    def connect(self, session: Session, is_shared: bool) -> None:
        """Report progress through `session` from now on.

        With `is_shared`, all workers share one step counter.
        """
        self._reports = session.reports
        self._pause = session.pause
        self._pacer.follows_peers = is_shared
        self.samples.connect(session.joined, is_shared)
        self.send_progress()

    # between two local steps

    def count_step(self) -> None:
        """Note that a local step is done."""
        self.own_steps += 1
        self.samples.count_step()
        before = self.step
        division = self.samples.division
        advance = 1.0 if division is None else division.on_step(self._exact)
        self._exact += advance if self.samples.set_the_pace else 1
        self._move_schedulers(self.step - before - 1)

    def find_target(self) -> None:
        """Compute the step to skip to, to keep up with peers and the deadline; update `is_over`."""
        if self._pacer.follows_peers and self.step >= self._reports.waits_from_step:
            self._wait_for_model()
        leader = self._reports.leader_progress
        self.target, is_last = self._pacer.after_step(self.step, self.planned or 0, leader)
        self.is_over |= is_last
        self.poll_end_of_run()

    def _wait_for_model(self) -> None:
        """Let the peers set the pace, while this worker reads their model."""
        with Reminder(self._world.me, self._world.report) as reminder:
            while self.step >= self._reports.waits_from_step and not self.is_over:
                reminder.remind("waiting for the other workers' model, or for their next step")
                self._pause(PAUSE_S)
                self._meanwhile()
                self.poll_end_of_run()

    def poll_end_of_run(self) -> None:
        """Set `is_over` if the deadline has come, or a user has asked to finish."""
        self.is_over |= self._reports.is_finishing or self._pacer.left_s() == 0

    def skip(self) -> bool:
        """Skip ahead to the step `target`. Return whether any steps were skipped."""
        before = self.step
        self.skip_to(self.target)
        return self.step > before

    def skip_to(self, step: int) -> None:
        """Advance the global step and the LR schedulers to `step`, unless they are past it."""
        skipped = step - self.step
        if skipped > 0:
            self._exact = step
            self._world.readers.steps = step
            self._move_schedulers(skipped)

    def advance_past_step(self, step: int) -> None:
        """Advance past `step`, even if the script's loop did not call `step()` in that iteration.

        Its schedulers then count other steps than the run does.
        """
        self._exact = max(self._exact, step + 1)

    def end(self) -> None:
        """Note that training is over."""
        self._schedulers.move_to_step(self.step, 0)
        self.samples.end()
        has_data = self.samples.division is not None or bool(self._world.readers.shares)
        self.send_progress(at_once=has_data)

    def _move_schedulers(self, by: int) -> None:
        # After the planned steps, a worker may yet inherit samples. Some schedulers would refuse.
        last = (self.planned or 0) - 1 if self.samples.set_the_pace else None
        self._schedulers.move_to_step(self.step, by, last)

    # the communicator

    def fingerprint_for_peers(self, found: int) -> int:
        if self._world.has_privacy:
            found = private_fingerprint(self._world.me)
        return declared_fingerprint(self._world.config, self._world.me) or found

    def own_report(self) -> m.Training:
        batch = self.batch
        share = self._world.readers.training_share()
        found = self.data if share is None else share.fingerprint
        reading = None
        if (division := self.samples.division) is not None:
            batch = batch or division.samples_in_step
            found = division.data.fingerprint
            reading = division.ownership_report()
        elif self.samples.has_stepped:
            reading = m.Reading()
            if share is not None:
                steps = self.own_steps - self.ticks.idle
                reading = m.Reading(share.own, share.read() or steps * batch or share.own)
        planned = self.planned or 0
        ahead = self.step - self.own_steps
        if self._world.config.has_sites:
            planned = planned and max(self.ticks.longest, planned)  # `longest` may be one pass
            ahead = self.ticks.ahead
        data = self.fingerprint_for_peers(found)
        return m.Training(planned, ahead, batch, data, reading, self.part, self.site)

    def send_progress(self, at_once: bool = False, always: bool = False) -> None:
        """Send the training progress to the communicator if it has changed, or with `always`.

        With `at_once`, the communicator forwards it to the peers before its next heartbeat.
        """
        training = self.own_report()
        if (always or training != self._told) and self._reports.tell(training, at_once):
            self._told = training

    def exchange_data_positions(self) -> None:
        """Fetch the peers' data positions from the communicator, and send it our progress."""
        if self.samples.division is not None:
            self.ask_for_peers(wait_s=WAIT_SHARE * self.samples.step_s)
        self.send_progress()

    def wait_for_peers(self) -> Mapping[int, PeerProgress]:
        """Send our progress, pause briefly, and return the peers' latest progress."""
        self.send_progress(at_once=True)
        self._meanwhile()
        time.sleep(PAUSE_S)
        self.ask_for_peers(wait_s=None)
        self.poll_end_of_run()
        return self.neighbours

    def ask_for_peers(self, wait_s: float | None) -> Mapping[int, PeerProgress]:
        """Return the peers' latest progress, waiting at most `wait_s` for the communicator."""
        answer = self._reports.ask(wait_s)
        if answer is None:
            return self.neighbours
        own, self.neighbours = answer
        self.samples.update(own)
        return self.neighbours

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the run's step and the division of the data, for a checkpoint."""
        division = self.samples.state()
        state = {"step": self._exact, "joined_after": self.joined_after, "division": division}
        return state | ({"ticks": asdict(self.ticks)} if self.site else {})

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        self.begin(state["step"], self.own_steps)
        self.joined_after = state["joined_after"]
        self.samples.stored = state["division"]
        self.ticks = Ticks(**state.get("ticks", {}))


class SampleProgress:
    """Which samples a `run` has used, and the loader whose epochs its workers divide by speed."""

    def __init__(self, world: World, run: RunProgress) -> None:
        self._world = world
        self._run = run
        self._has_peers = False
        self._is_shared = False
        self._may_lease = False
        self.division: EpochDivision | None = None
        self.stored: Mapping[str, Any] | None = None
        """the division in the checkpoint, until the script reads its loader"""
        self.has_stepped = False  # in this process
        self._first_pass_s = 0.0  # when the latest pass before the first step began
        self._slow_step_s = 0.0  # that step, if it was slow
        self._own = m.Progress(m.Training())

    def connect(self, has_peers: bool, is_shared: bool) -> None:
        self._has_peers = has_peers
        self._is_shared = is_shared
        has_sites = self._world.config.has_sites
        self._may_lease = is_shared and self._world.n <= MOST_LEASING and not has_sites

    @property
    def set_the_pace(self) -> bool:
        """Whether the run's step follows the use of the samples."""
        return self.division is not None and self.division.pace is not EpochPace.FREE

    @property
    def step_s(self) -> float:
        """The time of this worker's steps; 0 if it is not known yet."""
        return self._own.step_s or self._slow_step_s

    def count_step(self) -> None:
        if not self.has_stepped:
            self.has_stepped = True
            first_s = time.perf_counter() - (self._first_pass_s or math.inf)
            self._slow_step_s = first_s if first_s > SLOW_STEP_S else 0.0
            self._choose_division()

    def update(self, own: m.Progress) -> None:
        """Balance the samples by the peers' latest reports and the communicator's `own`."""
        step_s = own.step_s or self._slow_step_s
        self._own = m.Progress(self._run.own_report(), own.steps, step_s, own.since)
        if self.division is not None:
            self.division.update(self._own, self._run.neighbours)

    def end(self) -> None:
        if not self.has_stepped:  # it has resumed at its end: peers need what it had read
            for division in self._world.readers.divisions:
                self._resume_division(division)

    def state(self) -> Mapping[str, Any] | None:
        """Return the division for a checkpoint."""
        return self.stored if self.division is None else self.division.state()

    def before_pass(self, division: EpochDivision) -> None:
        """Restore a loader's position in a resumed or late worker, from its checkpoint or peers."""
        if not self.has_stepped:
            self._first_pass_s = time.perf_counter()
        if self.has_stepped or not (self._may_lease and self._run.planned) or division.is_leased:
            return
        if not self._resume_division(division) and self._world.rejoins:
            self._wait_for_first_steps()
            if any(each.reading and each.reading.leases for each in self._peer_reports()):
                self._begin_division(division)
                fingerprint = self._run.fingerprint_for_peers(division.data.fingerprint)
                for reading in self._peer_data_positions(fingerprint):
                    if reading.leases:
                        division.epochs, division.first = reading.epochs, reading.first

    def _resume_division(self, division: EpochDivision) -> bool:
        """Restore `division` if the checkpoint has it, and return whether that is so."""
        stored = self.stored
        if stored is None or stored["fingerprint"] != division.data.fingerprint:
            return False
        self.stored = None
        self._begin_division(division)
        division.restore(stored)
        return True

    def _wait_for_first_steps(self) -> None:
        """Wait until a worker that joined earlier has reported its position in the data."""
        end_s = time.perf_counter() + PATIENCE_S
        self._run.ask_for_peers(wait_s=None)
        while time.perf_counter() < end_s and not self._run.is_over:
            reports = [each.progress for each in self._run.neighbours.values() if not each.dead]
            older = [each for each in reports if each and each.since < self._own.since]
            if not older or any(each.training.reading is not None for each in older):
                return
            self._run.wait_for_peers()

    def _peer_reports(self) -> list[m.Training]:
        peers = self._run.neighbours.values()
        return [each.progress.training for each in peers if each.progress]

    def _peer_data_positions(self, fingerprint: int) -> list[m.Reading]:
        """Return the data positions reported by peers whose data set has this fingerprint."""
        return [
            each.reading
            for each in self._peer_reports()
            if each.data == fingerprint and each.reading
        ]

    def _choose_division(self) -> None:
        """Start assigning samples by worker speed, if exactly one loader has fed the first step."""
        fed = [each for each in self._world.readers.divisions if each.unused]
        division = fed[0] if len(fed) == 1 else None
        if self.division is not None and self.division is not division:
            self.division.end()
            self.division = None
        if division is None or not (self._may_lease and self._run.planned):
            return
        epochs = (
            0
            if self._run.follows
            else division.epochs or division.steps_to_epochs(self._run.planned)
        )
        if not division.is_leased and self._run.own_steps == 1 and (epochs or self._run.follows):
            self._begin_division(division)
        if division.is_leased:
            division.epochs = epochs

    def _begin_division(self, division: EpochDivision) -> None:
        if self.division is not None:
            self.division.end()
        since = 0
        if self._world.rejoins or self._world.span is not None:
            self._run.ask_for_peers(wait_s=None)
            since = self._own.since
        division.begin(self._run, LeaseOwner(since, self._world.me))
        self.division = division

    def seen(self) -> dict[str, float]:
        """Return how much data the run has trained on and had planned to; empty if unknown."""
        share = self._world.readers.training_share()
        if share is None or not self._has_peers:
            return {}
        self._run.ask_for_peers(wait_s=None)
        if not self._is_shared and len(self._run.neighbours) < self._world.n - 1:
            return {}  # only neighbours report to each other
        own = self._run.own_report()
        readings = [own.reading or m.Reading(), *self._peer_data_positions(own.data)]
        if self.division is not None:
            seen = self.division.leases.count_used() - sum(each.skipped for each in readings)
        else:
            seen = sum(min(each.read, each.share) for each in readings)
            if seen >= share.samples and not (share.read() or own.batch):
                return {}  # no share is missing, but the script may not have read all of its own
        planned = own.planned * own.batch / share.own if own.planned and own.batch else 1.0
        return {
            "data_seen": min(1.0, max(0, seen) / share.samples),
            "data_planned": min(1.0, planned),
        }

    def identity(self) -> dict[str, list[int]]:
        """Return the data set's size and fingerprint for result.json, if `work.data` is "auto"."""
        share = self._world.readers.training_share()
        if share is None or self._world.config.work.data != "auto":
            return {}
        return {"data": [share.samples, share.fingerprint]}
