"""Computers that run the launcher's state machine in virtual time, one second at a time.

Servers, folders and workers are stand-ins. The workers know the truth that machines can only
estimate: how many steps of training each model has had. `World` checks the invariants with that.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec

from decent.errors import ConfigError
from decent.files.machines import ACTIVE, MembershipRecord
from decent.launcher.machine import actions
from decent.launcher.machine.decisions import MachineLifecycle, MachineStage
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import SILENT_S, Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.situation import QUIET_S
from decent.launcher.machine.stored import StoredCheckpoints
from decent.launcher.machine.succession import FEW_STEPS, SMALL_SHARE, next_run_name
from decent.launcher.stored_models import SAME_TIME_S
from decent.worker import CheckpointSpan

START_S = 20
CHECKPOINT_S = 12
LAG_S = 8
"""Statuses are late, so a model may be given up for one that lacks this much of the fastest
computer's training."""


class Hardware(NamedTuple):
    steps_per_s: int = 10
    load_s: int = 1
    """how long its script takes to start"""
    delay_s: int = 0
    """of its statuses"""
    clock_rate: float = 1.0
    clock_sleeps: bool = False
    """whether its clock stands still while it sleeps, as on Linux"""


class Checkpoint(NamedTuple):
    span: CheckpointSpan
    step: int
    truth: int
    taken_s: int
    run: str


@dataclass
class Folder:
    machines: list[MembershipRecord]
    """the own one first"""
    run: str = ""
    checkpoints: list[Checkpoint] = field(default_factory=list)
    kept: list[Checkpoint] = field(default_factory=list)

    def stored(self) -> StoredCheckpoints:
        if not self.checkpoints:
            return StoredCheckpoints(self.run)
        newest = self.checkpoints[-1]
        recent = [c.span for c in self.checkpoints if c.taken_s >= newest.taken_s - SAME_TIME_S]
        return StoredCheckpoints(self.run, {self.machines[0].workers[0]: recent}, newest.step)


@dataclass
class Worker:
    start: actions.StartWorkers
    pid: int
    loaded_s: int
    state: str = "starting"
    step: int = 0
    own_steps: int = 0
    truth: int = 0
    shown: int = 0
    """the truth at the start of this second, which peers get"""
    cut: int = 0
    checkpoint_s: int = 0
    exchanged_s: dict[int, float] = field(default_factory=dict)


class Computer:
    """Has a run folder, and perhaps a command that runs: then `machine` is not None."""

    def __init__(self, world: World, number: int, hardware: Hardware) -> None:
        self.world = world
        self.number = number
        self.hardware = hardware
        place = [number % world.places] if world.is_assigned or number == 0 else []
        self.folder = Folder([MembershipRecord(name=f"m{number}", id=f"id{number}", workers=place)])
        self.machine: MachineLifecycle | None = None
        self.worker: Worker | None = None
        self.network = 0
        self.is_asleep = False
        self.clock_s = 1000.0 * number
        self.sent: list[MembershipRecord] = []
        self.holds: tuple[int, ...] = ()  # at the servers
        self.session = ""  # the name that the first server has given
        self.said: list[str] = []
        self.error = ""
        self.model: object = None  # the merged one
        self.has_result = False
        self.results: set[int] = set()
        self.idle_s = 0  # without loading or training

    @property
    def own(self) -> MembershipRecord:
        assert self.machine is not None
        return self.machine.own.member

    @property
    def is_active(self) -> bool:
        return self.machine is not None and not self.is_asleep

    def reachable(self) -> list[Computer]:
        """Return the other computers with an active command in the same network."""
        return [
            each
            for each in self.world.computers
            if each is not self and each.network == self.network and each.is_active
        ]

    def peers(self) -> list[Computer]:
        """Return those whose workers can exchange with this one's."""
        assert self.worker is not None
        return [
            each
            for each in self.reachable()
            if each.worker is not None
            and each.worker.start.run == self.worker.start.run
            and each.worker.state != "starting"
            and each.holds != self.holds
        ]

    # what its owner does

    def start(self) -> None:
        world = self.world
        if self.machine is not None or self.model is not None:
            return
        own = OwnMachine(self.folder.machines[0])
        name = world.new_id()
        roster = Roster(self.clock_s, [] if world.is_assigned else self.folder.machines[1:])
        if world.is_assigned:
            place = tuple(own.member.workers)
            if any(each.holds == place for each in self.reachable()):
                self.error = "already runs"
                return
            if self.folder.run:
                name = next_run_name([self.folder.run], place[0], world.places)
            name = next((each.session for each in self.reachable()), name)
            self.session = name
            self.holds = place
        is_friend = not world.is_assigned and self.number > 0
        setup = MachineSetup(
            world.places,
            name,
            world.is_assigned,
            places=range(1, world.places) if is_friend else range(0),
            may_start_over=not is_friend,
            least=world.least,
            wait_for=0 if is_friend else world.wait_for,
            start_s=START_S,
        )
        self.machine = MachineLifecycle(setup, own, roster, self.folder.stored(), self.clock_s)
        self.error = ""
        self.idle_s = 0
        self.results = set()
        self._publish()
        for other in self.reachable():
            self._hear(other, is_new=False)

    def ctrl_c(self) -> None:
        if self.machine is not None and not self.is_asleep:
            self._stop_worker()
            if self.machine.stage is not MachineStage.COLLECTING:
                self.machine.own.end("stopped")
            self._leave()

    def power_cut(self) -> None:
        self.machine = None
        self.worker = None
        self.holds = ()
        self.is_asleep = False
        self.clock_s = 0.0

    def sleep(self) -> None:
        self.is_asleep = self.machine is not None

    def wake(self) -> None:
        """It takes what the servers have received meanwhile for news."""
        if self.is_asleep:
            self.is_asleep = False
            if self.reachable():
                for other in self.world.computers:
                    if other is not self and other.sent:
                        self._hear(other, is_new=True)

    def finish(self) -> None:
        """End the training of this computer and its peers, with one merge."""
        if self.is_active and self.worker is not None and self.worker.state == "training":
            merged = [each for each in (self, *self.peers()) if each.worker.state == "training"]
            among = [each.holds[0] for each in merged]
            model = self.world.new_id()
            for each in merged:
                each.model = model
                each.worker = None
                each.results = {each.holds[0]}
                each.machine.on_ended(_outcome("merged", among))

    # one second

    def tick(self) -> None:
        if not (self.is_asleep and self.hardware.clock_sleeps):
            self.clock_s += self.hardware.clock_rate
        machine = self.machine
        if machine is None or self.is_asleep:
            return
        stage = machine.stage
        others = self.reachable()
        rivals = [each for each in others if self.holds and each.holds == self.holds]
        machine.on_servers(is_displaced=bool(rivals))
        for other in others:
            if other not in rivals:  # their servers refuse each other
                self._hear(other, is_new=True)
                if other.model is not None and other.model == self.model:
                    self.results.add(other.holds[0])
        try:
            self._work()
            machine.on_results(self.results)
            for _ in range(2):
                for action in machine.advance(self.clock_s):
                    self._carry_out(action)
        except ConfigError as error:
            self.error = str(error)
            machine.own.end("failed", self.error)
            return self._leave()
        if machine.stage is MachineStage.ENDED:
            return self._leave()
        self._publish()
        self._check_waiting(stage)

    def _hear(self, other: Computer, is_new: bool) -> None:
        assert self.machine is not None
        roster = self.machine.roster
        late = other.hardware.delay_s if other.machine is not None else 0
        if len(other.sent) > late:
            roster.record_status(other.sent[-1 - late], is_new, self.clock_s)
        for gone in other.machine.roster.others if other.machine is not None else ():
            if gone.state not in (*ACTIVE, "silent") and gone.id != self.own.id:
                known = [each.version for each in roster.others if each.id == gone.id]
                if gone.version > max(known, default=-1):
                    roster.record_status(gone, False, self.clock_s)

    def _publish(self) -> None:
        assert self.machine is not None
        self.sent = [*self.sent[-2:], self.machine.own.describe()]
        self.folder.machines = [msgspec.structs.replace(self.own), *self.machine.roster.others]

    def _leave(self) -> None:
        self.own.has_left = True
        self._publish()
        self.machine = None
        self.worker = None
        self.holds = ()
        for other in self.reachable():
            other._hear(self, is_new=True)

    def _carry_out(self, action: actions.Action) -> None:
        assert self.machine is not None
        folder = self.folder
        self.world.counts[type(action).__name__] += 1
        match action:
            case actions.PrintNotice(text):
                self.said.append(text)
            case actions.ClaimWorkers(workers):
                is_granted = all(each.holds != workers for each in self.reachable())
                self.holds = workers if is_granted else ()
                self.machine.on_claim(workers, is_granted)
            case actions.KeepModel():
                folder.kept += folder.checkpoints[-1:]
            case actions.SetAside():
                folder.kept += folder.checkpoints[-1:]
                self._replace_model([], self.world.recent_truth(self, None))
            case actions.StartWorkers():
                self._start_worker(action)

    # its worker

    def _start_worker(self, start: actions.StartWorkers) -> None:
        assert self.machine is not None
        world = self.world
        folder = self.folder
        folder.run = start.run
        worker = Worker(start, world.now_s, world.now_s + self.hardware.load_s)
        if start.spans:
            [span] = start.spans.values()
            [found] = [each for each in folder.checkpoints if each.span == span]
            assert found.run.partition("+")[0] == start.run.partition("+")[0], "another run's"
            worker = replace(worker, step=found.step, truth=found.truth, cut=span.cut)
            self._replace_model([c for c in folder.checkpoints if c.span <= span], found.truth)
            first = world.resumed_from.setdefault(start.run, found)
            assert found.run == first.run, f"{start.run} mixes checkpoints of two generations"
            assert first.truth <= found.truth + 3 * world.slack(first.truth), "one is outdated"
        elif not start.follows:
            self._replace_model([], 0)
        self.worker = worker
        self.machine.on_start()

    def _work(self) -> None:
        machine = self.machine
        worker = self.worker
        assert machine is not None
        if worker is None:
            return
        if machine.stage is MachineStage.STOPPING:
            self.world.counts["stopped by the machine"] += 1
            self._stop_worker()
            return machine.on_stopped(self.folder.stored(), self.clock_s)
        if worker.state == "training":
            self._train(worker)
        elif worker.state == "ready" and machine.stage is MachineStage.TRAINING:
            worker.state = "training"
            worker.checkpoint_s = self.world.now_s
            if worker.start.follows:
                truth = max(worker.truth, self.world.recent_truth(self, worker.start.run))
                self._replace_model([], truth)
        elif worker.state == "starting" and self.world.now_s >= worker.loaded_s:
            sources = self.peers() if worker.start.follows else [self]
            if sources:
                source = min(sources, key=lambda each: each.holds).worker
                worker.step, worker.truth, worker.cut = source.step, source.shown, source.cut
                worker.state = "ready"
            elif self.world.now_s > worker.loaded_s + START_S:
                self.error = "found no neighbour"
                self.worker = None
                return machine.on_ended(_outcome("none", []))
        status: Any = {"worker": self.holds[0], "pid": worker.pid, "state": worker.state}
        if worker.state == "training":
            status |= {"step": worker.step, "steps_before": 0}
        if worker.own_steps:
            status |= {"own_steps": worker.own_steps}
        machine.on_statuses([status], worker.exchanged_s, self.clock_s)

    def _train(self, worker: Worker) -> None:
        """Make one second's steps of a plain loop, so that a slow computer's step lags."""
        wanted = worker.cut
        for peer in self.peers():
            worker.truth = max(worker.truth, peer.worker.shown)
            worker.exchanged_s[peer.holds[0]] = self.clock_s
            wanted = max(wanted, peer.worker.cut)
        for count in ("step", "own_steps", "truth"):
            setattr(worker, count, getattr(worker, count) + self.hardware.steps_per_s)
        if wanted > worker.cut or self.world.now_s >= worker.checkpoint_s + CHECKPOINT_S:
            self._take_checkpoint(worker, wanted)

    def _take_checkpoint(self, worker: Worker, wanted: int = 0) -> None:
        now_s = self.world.now_s
        span = CheckpointSpan(worker.cut, max(wanted, worker.cut + 1))
        worker.cut = span.cut
        worker.checkpoint_s = now_s
        taken = Checkpoint(span, worker.step, worker.truth, now_s, worker.start.run)
        self.folder.checkpoints = [*self.folder.checkpoints[-2:], taken]

    def _stop_worker(self) -> None:
        if self.worker is not None and self.worker.state == "training":
            self._take_checkpoint(self.worker)
        self.worker = None

    # invariants

    def _replace_model(self, checkpoints: list[Checkpoint], truth: int) -> None:
        """Keep only these checkpoints, in exchange for a model with so much training."""
        folder = self.folder
        if folder.checkpoints and folder.checkpoints[-1] not in checkpoints:
            self.world.counts["models replaced"] += 1
            old = folder.checkpoints[-1]
            assert old in folder.kept, f"m{self.number} has lost its model of step {old.step}"
            assert old.truth <= truth + self.world.slack(old.truth), (
                f"m{self.number} has given up {old.truth} steps of training for {truth}"
            )
        folder.checkpoints = checkpoints

    def _check_waiting(self, stage_before: MachineStage) -> None:
        assert self.machine is not None
        is_busy = self.worker is not None and self.worker.state != "ready"
        self.idle_s = 0 if is_busy or self.machine.stage is not stage_before else self.idle_s + 1
        if self.idle_s * self.hardware.clock_rate > 2 * QUIET_S:
            assert self.machine.waits_for in self.said[-3:], (
                f"m{self.number} has waited for {self.idle_s} s in {self.machine.stage} silently"
            )


class World:
    """A run with so many `places` of one worker. Computer 0 invites, unless it `is_assigned`."""

    def __init__(
        self,
        hardware: list[Hardware],
        places: int,
        is_assigned: bool = False,
        least: int = 1,
        wait_for: int = 0,
    ) -> None:
        self.places = places
        self.is_assigned = is_assigned
        self.least = least
        self.wait_for = wait_for
        self.now_s = 0
        self.counts: Counter[str] = Counter()
        self.resumed_from: dict[str, Checkpoint] = {}
        """the leader's checkpoint, by generation"""
        self._seen: dict[tuple[int, int], tuple[int, str, int]] = {}  # time, generation, truth
        self.computers = [Computer(self, number, each) for number, each in enumerate(hardware)]

    def new_id(self) -> str:
        self.counts["ids"] += 1
        return f"run{self.counts['ids']}"

    def slack(self, truth: int) -> float:
        fastest = max(each.hardware.steps_per_s for each in self.computers)
        return max(FEW_STEPS, SMALL_SHARE * truth) + LAG_S * fastest

    def recent_truth(self, computer: Computer, run: str | None) -> int:
        """Return the most training at a worker of this generation, or of any, that `computer` has
        reached so recently that it cannot know of a loss."""
        since_s = self.now_s - (SILENT_S + 2) / computer.hardware.clock_rate
        return max(
            (
                truth
                for (number, _), (seen_s, its_run, truth) in self._seen.items()
                if number == computer.number and seen_s >= since_s and run in (None, its_run)
            ),
            default=0,
        )

    def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            for computer in self.computers:
                if computer.worker is not None:
                    computer.worker.shown = computer.worker.truth
            for computer in self.computers:
                if computer.is_active:
                    for other in computer.reachable():
                        if other.worker is not None:
                            seen = self.now_s, other.worker.start.run, other.worker.truth
                            self._seen[computer.number, other.number] = seen
                computer.tick()

    def training(self) -> list[Computer]:
        return [each for each in self.computers if each.worker and each.worker.own_steps]


def _outcome(ended: str, merged_among: list[int]) -> Any:
    results = [{"ended": ended}]
    return {"results": results, "merged_among": merged_among, "interrupted": False, "faults": []}
