"""Run the workers of a real run in virtual time, over modelled uplinks. A step takes a second.

Only payloads count against a link: the small models stand for large ones, whose headers are
negligible.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch

from decent import config as configs
from decent.learning.fingerprint import declared_fingerprint
from decent.learning.scaled_rates import ScaledRates, joint_lr_scaling_power
from decent.learning.shared_moments import SharedMoments
from decent.learning.site_norms import SiteNorms, needs_site_norms
from decent.learning.site_statistics import SiteStatistics
from decent.runtime.shared.network_model import Network
from decent.simulation.cluster import Cluster, Fault, Pace
from decent.store import ModelStore
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Packet, Worker
from decent.worker.gossip.edge import PIECES
from decent.worker.memos import STATISTICS
from decent.worker.slots import Array
from decent.worker.wire.messages import GROUP, Mix, Part, Site, Training

JITTER = 0.03
"""of the duration of a step"""

Bottlenecks = Callable[[int, int], Iterable[tuple[str, float]]]


class Learner(Protocol):
    """The training of one worker. Its parameters are in `vector`, and it is at step `done`."""

    vector: Array
    optimizer: torch.optim.Optimizer
    done: int

    def step(self) -> None: ...


class Outcome(NamedTuple):
    """The merged `model`, which is None if the run has diverged."""

    model: Array | None
    seconds: float
    bytes_sent: int
    connections: int
    """the most peers that one worker has sent to"""
    prompt: float
    """the share of the steps whose exchanges were complete before the next"""
    end_s: float
    """from the last step to the merged model"""


@dataclass
class ScaledLinks(Network):
    """Links that do not count the padding of a short piece of gossip, which a large model lacks."""

    piece: int = 0
    """the values in such a piece; 0 if the pieces are those of a real run"""
    pairs: set[tuple[int, int]] = field(default_factory=set)

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        message = packet.message
        self.pairs.add((message.src, message.dst))
        if self.piece and isinstance(message, Mix) and message.terms.layers in (1, 2):
            nbytes = (message.terms.layers * GROUP + 32) * self.piece // GROUP // 8
            packet = packet._replace(payload=packet.payload[:nbytes])
        return super().arrivals(packet, now_s)


def train(
    learners: Sequence[Learner],
    words: Sequence[str],
    *,
    steps: int,
    bits: float,
    seed: int,
    speeds: Sequence[float] = (),
    round_trip_s: float = 0.08,
    is_divided: bool = False,
    bottlenecks: Bottlenecks = lambda src, dst: (),
    pieces: int = PIECES,
    shapes: tuple[tuple[int, ...], ...] = (),
    deaths: int = 0,
    lengths: Sequence[int] = (),
    samples: Sequence[int] = (),
    before_step: Callable[[Worker], None] = lambda worker: None,
    **limits: Any,
) -> Outcome:
    """Train with the settings `words`, on uplinks of so many `bits` per parameter and step.

    As in a real run, what arrives during a step reaches the model only after that step, unless
    the worker has waited for it. Gossip sends a model in so many `pieces`; with 0, in those
    of a real run. Its parameters have these `shapes`. `limits` replace fields of the workers'
    `Limits`. A batch that `is_divided` has equal parts.
    `bottlenecks` returns the name and the bits of each further queue between two workers.
    The last `deaths` workers are killed at equal intervals. With private data, each site has so
    many `samples`, and spreads the number of steps in `lengths` over the `steps` of the longest.
    """
    config = configs.load(None, [f"workers={len(learners)}", f"steps={steps}", *words])
    moments = [SharedMoments([each.optimizer]) for each in learners if config.has_sites]
    workers = _workers(config, learners, bits, seed, pieces, shapes, limits)
    stepped_s = [0.0]
    part = Part(1 / len(workers)) if is_divided else None
    lengths = lengths or [steps] * len(workers)
    samples = samples or lengths
    for worker in workers:
        data = declared_fingerprint(config, worker.me)
        site = Site(lengths[worker.me], samples[worker.me], steps) if config.has_sites else None
        worker.run_progress.training = Training(steps, data=data, part=part, site=site)
        optimizers = [learners[worker.me].optimizer]
        rates = ScaledRates(optimizers, lambda worker=worker: worker.progress)
        rates.pace = worker.run_progress.pace
        worker.context.set_lr_factor = rates.set_factor
    statistics = []
    if config.work.data == "private":
        statistics += [_site_statistics(worker, len(workers)) for worker in workers]
    norms = _site_norms(config, learners, statistics, samples)

    def step(worker: Worker) -> None:
        learner = learners[worker.me]
        before_step(worker)
        stepped_s[0] = cluster.now_s
        tick = worker.run_progress.step
        length = lengths[worker.me]
        learner.done = math.ceil(tick * length / steps)
        parameters = worker.slots.array[0]
        if learner.done * steps // length == tick:  # otherwise the site is idle
            parameters -= learner.vector
            learner.step()
            parameters += learner.vector
            if moments:
                sent = worker.context.stats.bytes_sent / (len(workers) - 1)
                moments[worker.me].exchange(statistics[worker.me], samples[worker.me], sent)
        learner.vector[:] = parameters
        if norms:
            norms[worker.me].after_tick()

    def begin_step(worker: Worker) -> None:
        learners[worker.me].vector[:] = worker.slots.array[0]

    values = learners[0].vector.size
    network = ScaledLinks(
        config.make_topology(),
        Link(round_trip_s / 2),
        seed,
        uplink_bps=bits * values,
        bottlenecks=lambda *pair: [(name, each * values) for name, each in bottlenecks(*pair)],
        header_bytes=0,
        piece=workers[0].slots.chunk if pieces else 0,
    )
    cluster = Cluster(
        workers,
        network,
        learner=step,
        paces=[Pace(1 / speed, JITTER) for speed in speeds or [1.0] * len(learners)],
        seed=seed,
        faults=[_death(len(workers) - k, k * steps / (deaths + 1)) for k in range(1, deaths + 1)],
        shares_progress=config.shares_progress,
        on_progress=begin_step,
        encodes_heartbeats=False,
        has_late_jobs=True,
    )
    cluster.run(until=_all_have_the_model)
    for each in norms:
        each.close()
    model = cluster.merges[0].result if len(cluster.alive) == len(learners) - deaths else None
    connections = max(Counter(src for src, _ in network.pairs).values(), default=0)
    prompt = sum(each.context.stats.prompt_steps for each in workers) / steps / len(workers)
    end_s = cluster.now_s - stepped_s[0]
    return Outcome(model, cluster.now_s, network.bytes_carried, connections, prompt, end_s)


def _site_statistics(worker: Worker, sites: int) -> SiteStatistics:
    others = [each for each in range(sites) if each != worker.me]
    memos = worker.memos
    send = partial(memos.send, others, STATISTICS)
    return SiteStatistics(worker.me, send, memos.statistics.take, memos.chunk_bytes)


def _site_norms(
    config: configs.Config,
    learners: Sequence[Any],
    statistics: Sequence[SiteStatistics],
    samples: Sequence[int],
) -> list[SiteNorms]:
    """Correct the batch norm of sites that have a `model`."""
    model = getattr(learners[0], "model", None)
    if not (statistics and model is not None and needs_site_norms(model, config)):
        return []
    return [
        SiteNorms(each.model, own, partial(float, count))
        for each, own, count in zip(learners, statistics, samples, strict=True)
    ]


def _death(worker: int, at_s: float) -> Fault:
    return Fault(at_s, f"worker {worker} dies", lambda cluster: cluster.kill(worker))


def _workers(
    config: configs.Config,
    learners: Sequence[Learner],
    bits: float,
    seed: int,
    pieces: int,
    shapes: tuple[tuple[int, ...], ...],
    changes: dict[str, Any],
) -> list[Worker]:
    topology = config.make_topology()
    dynamics = config.make_dynamics()
    values = learners[0].vector.size
    settings = replace(
        configured.run_settings(config, values, 4, remote=True),
        seed=seed,
        shapes=shapes,
        lr_power=joint_lr_scaling_power(config.make_schedule(), [learners[0].optimizer]),
    )
    if config.exchange.codec == "sign" and pieces:
        # As a large model, it has the dense code and many pieces.
        chunk = GROUP * math.ceil(values / GROUP / pieces)
        limits = replace(settings.limits, chunk=chunk, dense_from=0, gossip_piece=GROUP)
        settings = replace(settings, limits=replace(limits, beat_s=4.0, silent_s=20.0, dead_s=60.0))
    elif config.schedule.name != "continuous" and pieces:
        # Chunks are scaled down with the model, so that one takes a second at most.
        chunk = min(settings.limits.chunk, max(256, round(bits * values / 32)))
        limits = replace(settings.limits, chunk=chunk, beat_s=2.0, silent_s=20.0, dead_s=60.0)
        settings = replace(settings, limits=limits)
    else:
        # Heartbeats would take half of the computing time.
        limits = replace(settings.limits, beat_s=4.0, silent_s=20.0, dead_s=60.0)
        settings = replace(settings, limits=limits)
    settings = replace(settings, limits=replace(settings.limits, **changes))
    workers = []
    for me, learner in enumerate(learners):
        state = dynamics.initial(learner.vector)
        driver = Driver(store=ModelStore.of_array(state[0]))
        schedule = config.make_schedule()
        workers.append(Worker(me, topology, dynamics, schedule, state, settings, driver))
    return workers


def _all_have_the_model(cluster: Cluster) -> bool:
    merges = cluster.merges
    living = (me for me in cluster.workers if me not in cluster.down)
    return all(me in merges and merges[me].result is not None for me in living)
