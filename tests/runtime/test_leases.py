"""Epochs that are divided by speed: every sample is used, and twice only if its worker has died."""

import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.runtime.data.leases import (
    LANE,
    USED,
    LeaseOwner,
    PeerProgress,
    SampleLeases,
    rebalance_leases,
)
from decent.worker.wire import messages as m
from decent.worker.wire.messages import Lease, Progress, Reading, Training

BEAT_S = 0.5
DEAD_S = 4.0
BATCH = 3


@dataclass
class Process:
    """A worker's process, which has one batch more than it trains on, as with a loader's queue."""

    leases: SampleLeases
    step_s: float
    neighbours: dict[int, PeerProgress]
    queue: list[range] = field(default_factory=list)
    epoch: int = 0
    steps: int = 0
    idle_s: float = 0.0
    ended_s: float | None = None
    is_dead: bool = False

    def report(self) -> m.Progress:
        reading = m.Reading(leases=tuple(self.leases.table))
        training = m.Training(batch=BATCH, data=1, reading=reading)
        step_s = self.step_s if self.steps else 0.0
        return m.Progress(training, step_s=step_s, since=self.leases.me.since)


class World:
    """Workers that read `epochs` of so many `samples` in virtual time. Messages take random times,
    keep their order on each link, and a share of them is lost."""

    def __init__(self, workers: int, samples: int, epochs: int, loss: float = 0.0) -> None:
        self.lengths = [len(range(lane, samples, workers)) for lane in range(workers)]
        self.last = epochs - 1
        self.processes: dict[int, Process] = {}
        self.users: dict[tuple[int, int, int], list[Process]] = {}
        self.now_s = 0.0
        self._loss = loss
        self._random = np.random.default_rng(0)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._arrival_s: dict[tuple[int, int], float] = {}

    def at(self, time_s: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time_s, next(self._order), act))

    def start(self, worker: int, step_s: float, present: set[int] | None = None) -> None:
        """Start a worker with those that are `present`, or later with the reports of its peers."""
        if present is None and not any(each.ended_s is None for each in self._alive()):
            return
        since = 0 if present is not None else 1 + round(1000 * self.now_s)
        neighbours = {}
        for peer in {*range(len(self.lengths))} - {worker}:
            if present is not None:
                neighbours[peer] = PeerProgress(peer not in present, 0, None)
            elif peer in self.processes and not self.processes[peer].is_dead:
                report = self.processes[peer].report()
                neighbours[peer] = PeerProgress(False, report.since, report)
            else:
                neighbours[peer] = PeerProgress(True, -1, None)
        process = Process(SampleLeases(self.lengths, LeaseOwner(since, worker)), step_s, neighbours)
        self.processes[worker] = process
        self.at(self.now_s, partial(self._step, process))
        self.at(self.now_s, partial(self._beat, process))

    def kill(self, worker: int) -> None:
        process = self.processes.get(worker)
        if process is None or process.is_dead or len(self._alive()) == 1:
            return
        process.is_dead = True
        since = process.leases.me.since
        for peer in self._alive():
            self.at(self.now_s + DEAD_S, partial(self._note_death, peer, worker, since))

    def _note_death(self, peer: Process, worker: int, since: int) -> None:
        known = peer.neighbours[worker]
        if known.epoch <= since:
            peer.neighbours[worker] = known._replace(dead=True, epoch=since)

    def _alive(self) -> list[Process]:
        return [each for each in self.processes.values() if not each.is_dead]

    def _beat(self, process: Process) -> None:
        if process.is_dead:
            return
        me = process.leases.me.worker
        for peer in self._alive():
            if peer is not process and self._random.random() >= self._loss:
                link = me, peer.leases.me.worker
                arrival_s = max(self._arrival_s.get(link, 0), self.now_s + self._random.random())
                self._arrival_s[link] = arrival_s
                news = PeerProgress(False, process.leases.me.since, process.report())
                self.at(arrival_s, partial(peer.neighbours.__setitem__, me, news))
        self.at(self.now_s + BEAT_S, partial(self._beat, process))

    def _step(self, process: Process) -> None:
        if process.is_dead:
            return
        leases = process.leases
        if process.queue:
            places = process.queue.pop(0)
            for place in places:
                self.users.setdefault(leases.locate(place), []).append(process)
            leases.mark_used(len(places))
            process.steps += 1
        rebalance_leases(leases, process.report(), process.neighbours, self.last)
        first = leases.first_epoch(leases.me)
        process.epoch = min(self.last, max(process.epoch, first or 0))
        while len(process.queue) < 2 and (places := leases.reserve(process.epoch, BATCH)):
            process.queue.append(places)
        if process.queue:
            self.at(self.now_s + process.step_s, partial(self._step, process))
        elif leases.count_unused(self.last):
            process.idle_s += 0.1
            self.at(self.now_s + 0.1, partial(self._step, process))
        else:
            process.ended_s = self.now_s

    def run(self) -> None:
        while not self.processes or any(each.ended_s is None for each in self._alive()):
            self.now_s, _, act = heapq.heappop(self._events)
            assert self.now_s < 2000, "the epochs do not end"
            act()
        assert len(self.users) == sum(self.lengths) * (self.last + 1)


STEPS_S = st.sampled_from([0.1, 0.2, 0.5, 2.0])


@settings(max_examples=60, deadline=None)
@given(
    steps_s=st.lists(st.none() | STEPS_S, min_size=2, max_size=4).filter(any),
    samples=st.integers(4, 200),
    epochs=st.integers(1, 3),
    loss=st.sampled_from([0.0, 0.3]),
    events=st.lists(
        st.tuples(st.floats(0.1, 15), st.integers(0, 3), st.none() | STEPS_S), max_size=4
    ),
)
def test_every_sample_is_used_once(
    steps_s: list[float | None],
    samples: int,
    epochs: int,
    loss: float,
    events: list[tuple[float, int, float | None]],
) -> None:
    """With any speeds, empty places, joins, deaths and restarts. Of the workers that have used a
    sample, all but one have died."""
    world = World(len(steps_s), samples, epochs, loss)
    present = {worker for worker, step_s in enumerate(steps_s) if step_s}
    for worker in present:
        world.start(worker, steps_s[worker] or 0.0, present)

    def happen(worker: int, step_s: float | None) -> None:
        if step_s is None:
            world.kill(worker)
        elif worker not in world.processes or world.processes[worker].is_dead:
            world.start(worker, step_s)

    for at_s, worker, step_s in events:
        world.at(at_s, partial(happen, worker % len(steps_s), step_s))
    world.run()
    for users in world.users.values():
        assert sum(not each.is_dead for each in users) <= 1


def test_equal_workers_keep_their_lanes() -> None:
    world = World(3, 900, 2)
    for worker in range(3):
        world.start(worker, 0.1, {0, 1, 2})
    world.run()
    assert all(lane == user.leases.me.worker for (_, lane, _), [user] in world.users.items())


def test_workers_read_by_their_speed_and_do_not_wait() -> None:
    speeds = [1.0, 0.5, 0.2, 0.05]
    world = World(4, 3000, 3)
    for worker, speed in enumerate(speeds):
        world.start(worker, 0.1 / speed, {0, 1, 2, 3})
    world.run()
    counts = Counter(user.leases.me.worker for [user] in world.users.values())
    for worker, speed in enumerate(speeds):
        assert abs(counts[worker] / 9000 - speed / sum(speeds)) < 0.01
        assert world.processes[worker].idle_s < 0.02 * world.now_s


@given(st.lists(st.tuples(*[st.integers(0, 3 * LANE)] * 2, *[st.integers(0, 2**32)] * 3)))
def test_any_table_of_a_peer_leaves_a_whole_one(entries: list[tuple[int, ...]]) -> None:
    leases = SampleLeases([5, 4], LeaseOwner(0, 0))
    leases.merge(m.Lease(*each) for each in entries)
    edges = [edge for each in leases.table for edge in (each.start, each.stop)]
    assert edges[1:-1:2] == edges[2::2]
    assert (edges[0], edges[-1]) == (0, 2 * LANE)


def test_a_worker_that_resumes_is_heard_before_its_samples_are_taken() -> None:
    """Its checkpoint may have used more of them than that of the heir knows."""
    heir, resumed = SampleLeases([6, 6], LeaseOwner(9, 0)), SampleLeases([6, 6], LeaseOwner(9, 1))
    before = SampleLeases([6, 6], LeaseOwner(0, 1))
    before.reserve(0, BATCH)
    before.mark_used(BATCH)
    resumed.merge(before.table)
    own = Process(heir, 1.0, {}).report()
    starting = m.Progress(m.Training(), since=9)
    rebalance_leases(heir, own, {1: PeerProgress(False, 9, starting)}, 0)
    assert heir.count_unused(0, heir.me) == 6
    rebalance_leases(heir, own, {1: PeerProgress(False, 9, Process(resumed, 1.0, {}).report())}, 0)
    assert heir.count_unused(0) == 12 - BATCH


def test_a_peer_that_is_too_slow_to_have_a_speed_yet_gets_no_samples() -> None:
    leases = SampleLeases([1000, 1000], LeaseOwner(0, 0))
    used = Lease(LANE, LANE + 1000, USED, 0, 0)
    slow = Progress(Training(batch=32, reading=Reading(leases=(used,))), steps=1)
    own = Progress(Training(batch=32), steps=100, step_s=0.5)
    rebalance_leases(leases, own, {1: PeerProgress(False, 0, slow)}, 0)
    assert leases.count_unused(0, leases.me) == leases.count_unused(0) == 1000
