"""Real workers with random steps on modelled links, in virtual time. A step takes a second."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from decent import config as configs
from decent.runtime.shared.network_model import Network
from decent.simulation.cluster import Cluster, Pace
from decent.store import ModelStore
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Packet, Worker
from decent.worker.wire import messages as m

VALUES = 16384
LIMITS = {
    "chunk": 2048,
    "gossip_piece": 8192,
    "least_pieces": 2,
    "dense_from": 0,
    "beat_s": 1.0,
    "merges_whole": False,
}


@dataclass
class WatchedNetwork(Network):
    packets: list[Packet] = field(default_factory=list)
    """all that have a payload"""

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        if packet.payload is not None:
            self.packets.append(packet)
        return super().arrivals(packet, now_s)


class LinkedRun:
    """Workers that divide their batches, with uplinks of so many `bits` per parameter and step."""

    def __init__(
        self,
        *words: str,
        steps_s: Sequence[float] = (1, 1, 1, 1),
        bits: float = 100,
        latency_s: float = 0.001,
        jitter: float = 0.01,
        **limits: Any,
    ) -> None:
        n = len(steps_s)
        config = configs.load(None, [f"workers={n}", "steps=30", *words])
        topology = config.make_topology()
        dynamics = config.make_dynamics()
        settings = configured.run_settings(config, VALUES, 4, remote=True)
        settings = replace(settings, limits=replace(settings.limits, **LIMITS | limits))
        self._random = np.random.default_rng(0)
        start = self._random.normal(size=VALUES).astype(np.float32)
        self.workers = []
        for me in range(n):
            state = dynamics.initial(start)
            driver = Driver(store=ModelStore.of_array(state[0]))
            schedule = config.make_schedule()
            self.workers.append(Worker(me, topology, dynamics, schedule, state, settings, driver))
        for worker in self.workers:
            worker.run_progress.training = m.Training(config.steps, part=m.Part(1 / n))
        self.stats = [each.context.stats for each in self.workers]
        self.models = defaultdict[int, list[np.ndarray]](list)
        """by step, those with which the workers have begun the next"""
        self.waits_s = defaultdict[int, list[float]](list)
        self._stepped_s = dict.fromkeys(range(n), 0.0)
        self.network = WatchedNetwork(
            topology, Link(latency_s), uplink_bps=bits * VALUES, header_bytes=0
        )
        self.cluster = Cluster(
            self.workers,
            self.network,
            learner=self._step,
            paces=[Pace(each, jitter) for each in steps_s],
            on_progress=self._begin_step,
        )

    def _step(self, worker: Worker) -> None:
        worker.slots.array[0] += self._random.normal(0, 1e-3, VALUES)
        self._stepped_s[worker.me] = self.cluster.now_s

    def _begin_step(self, worker: Worker) -> None:
        if step := worker.context.clock.steps:
            self.models[step].append(worker.slots.array[0].copy())
            self.waits_s[worker.me].append(self.cluster.now_s - self._stepped_s[worker.me])

    def run(self) -> LinkedRun:
        """Run to the end, and check that the survivors have one model."""
        cluster = self.cluster.run(10_000)
        assert {*cluster.down.values()} <= {"killed"}
        assert len({cluster.merges[me].result.tobytes() for me in cluster.alive}) == 1
        return self
