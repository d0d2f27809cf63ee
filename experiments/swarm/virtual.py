"""Gossip under churn in virtual time: a step takes ten seconds, and an uplink carries one bit for
each parameter meanwhile. Each machine trains on batches of its own, as under torchft."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from problems import Learner
from trainings import small_problem
from virtual_workers import JITTER

from decent import config as configs
from decent.inputs.churn import Change, Churn, read_churn
from decent.runtime.shared.network_model import Network
from decent.schedule import stream
from decent.simulation.churn import ChurnReplay
from decent.simulation.cluster import Cluster, Pace
from decent.store import ModelStore
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Packet, Worker
from decent.worker.wire.messages import GROUP, Mix, Training

STEP_S = 10.0
LR = 0.1
COMPRESSION = 4
"""Traces are replayed so many times faster, which makes them harder."""
LIMITS = {
    "chunk": GROUP,
    "dense_from": 0,
    "gossip_piece": 10 * GROUP,
    "beat_s": 2.5,
    "silent_s": 6.0,
}
"""A small model gets the code and the chunks of a large one. Rare heartbeats save computing."""


class Result(NamedTuple):
    loss: float
    useful: float
    """the share of the living machines' time in steps that have reached another worker"""
    machines: float
    """alive, on average"""
    joining_steps: float
    """from a machine's start to its first step, on average"""
    failures: int
    """workers that have ended without being killed"""
    merge_steps: float
    """from the last step until a worker has the merged model"""
    lost_in_merge: int


def failures_every(steps_apart: float, workers: int, steps: int, seed: int) -> Churn:
    """Return a trace in which a random worker fails at regular times, and starts again at once.

    It lasts twice as long as the training, so it goes on during the merge.
    """
    count = int(2 * steps / steps_apart)
    victims = stream(seed, "failures").integers(workers, size=count).tolist()
    changes = [
        Change(number * steps_apart * STEP_S, joins, worker)
        for number, worker in enumerate(victims, 1)
        for joins in (False, True)
    ]
    return Churn(workers, workers, tuple(changes))


def alone(steps: int, seed: int, batches: int = 1) -> float:
    """Return the loss of one machine, or of all-reduce over so many `batches`."""
    learner = Learner(small_problem("images"), LR, steps, seed, batches=batches)
    for _ in range(steps):
        learner.step()
    return learner.loss_of(learner.vector)


class ChurnedRun:
    """One training under `churn`. A new process needs `start_s` before it greets anybody."""

    def __init__(self, churn: Churn, steps: int, seed: int, start_s: float = STEP_S) -> None:
        words = [
            f"workers={churn.workers}",
            f"steps={steps}",
            "averaging=gossip",
            "merge.alone=true",
        ]
        self._config = configs.load(None, [*words, f"seed={seed}"])
        self._topology = self._config.make_topology()
        self._churn = churn
        self._start_s = start_s
        self._learners: dict[int, Learner] = {}
        self._made: dict[Worker, int] = {}  # steps
        self._workers: list[Worker] = []  # all that were ever started
        self._joining_s: list[float] = []
        self._started_s: dict[int, float] = {}
        self._ended_s = 0.0
        workers = [self._make_worker(me) for me in range(churn.workers)]
        values = workers[0].slots.values
        network = Links(
            self._topology, Link(0.04), seed, uplink_bps=values / STEP_S, header_bytes=0
        )
        network.sizes = [
            span.stop - span.start for span in workers[0].exchanges.edges[1].model.z.spans
        ]
        self.cluster = Cluster(
            workers,
            network,
            learner=self._step,
            paces=[Pace(STEP_S, JITTER)],
            seed=seed,
            make=self._make_worker,
            shares_progress=True,
            encodes_heartbeats=False,
            absent=churn.absent_at_start,
        )
        ChurnReplay(self.cluster, _with_late_starts(churn, start_s), before=lambda: None)

    def _make_worker(self, me: int, epoch: int = 0, ledger_start: object = None) -> Worker:
        config = self._config
        learner = Learner(small_problem("images"), LR, config.steps, config.seed, me + 1000 * epoch)
        settings = configured.run_settings(config, learner.vector.size, 4, remote=True)
        settings = replace(settings, limits=replace(settings.limits, **LIMITS))
        dynamics = config.make_dynamics()
        state = dynamics.initial(learner.vector)
        driver = Driver(epoch, store=ModelStore.of_array(state[0]))
        schedule = config.make_schedule()
        worker = Worker(me, self._topology, dynamics, schedule, state, settings, driver)
        worker.run_progress.training = Training(config.steps)
        self._learners[me] = learner
        self._workers.append(worker)
        if epoch:
            self._started_s[me] = self.cluster.now_s - self._start_s
        return worker

    def _step(self, worker: Worker) -> None:
        """Make a step on the model as it was when the step began, as a real worker does."""
        learner = self._learners[worker.me]
        parameters = worker.slots.array[0]
        if worker.me in self._started_s:
            self._joining_s.append(self.cluster.now_s - STEP_S - self._started_s.pop(worker.me))
            learner.vector[:] = parameters
        learner.done = worker.run_progress.step
        parameters -= learner.vector
        learner.step()
        parameters += learner.vector
        learner.vector[:] = parameters
        self._made[worker] = self._made.get(worker, 0) + 1
        self._ended_s = self.cluster.now_s

    def run(self) -> Result:
        until_s = 2 * STEP_S * self._config.steps + 1000
        cluster = self.cluster.run(until_s, _has_result)
        merge_s = cluster.now_s - self._ended_s
        cluster.run(until_s)
        if waiting := [me for me in cluster.alive if cluster.merges[me].result is None]:
            raise TimeoutError(f"workers {waiting} have no merged model after {until_s:g} s")
        [model] = {cluster.merges[me].result.tobytes() for me in cluster.alive}
        merged = [cluster.workers[me] for me in cluster.merges[cluster.alive[0]].among]
        losses_s = [each.at_s - self._ended_s for each in self._churn.changes if not each.joins]
        useful = 0
        for worker, steps in self._made.items():
            unshared = worker.context.clock.steps - worker.context.stats.shared_steps
            useful += steps if worker in merged else steps - unshared
        living_s = machine_seconds(self._churn, self._ended_s)
        return Result(
            self._learners[0].loss_of(np.frombuffer(model, np.float32)),
            useful * STEP_S / living_s,
            living_s / self._ended_s,
            fmean(self._joining_s or [0]) / STEP_S,
            sum(each.context.fatal is not None for each in self._workers),
            merge_s / STEP_S,
            sum(0 < each < merge_s for each in losses_s),
        )


def _has_result(cluster: Cluster) -> bool:
    return any(each.result is not None for each in cluster.merges.values())


class Links(Network):
    """Links that do not count the padding of short pieces of these `sizes`."""

    sizes: list[int]

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        message = packet.message
        if isinstance(message, Mix) and message.terms.layers in (1, 2):
            nbytes = (message.terms.layers * GROUP + 32) * self.sizes[message.chunk] // GROUP // 8
            packet = packet._replace(payload=packet.payload[:nbytes])
        return super().arrivals(packet, now_s)


def machine_seconds(churn: Churn, until_s: float) -> float:
    """Return the sum of the times for which each machine is there."""
    later = (max(0.0, until_s - each.at_s) * (1 if each.joins else -1) for each in churn.changes)
    return churn.first * until_s + sum(later)


def _with_late_starts(churn: Churn, start_s: float) -> Churn:
    """Return `churn` with each join `start_s` later, unless the machine is lost by then."""
    changes = []
    next_s: dict[int, float] = {}
    for each in reversed(churn.changes):
        if not each.joins:
            changes.append(each)
            next_s[each.worker] = each.at_s
        elif each.at_s + start_s < next_s.get(each.worker, math.inf):
            changes.append(each._replace(at_s=each.at_s + start_s))
    changes.sort()
    numbers = *range(churn.first), *(each.worker for each in changes)
    return replace(churn, changes=tuple(changes), names=tuple(map(str, numbers)))


def fail_regularly(steps: int = 200, seeds: Sequence[int] = (1, 2)) -> Iterator[dict[str, Any]]:
    """Yield rows for 30 workers with the two rates of failures that torchft has published."""
    for seed in seeds:
        for apart in (5.5, 1.4):
            yield _row(
                f"every {apart} steps, seed {seed}",
                failures_every(apart, 30, steps, seed),
                steps,
                seed,
            )


def replay(traces: Sequence[Path]) -> Iterator[dict[str, Any]]:
    """Yield a row for each trace. The training ends ten steps before its last line."""
    for path in traces:
        churn = read_churn(path)
        changes = tuple(each._replace(at_s=each.at_s / COMPRESSION) for each in churn.changes)
        yield _row(
            path.name, replace(churn, changes=changes), round(changes[-1].at_s / STEP_S) - 10, 1
        )


def _row(name: str, churn: Churn, steps: int, seed: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    result = ChurnedRun(churn, steps, seed).run()
    machines = round(result.machines)
    return {
        "churn": name,
        "machines": machines,
        "useful share": result.useful,
        "steps to join": result.joining_steps,
        "other failures": result.failures,
        "steps to merge": result.merge_steps,
        "lost meanwhile": result.lost_in_merge,
        "loss": result.loss,
        "without faults": _without_faults(machines, steps, seed),
        "all-reduce without faults": alone(steps, seed, machines),
        "one machine": alone(steps, seed),
    }


@cache
def _without_faults(workers: int, steps: int, seed: int) -> float:
    return ChurnedRun(Churn(workers, workers, ()), steps, seed).run().loss
