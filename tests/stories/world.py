"""Plays a story with the settings of a run between machines, and notes what the checks need.

Each step adds about `STEP` to every value, so the mean of a model counts the steps that it holds.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import networkx as nx
import numpy as np

from decent import config as configs
from decent.simulation.cluster import Cluster, Pace
from decent.simulation.network import Network
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Packet, Worker
from decent.worker.gossip import blocks
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP, Mix, Partial, Training
from tests.stories.story import BITS_PER_S, FOREVER, PAST_S, Event, Story
from tests.worker.swarm import Scripts

STEP = 0.001
LAST_RATE = 0.2
"""the share of their first size to which steps decay"""
LARGE = {"chunk": GROUP, "gossip_piece": 4 * GROUP, "merges_whole": False}
"""On limited links, a model of 4,096 values gets the pieces of a large one."""
MATRICES = ((32, 32),) * 4
"""With an odd seed, its pieces count as wide matrices, so that gossip can send factors."""
CALM = {"beat_s": 2.5, "silent_s": 6.0, "retry_s": 5.0}
SLOW = {"beat_s": 5.0, "silent_s": 11.0, "dead_s": 30.0, "retry_s": 10.0, "retry_least_s": 4.0}
REUNION_S = 45.0
"""in which workers with a path between them find each other"""
ENDED = "ended"
KILLED = "killed"


class Links(Network):
    """Loses all messages in the `broken` directions. The padding of short pieces takes no time."""

    broken: Counter[tuple[int, int]]
    partials: defaultdict[int, set[tuple[Any, ...]]]
    """by worker, the chunks that it has given to each attempt at the merge"""

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        message = packet.message
        if isinstance(message, Partial) and message.round == 0:
            self.partials[message.src].add((message.dead, message.chunk))
        if self.broken[message.src, message.dst]:
            return []
        if isinstance(message, Mix) and message.terms.layers in (1, 2):
            nbytes = (message.terms.layers * GROUP + 32) * LARGE["gossip_piece"] // GROUP // 8
            packet = packet._replace(payload=packet.payload[:nbytes])
        return super().arrivals(packet, now_s)


@dataclass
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


class World:
    """The cluster of a `story`. `groups` lists who could reach whom, from each time on."""

    def __init__(self, story: Story) -> None:
        self.story = story
        self.lives: list[Life] = []
        self.groups: list[tuple[float, list[set[int]]]] = []
        self.happened: list[tuple[float, Event]] = []
        self.merge_s = FOREVER
        """when the first worker has ended its training"""
        words = [f"workers={story.workers}", f"steps={story.steps}", f"seed={story.seed}"]
        words += [f"averaging={story.method}", "merge.alone=true"]
        if story.method in ("local-sgd", "diloco"):
            words.append("schedule.every=8")
        if story.method == "diloco":  # whose momentum would run ahead of the steps
            words += ["dynamics.momentum=0", "dynamics.lr=1"]
        self._config = configs.load(None, words)
        self._topology = self._config.make_topology()
        bits = BITS_PER_S[story.link]
        self.values = 4096 if bits else 64
        self._settings = self._run_settings()
        self.limits = self._settings.limits
        self._rng = np.random.default_rng(story.seed)
        self._first = self._rng.normal(size=self.values).astype(np.float32)
        self._first -= self._first.mean()
        self._present: dict[int, Life] = {}
        self._pauses = Counter[int]()
        self._awake_s = defaultdict[int, float](float)
        self._planned = sum(map(self.size_at, range(story.steps)))
        self.links = Links(self._topology, Link(0.04), story.seed, header_bytes=0)
        self.links.uplink_bps = bits and bits * self.values
        self.links.broken = Counter()
        self.links.partials = defaultdict(set)
        slowness = [1.0] * (story.workers - 1) + [story.slower]
        self.cluster = Cluster(
            [self._make(me) for me in range(story.workers)],
            self.links,
            learner=None if story.divided else self._step,
            paces=[Pace(story.step_s * each, 0.05) for each in slowness],
            seed=story.seed,
            make=self._make,
            shares_progress=self._config.shares_progress and not story.divided,
            encodes_heartbeats=False,
        )
        self._scripts = None
        if story.divided:
            whole_s = story.step_s * sum(1 / each for each in slowness)
            wholes_s = [whole_s * each for each in slowness]
            saves = story.method != "all"  # which has a common model anyway
            self._scripts = Scripts(self.cluster, 256, story.steps, wholes_s, self._step, saves)

    def _run_settings(self) -> Any:
        story = self.story
        settings = configured.run_settings(self._config, self.values, 4, remote=True)
        limits: dict[str, Any] = {"wait": 0.0}
        if story.link != "fast":
            limits |= LARGE
            if story.method == "gossip":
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

    def _make(self, me: int, epoch: int = 0, lines: int | None = None) -> Worker:
        config = self._config
        dynamics = config.make_dynamics()
        state = dynamics.initial(self._first.copy())
        trace: list[dict[str, Any]] = []
        driver = Driver(epoch, record=lambda each: each["event"] == "fault" and trace.append(each))
        schedule = config.make_schedule()
        with patch.object(blocks, "WIDE", 32):
            worker = Worker(me, self._topology, dynamics, schedule, state, self._settings, driver)
        worker.run_progress.training = Training(self.story.steps)
        self._present[me] = Life(worker, trace, was_away=lines is not None)
        self.lives.append(self._present[me])
        return worker

    # training

    def size_at(self, step: float) -> float:
        """Return the size of a step, as a share of the first one's."""
        return float(LAST_RATE ** min(1, step / self.story.steps)) if self.story.decays else 1.0

    def _step(self, worker: Worker) -> None:
        size = self.size_at(worker.run_progress.step)
        change = STEP * size * (1 + self._rng.normal(size=self.values) / 2)
        worker.slots.array[0] += (change - change.mean() + STEP * size).astype(np.float32)
        self._present[worker.me].trained += size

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
            if not worker.joining:
                model = worker.slots.array[0] if life.result is None else life.result
                if self.story.method == "all" and life.result is None:  # without unsent changes
                    model = np.concatenate([values for _, values in worker.common_pieces()])
                held = float(model.mean(dtype=float)) / STEP
                # While the default catches up, `held` includes changes that it has yet to send.
                if not (self.story.method == "all" and worker.means.replica.catches_up):
                    life.peak = min(max(life.peak, held), self._planned)
                is_reading = self.story.method == "all" and not worker.means.replica.complete
                if is_reading and life.was_away:
                    life.peak = 0.0  # its own parameters stand in for the model that it reads
                life.fall = max(life.fall, life.peak - held)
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
        ends_s = [*(since_s for since_s, _ in self.groups[1:]), FOREVER]
        return all(
            any({first, second} <= group for group in groups)
            for (since_s, groups), end_s in zip(self.groups, ends_s, strict=True)
            if since_s < at_s and end_s > at_s - REUNION_S
        )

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
        return any(each.reductions or each.meetings for each in self.cluster.workers.values())

    def _plan(self, events: list[Event], from_s: float = 0.0) -> None:
        for event in events:
            self.cluster.at(from_s + event.at_s, partial(self._begin, event))

    def _begin(self, event: Event) -> None:
        cluster = self.cluster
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

    def _has_model_besides(self, me: int) -> bool:
        founders = [each for each in self.cluster.alive if not self.cluster.workers[each].joining]
        return bool({*founders} - {me})

    def _start(self, me: int) -> None:
        """Start a process, unless a merge is complete: then the launchers refuse it."""
        if any(life.result is not None for life in self.lives):
            return
        self._pauses[me] = 0
        self.cluster.rejoin(me)
        if self._scripts:
            self._scripts.start(me)
        self._note_groups()

    def _kill(self, me: int, why: str = KILLED) -> None:
        if me in self.cluster.alive:
            self.cluster.kill(me, why)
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
        awake = {*self.cluster.alive} - self.cluster.paused
        broken = self.links.broken
        graph = nx.empty_graph(awake)
        graph.add_edges_from(
            (i, j) for i, j in product(awake, awake) if not (broken[i, j] or broken[j, i])
        )
        self.groups.append((self.cluster.now_s, [*nx.connected_components(graph)]))
