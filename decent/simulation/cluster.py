"""A cluster of workers in virtual time: an event queue that drives the `Worker`s of a real run.

An event is a local step, the arrival of a packet, the wake-up of a worker, or a fault. Nothing
depends on the wall clock, and equal seeds give equal runs to the bit.
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from decent.config import Config
from decent.errors import DecentError
from decent.runtime.shared.network_model import Network
from decent.schedule import stream
from decent.worker import CheckpointSpan, Packet, Tree, TreeAllReduce, Worker, consistent_cut
from decent.worker.deferred import ParametersLocked
from decent.worker.progress import CatchUpPolicy
from decent.worker.slots import Array
from decent.worker.wire import frames
from decent.worker.wire import messages as m

Durations = NDArray[np.float64]

RETRY_S = 0.1
"""Seconds after which a worker that could not take its next step tries again."""
TICK_S = 1e-9
"""The shortest sleep of a worker, so that virtual time always advances, in spite of rounding."""
ABSENT = "its machine is not there"


class Learner(Protocol):
    """A function that takes one local gradient step on a worker's vector, in place."""

    def __call__(self, worker: Worker) -> object: ...


@dataclass(frozen=True)
class Pace:
    """The duration of a worker's steps.

    `step_s` is the mean in seconds and `jitter` the standard deviation of the logarithm. With
    `poisson`, steps come at the times of a Poisson process, as in the papers.
    """

    step_s: float = 1.0
    jitter: float = 0.0
    poisson: bool = False

    def draw(self, rng: np.random.Generator, count: int) -> Durations:
        """Draw the next `count` durations; they are the same if drawn one by one."""
        if self.poisson:
            return rng.exponential(self.step_s, count)
        spread = self.jitter * rng.normal(size=count) - self.jitter**2 / 2
        return self.step_s * np.exp(spread)

    def durations(self, rng: np.random.Generator) -> Iterator[float]:
        """Yield one duration after another, without end."""
        while True:
            yield float(self.draw(rng, 1)[0])


def step_durations(config: Config, n: int, *, unit: bool = False) -> list[Pace]:
    """Return the distribution of step durations for each of n simulated workers.

    With `unit`, the expected duration of a step is 1. The durations of different workers vary by
    the factor exp(σz − σ²/2), where σ is `simulation.step_spread`. It has mean 1, so the expected
    duration of a step over all workers does not depend on σ.
    """
    rng = stream(config.seed, "spread of pace")
    table = config.simulation
    step = 1.0 if unit else table.step_s
    spread = table.step_spread
    means = step * np.exp(spread * rng.normal(size=n) - spread**2 / 2)
    poisson = table.gradients == "poisson"
    return [Pace(mean, table.step_jitter, poisson) for mean in means.tolist()]


@dataclass
class StepDurations:
    """Draws the duration of each worker's steps. Workers take the `paces` in turn."""

    paces: list[Pace]
    seed: int
    slowdown: dict[int, float] = field(default_factory=dict)  # worker → factor of its durations
    _drawn: dict[int, Iterator[float]] = field(default_factory=dict)

    def next_of(self, me: int) -> float:
        if me not in self._drawn:
            pace = self.paces[me % len(self.paces)]
            self._drawn[me] = pace.durations(stream(self.seed, "pace", me))
        return self.slowdown.get(me, 1.0) * next(self._drawn[me])


class LedgerStart(NamedTuple):
    """How a worker's new process goes on with the ledger of the former one."""

    is_resumed: bool = False  # it will be restored, or will rejoin
    kept_lines: int | None = None  # None keeps all


@dataclass
class _ProcessState:
    """What the cluster knows of one worker's process."""

    is_downloading: bool = False
    is_waiting: bool = False  # for the exchanges of its latest step
    is_stepping: bool = False
    wake_s: float = math.inf
    follower: CatchUpPolicy = field(default_factory=CatchUpPolicy)


class _EventQueue:
    """A heap of actions by their time. Those of the same time keep their order."""

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, Callable[[], object]]] = []
        self._count = 0

    def push(self, time_s: float, act: Callable[[], object]) -> None:
        self._count += 1
        heapq.heappush(self.heap, (time_s, self._count, act))


@dataclass(frozen=True)
class Fault:
    """A function that changes the cluster at the time `at_s`. `decent.testing` has several."""

    at_s: float
    what: str
    act: Callable[[Cluster], object]


class Cluster:
    """A discrete-event simulation of workers and their network, in virtual seconds.

    `learner` takes the local steps of each worker, as many as the worker has planned; then the
    worker takes part in the merge with its weight. Without a learner there are contacts, but no
    gradients. With `shares_progress`, slow workers skip steps, so that all end together. The
    `absent` workers are not started.

    `make(me, epoch, ledger_start)` returns a new worker for one that restarts.

    `on_progress(worker)` is called whenever a worker has taken or skipped steps, before it goes on
    to its next step or to the merge.

    Every message is encoded into frames and decoded again, as in a real run. So a message that
    could not be sent raises a ProtocolError. Without `encodes_heartbeats`, these are handed over
    as they are, which is faster and has the same result.

    With `has_late_jobs`, a store runs its jobs only after a step and in waits, as in a real run.
    """

    def __init__(
        self,
        workers: Iterable[Worker],
        network: Network,
        *,
        learner: Learner | None = None,
        paces: list[Pace] | None = None,
        weights: list[float] | None = None,
        faults: Iterable[Fault] = (),
        merge: bool = True,
        seed: int = 0,
        make: Callable[[int, int, LedgerStart], Worker] | None = None,
        shares_progress: bool = False,
        on_progress: Callable[[Worker], object] = lambda worker: None,
        encodes_heartbeats: bool = True,
        absent: Collection[int] = (),
        has_late_jobs: bool = False,
    ) -> None:
        self._has_late_jobs = has_late_jobs
        self._on_progress = on_progress
        self._not_encoded = () if encodes_heartbeats else (m.Beat, m.DeadWorkers)
        self._shares_progress = shares_progress
        self.workers = {worker.me: worker for worker in workers}
        self._processes = {me: _ProcessState() for me in self.workers}
        self._make = make
        self.network = network
        self.learner = learner
        self.merging = merge
        self.weights = weights or [1.0] * len(self.workers)
        self.now_s = 0.0
        self.down: dict[int, str] = {}  # worker → cause of its end
        self.died_s: dict[int, float] = {}
        self.paused: dict[int, list[Callable[[], None]]] = {}  # worker → its events that wait
        self.durations = StepDurations(paces or [Pace()], seed)
        self.merges: dict[int, TreeAllReduce] = {}
        self.saved: dict[int, list[Tree]] = {me: [] for me in self.workers}  # checkpoints
        self._awaited: int | None = None  # a worker that has not completed the merge
        self._generation = 0  # increases when all processes are killed
        self._events = _EventQueue()
        for fault in faults:
            self.at(fault.at_s, partial(fault.act, self))
        for me in absent:
            self.kill(me, ABSENT)
        for me in self.alive:
            self._start_worker(self.workers[me])
            for other in absent:  # as its launcher would
                self.workers[me].membership.on_end(other, ABSENT)

    def _start_worker(self, worker: Worker) -> None:
        if self._has_late_jobs:
            worker.jobs.lag = 1
            worker.jobs.on_added = lambda: None
        worker.start(self.now_s)
        self._after_event(worker)
        self._schedule_next_step(worker)

    def at(self, time_s: float, act: Callable[[], object]) -> None:
        """Call `act` at this time."""
        self._events.push(time_s, act)

    def _act_after(self, delay_s: float, worker: Worker, act: Callable[[Worker], None]) -> None:
        self.at(self.now_s + delay_s, partial(self._act_if_alive, worker, act))

    def run(
        self, until_s: float = math.inf, until: Callable[[Cluster], bool] | None = None
    ) -> Cluster:
        """Run to `until_s`, until `until(cluster)` is true, or until all workers are merged."""
        stop = until or Cluster.finished
        events = self._events.heap
        while events and events[0][0] <= until_s and not stop(self):
            self.now_s, _, act = heapq.heappop(events)
            act()
        if until_s < math.inf and not stop(self):
            self.now_s = max(self.now_s, until_s)
        return self

    def finished(self) -> bool:
        """Return whether every live worker has completed the final merge."""
        if not self.merging or (self._awaited is not None and not self._has_ended(self._awaited)):
            return False
        # This is called after every event, so one worker is watched until it has ended.
        self._awaited = next((me for me in self.workers if not self._has_ended(me)), None)
        return self._awaited is None

    def _has_ended(self, me: int) -> bool:
        return me in self.down or (me in self.merges and self.merges[me].closed)

    @property
    def alive(self) -> list[int]:
        """The workers that are alive."""
        return [me for me in self.workers if me not in self.down]

    def kill(self, me: int, why: str = "killed") -> None:
        """End a worker's process."""
        self.down.setdefault(me, why)
        self.died_s.setdefault(me, self.now_s)

    def restart(self, me: int) -> None:
        """Start a new process for the worker, without its state."""
        self._replace_worker(me, self.workers[me].context.epoch + 1, LedgerStart())
        self._start_worker(self.workers[me])

    def resume_all(self) -> dict[int, CheckpointSpan]:
        """Kill all processes, and resume them from the latest consistent checkpoints.

        Messages under way are lost. Returns the checkpoints. If a worker has none that is
        consistent with the others', nothing happens and the result is empty.
        """
        spans = {
            me: [CheckpointSpan(tree["since"], tree["cut"]) for tree in trees]
            for me, trees in self.saved.items()
        }
        chosen = consistent_cut(spans)
        if len(chosen) < len(self.workers):
            return {}
        self._generation += 1
        for me, span in chosen.items():
            self.saved[me] = [tree for tree in self.saved[me] if tree["cut"] <= span.cut]
            tree = self.saved[me][-1]
            lines = tree["ledger"]["lines"] if "ledger" in tree else 0
            self._replace_worker(me, tree["epoch"], LedgerStart(is_resumed=True, kept_lines=lines))
            self.workers[me].restore(tree)
        for worker in self.workers.values():
            self._start_worker(worker)
        return chosen

    def rejoin(self, me: int) -> None:
        """Start a new process for the worker, from its latest checkpoint or a neighbour's model.

        In a run that can grow, it may be the first with its number.
        """
        former = self.workers.get(me)
        epoch = former.context.epoch + 1 if former else 0
        self._replace_worker(me, epoch, LedgerStart(is_resumed=True))
        saved = self.saved.setdefault(me, [])
        worker = self.workers[me]
        worker.rejoin(saved[-1] if saved else None, self.now_s)
        for other in (self.workers[each] for each in self.alive if each != me):
            if worker.membership.overlay and other.membership.overlay:  # as their launchers would
                worker.membership.overlay.introduce(other.me)
                other.membership.overlay.introduce(me)
        self._start_worker(worker)

    def _replace_worker(self, me: int, epoch: int, ledger_start: LedgerStart) -> None:
        """Make a new worker in place of the old one, without starting it."""
        assert self._make is not None
        self.down.pop(me, None)
        self.died_s.pop(me, None)
        self.merges.pop(me, None)
        self.paused.pop(me, None)
        self.workers[me] = self._make(me, epoch, ledger_start)
        was_downloading = me in self._processes and self._processes[me].is_downloading
        self._processes[me] = _ProcessState(was_downloading)

    def pause(self, me: int) -> None:
        """Pause a worker's process; its events wait."""
        self.paused.setdefault(me, [])

    def resume(self, me: int) -> None:
        """Let a paused worker continue, with the events that have waited."""
        for act in self.paused.pop(me, []):
            act()

    def total(self) -> np.ndarray[tuple[int, ...], np.dtype[np.float64]]:
        """Return the sum of all live workers' current states, [vectors, d], in float64."""
        for me in self.alive:
            self.workers[me].refresh(self.now_s)
        states = [self.workers[me].slots.in_original_basis().astype(float) for me in self.alive]
        return np.asarray(np.sum(states, axis=0))

    def close(self) -> None:
        """Stop the simulation, and let each live worker finish its audit log."""
        for me in self.alive:
            self.workers[me].close(self.now_s)

    def _schedule_next_step(self, worker: Worker) -> None:
        """Plan the worker's next step, or let it join the merge after its last one."""
        planned = worker.steps or 0
        progress = worker.run_progress
        process = self._processes[worker.me]
        if self._shares_progress and not worker.joining:
            lead = progress.leader_progress()
            step = process.follower.next_step(progress.step, planned, lead, self.now_s)
            if process.is_downloading:
                process.is_downloading = False
                step = progress.step_to_join_at()
            progress.training = replace(progress.training, ahead=step - worker.context.clock.steps)
        self._on_progress(worker)
        if worker.joining:  # it has no parameters yet
            process.is_downloading = True
            self._act_after(RETRY_S, worker, self._schedule_next_step)
        elif self._shares_progress and progress.waits_from_step() <= progress.step < planned:
            self._act_after(RETRY_S, worker, self._schedule_next_step)
        elif self.learner is not None and progress.step < planned:
            process.is_stepping = True
            self._act_after(self.durations.next_of(worker.me), worker, self._take_step)
        elif planned and progress.step >= planned and self.merging:
            vector = worker.slots.array[0]
            weight = self.weights[worker.me % len(self.weights)]
            self.merges[worker.me] = worker.reduce(0, vector, weight, self.now_s)

    def _take_step(self, worker: Worker) -> None:
        """Take a local step, and plan the next one."""
        assert self.learner is not None
        try:
            worker.refresh(self.now_s)
        except ParametersLocked:  # the previous step has not finished
            self._act_after(RETRY_S, worker, self._take_step)
            return
        with worker.context.instrument.measured_step():
            self.learner(worker)
        self._processes[worker.me].is_stepping = False
        if worker.jobs.waiting:
            worker.run_jobs(worker.context.clock.steps + 1)
        worker.advance(worker.context.clock.steps + 1, self.now_s)
        self._processes[worker.me].is_waiting = True

    def _act_if_alive(self, worker: Worker, act: Callable[[Worker], None]) -> None:
        """Call `act` unless the worker is dead or replaced; if it is paused, the call waits."""
        me = worker.me
        if me in self.down or self.workers[me] is not worker:
            return
        if me in self.paused:
            self.paused[me].append(partial(self._act_if_alive, worker, act))
            return
        process = self._processes[me]
        try:
            act(worker)
            if process.is_waiting and not worker.wait.is_open:
                process.is_waiting = False
                self._schedule_next_step(worker)
            if worker.context.fatal is not None:
                raise worker.context.fatal
        except DecentError as error:
            worker.context.trace("fault", what=str(error))
            self.kill(me, str(error))
        self._after_event(worker)

    def _after_event(self, worker: Worker) -> None:
        """Take a checkpoint if one is due, send the worker's messages, and plan its wake-up."""
        while worker.jobs.waiting and not self._processes[worker.me].is_stepping:
            worker.run_jobs()
            worker.poll(self.now_s)
        if worker.checkpoint_step <= worker.context.clock.steps:
            self.saved[worker.me].append(worker.checkpoint(self.now_s))
            worker.poll(self.now_s)
        slots = worker.slots
        run = worker.context.run
        for packet in worker.outbox:
            decoded = packet
            if not isinstance(packet.message, self._not_encoded):
                encoded = frames.encode(packet, run)  # the payload is not copied
                decoded = frames.decode(encoded, run, slots.array.dtype, slots.chunk)
            for time_s in self.network.arrivals(packet, self.now_s):
                arriving = self.network.carried(decoded)
                self.at(time_s, partial(self._deliver_packet, arriving, self._generation))
        worker.outbox.clear()
        wake_s = max(worker.wake_s(), self.now_s + TICK_S)
        if wake_s < self._processes[worker.me].wake_s:
            self._processes[worker.me].wake_s = wake_s
            self.at(wake_s, lambda: self._wake_worker(worker, wake_s))

    def _wake_worker(self, worker: Worker, wake_s: float) -> None:
        """Wake the worker, unless it has been replaced or another wake-up has been planned."""
        if self._processes[worker.me].wake_s == wake_s and self.workers[worker.me] is worker:
            self._processes[worker.me].wake_s = math.inf
            self._act_if_alive(worker, lambda worker: worker.poll(self.now_s))

    def _deliver_packet(self, packet: Packet, generation: int) -> None:
        """Deliver a packet, unless all processes have been killed since it was sent."""
        receiver = packet.message.dst
        if isinstance(packet.message, m.Look):
            packet = packet._replace(payload=self._read_shared_memory_chunk(packet.message))
        if receiver in self.workers and generation == self._generation:
            self._act_if_alive(
                self.workers[receiver], lambda worker: worker.receive(packet, self.now_s)
            )

    def _read_shared_memory_chunk(self, look: m.Look) -> Array | None:
        """Simulate a shared-memory read: return the sender's current values of a chunk."""
        slots = self.workers[look.src].slots
        if look.src in self.down or look.chunk >= slots.chunks:
            return None
        return slots.array[0, slots.slice_of(look.chunk)].view(np.uint8)
