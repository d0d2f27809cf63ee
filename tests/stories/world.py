"""Plays a story with the settings of a run between machines, and notes what the checks need.

Each step adds about `STEP` to every value, so the mean of a model counts the steps that it holds.
It also moves the model in a direction that only its worker has, which shows whose steps they were.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import product
from typing import Any, Literal, NamedTuple
from unittest.mock import patch

import networkx as nx
import numpy as np

from decent import config as configs
from decent.runtime.shared.network_model import Network
from decent.simulation.cluster import Cluster, LedgerStart, Pace
from decent.store import ModelStore
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Packet, Worker
from decent.worker.codes import tensors
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP, Beat, Mix, Partial, Site, Training
from tests.stories.story import BITS_PER_S, FOREVER, PAST_S, Event, Story
from tests.worker.swarm import Scripts

STEP = 0.001
DIRECTIONS = 95
"""the most workers that a story can have"""
LAST_RATE = 0.2
"""the share of their first size to which steps decay"""
LARGE = {"chunk": GROUP, "gossip_piece": 4 * GROUP, "merges_whole": False}
"""On limited links, a model of 4,096 values gets the pieces of a large one."""
MATRICES = ((32, 32),) * 4
"""With an odd seed, its pieces count as wide matrices, so that workers can send factors."""
CALM = {"beat_s": 2.5, "silent_s": 6.0, "retry_s": 5.0}
SLOW = {"beat_s": 5.0, "silent_s": 11.0, "dead_s": 30.0, "retry_s": 10.0, "retry_least_s": 4.0}
LOSSY = {"loss": 0.02, "duplicate": 0.02, "jitter": 0.4}
LATENCIES_S = 0.002, 0.01, 0.04, 0.1, 0.2
SPARE_STEPS = 3.0
"""the fixed cost of a spare's step, in steps of the others"""
REUNION_S = 45.0
"""in which workers with a path between them find each other"""
ENDED = "ended"
KILLED = "killed"


@cache
def directions(values: int) -> Array:
    """Return one for each worker. They have the mean 0 and the variance 1, and are orthogonal."""
    columns = np.random.default_rng(0).normal(size=(values, 1 + DIRECTIONS))
    columns[:, 0] = 1
    return np.linalg.qr(columns)[0].T[1:] * values**0.5


class Links(Network):
    """Loses all messages in the `broken` directions. The padding of short pieces takes no time."""

    has_rare_beats = False
    """Then each stands for several real ones, and so is never lost by chance."""
    broken: Counter[tuple[int, int]]
    partials: defaultdict[int, dict[tuple[Any, int], float]]
    """by worker, when it has given a chunk to an attempt at the merge"""

    def link(self, pair: tuple[int, int]) -> Link:
        if not self.loss:
            return self.default
        return Link(LATENCIES_S[(min(pair) + 2 * max(pair) + self.seed) % len(LATENCIES_S)])

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        message = packet.message
        if isinstance(message, Partial) and message.round == 0:
            self.partials[message.src].setdefault((message.dead, message.chunk), now_s)
        if self.broken[message.src, message.dst]:
            return []
        if isinstance(message, Mix) and message.terms.layers in (1, 2):
            nbytes = (message.terms.layers * GROUP + 32) * LARGE["gossip_piece"] // GROUP // 8
            packet = packet._replace(payload=packet.payload[:nbytes])
        arrivals = super().arrivals(packet, now_s)
        while not arrivals and isinstance(message, Beat) and self.has_rare_beats:
            arrivals = super().arrivals(packet, now_s)
        return arrivals


class Machines(Cluster):
    """Lets workers that resume together wait for each other before they train, as real ones do."""

    resumed_s = -FOREVER

    def _schedule_next_step(self, worker: Worker) -> None:
        if self.now_s == self.resumed_s:
            self._begin_when_ready(worker)
        else:
            super()._schedule_next_step(worker)

    def _begin_when_ready(self, worker: Worker) -> None:
        if worker.ready:
            super()._schedule_next_step(worker)
        else:
            self._act_after(0.1, worker, self._begin_when_ready)


@dataclass(eq=False)
class Life:
    """What has become of one process. Amounts of training are sums of the steps' sizes."""

    worker: Worker
    trace: list[dict[str, Any]]
    trained: float = 0.0
    peak: float = 0.0
    fall: float = 0.0  # the most by which its model has gone back
    ahead: float = 0.0  # of the run, at the most
    was_away: bool = False
    edges: int = 0  # the most vectors z that it has had
    peers: int = 0
    new_edges: int = 0  # to its first neighbours, before the merge
    missed: tuple[float, int] | None = None  # the time at which it took a near worker for dead
    result: Array | None = None
    result_s: float = FOREVER
    ended_s: float = FOREVER
    error: str = ""
    held: Array = field(default_factory=lambda: np.zeros(0))  # by its result: see `World.held_in`


class Entry(NamedTuple):
    """What a `worker` has done. A step has the run's `number`, and a checkpoint that of its cut.

    A step has a `share` only if the batches are divided.
    """

    at_s: float
    kind: Literal["step", "checkpoint", "restore", "kill", "result", "regroup"]
    worker: int
    number: int = 0
    size: float = 0.0
    share: float = 0.0
    life: Life | None = None


class World:
    """The cluster of a `story`. `groups` lists who could reach whom, from each time on."""

    def __init__(self, story: Story, values: int = 0) -> None:
        self.story = story
        self.lives: list[Life] = []
        self.groups: list[tuple[float, list[set[int]]]] = []
        self.happened: list[tuple[float, Event]] = []
        self.log: list[Entry] = []
        self.merge_s = FOREVER
        """when the first worker has ended its training"""
        words = [f"workers={story.workers}", f"steps={story.steps}", f"seed={story.seed}"]
        words += [f"averaging={story.method}", "merge.alone=true"]
        if story.private:
            words.append("work.data=private")
        if story.method in ("local-sgd", "diloco"):
            words.append("schedule.every=8")
        if story.method == "diloco":  # whose momentum would run ahead of the steps
            words += ["dynamics.momentum=0", "dynamics.lr=1"]
        self._config = configs.load(None, words)
        self._topology = self._config.make_topology()
        bits = BITS_PER_S[story.link]
        self.values = values or (4096 if bits else 192)
        self._settings = self._run_settings()
        self.limits = self._settings.limits
        self._rng = np.random.default_rng(story.seed)
        self._first = self._rng.normal(size=self.values).astype(np.float32)
        self._first -= self._first.mean()
        self._present: dict[int, Life] = {}
        self._pauses = Counter[int]()
        self._awake_s = defaultdict[int, float](float)
        self.planned = sum(map(self.size_at, range(story.steps)))
        self.links = Links(self._topology, Link(0.04), story.seed, header_bytes=0)
        if story.lossy:
            self.links = replace(self.links, **LOSSY)
        self.links.uplink_bps = bits and bits * self.values
        self.links.has_rare_beats = not story.quick_beats
        self.links.broken = Counter()
        self.links.partials = defaultdict(dict)
        slowness = [*map(story.slowness, range(story.workers))]
        self.cluster = Machines(
            [self._make(me, 0, LedgerStart()) for me in range(story.workers)],
            self.links,
            learner=None if story.divided else self._step,
            paces=[Pace(story.step_s * each, 0.05) for each in slowness],
            seed=story.seed,
            make=self._make,
            shares_progress=self._config.shares_progress and not (story.divided or story.private),
            encodes_heartbeats=False,
            has_late_jobs=True,
        )
        self._scripts = None
        if story.divided:
            fixed_s = [0.0] * (story.workers - 1) + [story.spare * SPARE_STEPS * story.step_s]
            whole_s = story.step_s * sum(1 / each for each in slowness[: -story.spare or None])
            wholes_s = [whole_s * each for each in slowness]
            saves = story.method != "all"  # which has a common model anyway
            self._scripts = Scripts(
                self.cluster, 256, story.steps, wholes_s, self._step, saves, fixed_s
            )

    @property
    def mixing_s(self) -> float:
        """The time in which a worker's changes reach its neighbours."""
        story = self.story
        peers = story.workers - 1
        bits = {"gossip": min(peers, 4), "all": 2 * peers, "pairs": 32 * min(peers, 4)}
        interval_s = 8 * story.step_s if story.method in ("local-sgd", "diloco") else 0.0
        return interval_s + bits.get(story.method, 32) * story.bit_s

    def _run_settings(self) -> Any:
        story = self.story
        settings = configured.run_settings(self._config, self.values, 4, remote=True)
        limits: dict[str, Any] = {}
        if story.link != "fast":
            limits |= LARGE
            if story.method == "gossip" or (story.method == "all" and story.seed % 2):
                limits["dense_from"] = 0
        if not story.quick_beats:
            limits |= SLOW if story.link == "slow" else CALM
        return replace(
            settings,
            limits=replace(settings.limits, **limits),
            places=self._config.places,
            shapes=MATRICES if story.link != "fast" and story.seed % 2 else (),
            checkpoint_every=story.steps // 4 if story.checkpoints else 0,
        )

    def _make(self, me: int, epoch: int, start: LedgerStart) -> Worker:
        config = self._config
        dynamics = config.make_dynamics()
        state = dynamics.initial(self._first.copy())
        trace: list[dict[str, Any]] = []
        driver = Driver(
            epoch,
            record=lambda each: each["event"] == "fault" and trace.append(each),
            store=ModelStore.of_array(state[0]),
        )
        schedule = config.make_schedule()
        with patch.object(tensors, "WIDE", 32):
            worker = Worker(me, self._topology, dynamics, schedule, state, self._settings, driver)
        worker.run_progress.training = Training(self.story.steps)
        if self.story.private:
            steps = self.story.steps
            site = Site(steps, steps * self.story.samples(me), steps)
            worker.run_progress.training = Training(steps, data=1 + me, site=site)
        worker.checkpoint = partial(self._checkpoint, worker)  # type: ignore[method-assign]
        self._present[me] = Life(worker, trace, was_away=start.is_resumed)
        self.lives.append(self._present[me])
        return worker

    def _checkpoint(self, worker: Worker, now_s: float) -> Any:
        tree = Worker.checkpoint(worker, now_s)
        self.log.append(Entry(now_s, "checkpoint", worker.me, tree["cut"]))
        return tree

    # training

    def size_at(self, step: float) -> float:
        """Return the size of a step, as a share of the first one's."""
        return float(LAST_RATE ** min(1, step / self.story.steps)) if self.story.decays else 1.0

    def _step(self, worker: Worker) -> None:
        me = worker.me
        progress = worker.run_progress
        size = self.size_at(progress.step)
        change = STEP * size * (1 + directions(self.values)[me] / 2)
        worker.slots.array[0] += change.astype(np.float32)
        self._present[me].trained += size
        share = progress.batch_share if self.story.divided else 0.0
        self.log.append(Entry(self.cluster.now_s, "step", me, progress.step, size, share))

    def held_in(self, model: Array) -> Array:
        """Return the training of each worker that `model` holds, and last that of all."""
        moved = (model.astype(float) - self._first) / STEP
        return np.append(2 * directions(self.values) @ moved / self.values, moved.mean())

    def _most_possible(self) -> float:
        """Return what a model can hold by now: one step after the other, at the highest speed."""
        steps = self.cluster.now_s / self.story.step_s
        if self.story.divided:  # which get faster when machines join
            steps = max(life.worker.run_progress.step for life in self.lives)
        if self.story.method == "pairs":  # where a machine that was away makes up for its steps
            return steps
        return sum(map(self.size_at, range(round(steps))))

    def _watch(self) -> None:
        cluster = self.cluster
        most = self._most_possible()
        for me, life in self._present.items():
            worker = life.worker
            if me in cluster.down:
                if cluster.down[me] not in (KILLED, ENDED) and not life.error:
                    life.error = cluster.down[me]
                    life.ended_s = cluster.died_s[me]
                    self._note_groups()
                continue
            merge = cluster.merges.get(me)
            if merge is not None and merge.result is not None and life.result is None:
                assert merge.started, "a training process takes the result only after that"
                life.result = merge.result.copy()
                life.result_s = cluster.now_s
                life.held = self.held_in(life.result)
                self.log.append(Entry(cluster.now_s, "result", me, life=life))
            if not worker.joining:
                model = worker.slots.array[0] if life.result is None else life.result
                if self.story.method == "all" and life.result is None:  # without unsent changes
                    model = np.concatenate(
                        [values for _, values in worker.method.mean_model.spans()]
                    )
                held = float(model.mean(dtype=float)) / STEP
                # While the default recovers, `held` includes changes that it has yet to send.
                if not (self.story.method == "all" and worker.means.replica.is_recovering):
                    life.peak = min(max(life.peak, held), self.planned)
                is_reading = self.story.method == "all" and not worker.means.replica.complete
                if is_reading and life.was_away:
                    life.peak = 0.0  # its own parameters stand in for the model that it reads
                if self.story.method == "pairs" and self.story.slowness(-1) > 1:
                    life.peak = 0.0  # its workers do not keep together, so their models differ
                # A common model that has taken back its side's updates gets them again.
                own = float(worker.slots.array[0].mean(dtype=float)) / STEP
                has_yielded = self.story.method == "all" and worker.means.replica.breaks.yields
                kept = max(held, own) if has_yielded and life.result is None else held
                life.fall = max(life.fall, life.peak - kept)
                life.ahead = max(life.ahead, held - most)
            if self._has_noticed_past(me) and cluster.now_s < self.merge_s:
                gossip = vars(worker.exchanges)
                edges = len(gossip.get("edges", ())) + len(gossip.get("kept", ()))
                life.edges = max(life.edges, edges)
                life.peers = max(life.peers, len(worker.peers))
            if merge is None and not worker.joining:
                self._watch_peers(life)
            if merge is not None and merge.closed and me not in cluster.paused:
                life.ended_s = cluster.now_s
                self._kill(me, ENDED)
        cluster.at(cluster.now_s + min(5.0, self.story.step_s), self._watch)

    def _has_noticed_past(self, me: int) -> bool:
        """Return whether a worker has been awake for long enough since the past machines died."""
        now_s = self.cluster.now_s
        if me in self.cluster.paused and self.story.past:
            self._awake_s[me] = now_s
        return now_s > max(self.story.past * PAST_S, self._awake_s[me]) + 2 * self.limits.dead_s

    def _watch_peers(self, life: Life) -> None:
        worker = life.worker
        now_s = self.cluster.now_s
        edges = vars(worker.exchanges).get("edges", {})
        first = self._topology.neighbours(worker.me) if worker.me < self.story.workers else ()
        if now_s < self.merge_s:
            life.new_edges = sum(bool(edges[k].model.generation) for k in first if k in edges)
        is_calm = now_s > self.groups[-1][0] + REUNION_S
        for other in self.cluster.alive if is_calm else ():
            is_missed = other != worker.me and worker.peers.is_dead(other)
            if is_missed and self.had_path(worker.me, other, now_s):
                life.missed = now_s, other

    def had_path(self, first: int, second: int, at_s: float) -> bool:
        """Return whether two workers could reach each other for long enough before `at_s`."""
        timeline = self.groups_between(at_s - REUNION_S, at_s)
        return all(any({first, second} <= group for group in groups) for groups in timeline)

    def groups_between(self, from_s: float, to_s: float) -> list[list[set[int]]]:
        """Return who could reach whom, for each stretch of that time."""
        ends_s = [*(since_s for since_s, _ in self.groups[1:]), FOREVER]
        return [
            groups
            for (since_s, groups), end_s in zip(self.groups, ends_s, strict=True)
            if since_s < to_s and end_s >= from_s
        ]

    # faults

    def play(self, until_s: float) -> World:
        """Play the story until all processes have ended, or to `until_s`."""
        story = self.story
        cluster = self.cluster
        for number in range(story.past):
            me = story.workers + number
            cluster.at(2 + PAST_S * number, partial(self._start, me))
            cluster.at(1.5 + PAST_S * (number + 1), partial(self._kill, me))
        self._note_groups()
        self._watch()
        self._plan([each for each in story.events if not each.in_merge])
        cluster.run(until_s, lambda c: self._has_begun_to_merge or len(c.down) == len(c.workers))
        self.merge_s = cluster.now_s
        self._plan([each for each in story.events if each.in_merge], self.merge_s)
        cluster.run(until_s, lambda c: len(c.down) == len(c.workers))
        self._watch()
        return self

    @property
    def _has_begun_to_merge(self) -> bool:
        return any(
            each.reductions or each.method.meetings for each in self.cluster.workers.values()
        )

    def _plan(self, events: list[Event], from_s: float = 0.0) -> None:
        for event in (outage for each in events for outage in each.outages()):
            self.cluster.at(from_s + event.at_s, partial(self._begin, event))

    def _begin(self, event: Event) -> None:
        cluster = self.cluster
        if event.kind == "resume":
            self._resume(event)
            return
        me = event.workers[0]
        end_s = cluster.now_s + event.for_s
        everyone = range(self.story.workers + self.story.past + len(self.story.events) + 8)
        others = [each for each in everyone if each not in event.workers]
        pairs = [*product(event.workers, others), *product(others, event.workers)]
        if event.kind in ("cut", "one-way"):
            pairs = [event.workers, event.workers[::-1]][: 1 + (event.kind == "cut")]
        if event.kind == "join":
            self._start(me)
        elif event.kind in ("kill", "restart"):
            if me not in cluster.alive or not self._has_model_besides(me):
                return
            self._kill(me)
            cluster.at(end_s, partial(self._start, me))
        elif event.kind != "freeze":
            self._break(pairs, 1)
            cluster.at(end_s + event.offline_s, partial(self._break, pairs, -1))
        if event.kind in ("sleep", "freeze"):
            self._pause(me, 1)
            cluster.at(end_s, partial(self._pause, me, -1))
        self.happened.append((cluster.now_s, event))

    def _resume(self, event: Event) -> None:
        """Kill all processes and resume them, if all are awake and have consistent checkpoints."""
        cluster = self.cluster
        if cluster.down or cluster.paused or self.merge_s < FOREVER:
            return
        cluster.resumed_s = cluster.now_s
        for me, span in cluster.resume_all().items():
            self.log.append(Entry(cluster.now_s, "restore", me, span.cut))
            if self._scripts:
                self._scripts.start(me, cluster.saved[me][-1]["progress"]["step"])
            if not me:
                self.happened.append((cluster.now_s, event))
        self._note_groups()

    def _has_model_besides(self, me: int) -> bool:
        founders = [each for each in self.cluster.alive if not self.cluster.workers[each].joining]
        return bool({*founders} - {me})

    def _start(self, me: int) -> None:
        """Start a process, unless a merge is complete: then the launchers refuse it."""
        if any(life.result is not None for life in self.lives):
            return
        self._pauses[me] = 0
        self.cluster.rejoin(me)
        for tree in self.cluster.saved[me][-1:]:
            self.log.append(Entry(self.cluster.now_s, "restore", me, tree["cut"]))
        if self._scripts:
            self._scripts.start(me)
        self._note_groups()

    def _kill(self, me: int, why: str = KILLED) -> None:
        if me in self.cluster.alive:
            self.cluster.kill(me, why)
            self.log.append(Entry(self.cluster.now_s, "kill", me))
            self._note_groups()

    def _break(self, pairs: list[Any], change: int) -> None:
        for pair in pairs:
            self.links.broken[pair] += change
        self._note_groups()

    def _pause(self, me: int, change: int) -> None:
        self._pauses[me] = max(0, self._pauses[me] + change)
        if self._pauses[me]:
            self.cluster.pause(me)
            self._present[me].was_away = True
        else:
            self.cluster.resume(me)
        self._note_groups()

    def _note_groups(self) -> None:
        awake = {*self.cluster.alive} - self.cluster.paused.keys()
        broken = self.links.broken
        graph = nx.empty_graph(awake)
        graph.add_edges_from(
            (i, j) for i, j in product(awake, awake) if not (broken[i, j] or broken[j, i])
        )
        self.groups.append((self.cluster.now_s, [*nx.connected_components(graph)]))
