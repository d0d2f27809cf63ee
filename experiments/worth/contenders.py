"""The ways to train on several machines, in virtual time. A local step takes one second.

Each contender returns the loss of its final model, and the seconds from the first step to that
model. Only payloads count against a link, for all contenders alike: the small models stand for
large ones, whose headers are negligible.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import virtual_workers
from problems import Learner, problem_of
from virtual_workers import ROUND_TRIP_S

from decent.schedule import stream
from decent.worker.continuous import sparse
from decent.worker.continuous.common import UNIT
from decent.worker.slots import Array

MIXING = 0.05
"""how far the two sequences of A²CiD² approach each other in a step"""
BLOCK = 4096
"""values that share a scale, or among which the largest are selected"""


@dataclass(frozen=True)
class Run:
    """One training. `bits` is each worker's uplink per parameter and step, and `option` the one
    setting that a contender has apart from the learning rate."""

    problem: str
    contender: str
    steps: int
    lr: float
    seed: int
    workers: int = 1
    bits: float = 0.0
    option: float = 0.0
    speeds: str = ""
    """of the workers, such as "1, 0.2"; by default all have 1"""
    data: str = "same"
    """the value of `work.data`"""

    def paces(self) -> list[float]:
        """Return the speed of each worker."""
        return (
            [float(each) for each in self.speeds.split(",")]
            if self.speeds
            else [1.0] * self.workers
        )

    def learners(self) -> list[Learner]:
        problem = problem_of(self.problem)
        return [Learner(problem, self.lr, self.steps, self.seed, me) for me in range(self.workers)]

    def all_reduce_s(self, bits: float) -> float:
        """Return the time of a mean of so many bits for each parameter, in two hops."""
        return 2 * (self.workers - 1) / self.workers * bits / self.bits + ROUND_TRIP_S


class Result(NamedTuple):
    loss: float
    seconds: float


def data_parallel(run: Run) -> Result:
    """Train with the batches of all workers in each step, over a free network. With one worker,
    that is one machine alone."""
    learner = Learner(problem_of(run.problem), run.lr, run.steps, run.seed, batches=run.workers)
    for _ in range(run.steps):
        learner.step()
    return Result(learner.loss_of(learner.vector), run.steps)


def data_parallel_s(run: Run) -> float:
    """Return its time over the link: gradients have 16 bits, and are sent during the step."""
    return run.steps * max(1.0, run.all_reduce_s(16))


def streaming_diloco(run: Run) -> Result:
    """Average one of 8 fragments of the model after another, in 4 bits, as often as the link allows
    (Douillard et al., arXiv 2501.18512). A mean arrives when the next fragment leaves. It is
    followed by an outer step with Nesterov's momentum `option`; half of the local values are kept.

    A slow worker makes as many local steps as its speed allows, and counts by them.
    """
    learners = run.learners()
    outer = learners[0].vector.copy()
    momentum = np.zeros_like(outer)
    edges = np.linspace(0, outer.size, 9).astype(int)
    fragment_s = run.all_reduce_s(4 / 8) - ROUND_TRIP_S
    arriving: list[tuple[float, slice, Array]] = []
    sent = 0

    def mean(changes: list[Array]) -> Array:
        return np.average(changes, axis=0, weights=np.float32(run.paces()))

    def outer_step(part: slice, change: Array) -> None:
        momentum[part] = run.option * momentum[part] + change
        outer[part] += 0.7 * (change + run.option * momentum[part])

    for step in range(1, run.steps + 1):
        for learner, speed in zip(learners, run.paces(), strict=True):
            if int(step * speed) > int((step - 1) * speed):
                learner.done = step - 1
                learner.step()
        while arriving and arriving[0][0] <= step:
            _, part, change = arriving.pop(0)
            outer_step(part, change)
            for learner in learners:
                learner.vector[part] = (learner.vector[part] + outer[part]) / 2
        while sent * fragment_s < step and len(arriving) < 8:
            part = slice(edges[sent % 8], edges[sent % 8 + 1])
            changes = [_rounded(each.vector[part] - outer[part], 7) for each in learners]
            sent += 1
            arrival_s = max(step, sent * fragment_s) + ROUND_TRIP_S
            arriving.append((arrival_s, part, mean(changes)))

    # It ends with the outer parameters, or with one more mean if that takes under 5 % of the time.
    last_s = run.all_reduce_s(4)
    if last_s < 0.05 * run.steps:
        changes = [_rounded(each.vector - outer, 7) for each in learners]
        return Result(learners[0].loss_of(outer + mean(changes)), run.steps + last_s)
    for _, part, change in arriving:
        outer_step(part, change)
    return Result(learners[0].loss_of(outer), max(run.steps, sent * fragment_s))


def diloco_without_the_slow(run: Run) -> Result:
    """Train with the fastest workers only."""
    fast = replace(run, workers=run.paces().count(1.0), speeds="")
    return streaming_diloco(fast) if fast.workers > 1 else data_parallel(fast)


def sparse_loco(run: Run) -> Result:
    """Every 15 steps, send the largest entries of an error memory in 2 bits (Sarfi et al., arXiv
    2508.15706); more often if the link then carries all of them. The memory decays by 0.95, and the
    outer step has the length `option`.

    The paper's workers wait for each other's messages. Here these arrive at once, and are yet as
    large as the link carries in a round, with positions at their entropy. That favours it.
    """
    every = min(15, math.ceil(2 * (run.workers - 1) / run.bits))
    learners = run.learners()
    outer = learners[0].vector.copy()
    memories = np.zeros((run.workers, outer.size), np.float32)
    shares = np.linspace(1 / BLOCK, 1 - 1 / BLOCK, BLOCK - 1)
    bits = 2 * shares - shares * np.log2(shares) - (1 - shares) * np.log2(1 - shares)
    allowed = run.bits * every / (run.workers - 1)
    share = 1.0 if allowed >= 2 else shares[np.argmax(bits > allowed)]
    for step in range(1, run.steps + 1):
        for learner in learners:
            learner.step()
        if step % every and step < run.steps:
            continue
        total = np.zeros_like(outer)
        for learner, memory in zip(learners, memories, strict=True):
            memory *= 0.95
            memory += learner.vector - outer
            for start in range(0, outer.size, BLOCK):
                block = memory[start : start + BLOCK]
                largest = np.argsort(np.abs(block))[-math.ceil(share * block.size) :]
                values = _in_two_bits(block[largest])
                block[largest] -= values
                total[start + largest] += values
        outer += run.option * total / run.workers
        for learner in learners:
            learner.vector[:] = outer
    return Result(learners[0].loss_of(outer), run.steps)


def _rounded(values: Array, levels: int) -> Array:
    """Return `values`, rounded to so many levels of each sign in blocks of 64."""
    blocks = np.resize(values, (-(-values.size // 64), 64))
    scale = np.abs(blocks).max(1, keepdims=True) / levels + 1e-30
    return (np.rint(blocks / scale) * scale).ravel()[: values.size]


def _in_two_bits(values: Array) -> Array:
    """Return `values` with their signs and one of two magnitudes."""
    sizes = np.abs(values)
    large = sizes > sizes.mean()
    means = [sizes[each].mean() if each.any() else 0.0 for each in (~large, large)]
    return (np.sign(values) * np.where(large, means[1], means[0])).astype(values.dtype)


def gossip(run: Run) -> Result:
    """Run decent's workers in pairs, at Poisson times, in 8 bits, as often as the link allows."""
    rate = min(1.0, 0.8 * run.bits / 8)
    words = ["topology=complete", f"topology.rate={rate}", "dynamics=gossip", "exchange.codec=int8"]
    return _with_workers(run, words)


def sparse_pairs(run: Run) -> Result:
    """Let each worker keep a public copy of its model at 4 neighbours, and send them the largest
    differences to it after each step (Koloskova et al., arXiv 1907.09356). A model moves towards
    its neighbours' copies by the share `option`. One mean in 8 bits ends the run."""
    learners = run.learners()
    public = np.stack([each.vector for each in learners])
    far = round(math.sqrt(run.workers))
    share = sparse.density_for_bits(0.9 * run.bits / 4)
    for _ in range(run.steps):
        around = sum(np.roll(public, by, axis=0) for by in (1, -1, far, -far)) / 4
        for learner, own, target in zip(learners, public, around, strict=True):
            learner.step()
            learner.vector += run.option * (target - own)
            if not np.isfinite(learner.vector).all():
                return Result(math.inf, run.steps)
            if sent := sparse.encode(learner.vector - own, share, UNIT):
                own[sent.vector.positions] += sent.vector.integers * UNIT
    mean = np.mean([each.vector for each in learners], axis=0)
    return Result(learners[0].loss_of(mean), run.steps + run.all_reduce_s(8))


def sparse_edges(run: Run) -> Result:
    """After each step, let random pairs average the values that either has changed most since it
    last averaged them. A position takes 7 bits, and a value 8 in each direction. One mean in 8 bits
    ends the run. `option` is how much further the second sequence of A²CiD² moves than the model.
    """
    learners = run.learners()
    averaged = np.stack([each.vector for each in learners])
    ahead = np.zeros_like(averaged)  # the second sequence, minus the model
    count = round(0.9 * run.bits / (7 + 2 * 8) * averaged.shape[1])
    draws = stream(run.seed, "edges")
    for _ in range(run.steps):
        for learner, own in zip(learners, ahead, strict=True):
            learner.step()
            learner.vector += MIXING * own
            own *= 1 - 2 * MIXING
        for pair in draws.permutation(run.workers).reshape(-1, 2):
            changes = np.abs([learners[me].vector - averaged[me] for me in pair])
            named = np.unique(np.argpartition(changes, -count)[:, -count:])
            first, second = (_rounded(learners[me].vector[named], 127) for me in pair)
            for me, move in zip(pair, [(second - first) / 2, (first - second) / 2], strict=True):
                learners[me].vector[named] += move
                ahead[me, named] += run.option * move
                averaged[me, named] = learners[me].vector[named]
    mean = np.mean([each.vector for each in learners], axis=0)
    return Result(learners[0].loss_of(mean), run.steps + run.all_reduce_s(8))


def without_collectors(run: Run) -> Result:
    """Run decent's workers with updates that go straight to all peers."""
    return _with_workers(run, [], has_collectors=False)


def whole_means(run: Run) -> Result:
    """Run decent's workers with means of the whole model, and outer steps."""
    return _with_workers(run, ["schedule=everyone"])


def default(run: Run) -> Result:
    """Run decent's workers with nothing set."""
    return _with_workers(run, [])


def _with_workers(run: Run, words: list[str], **limits: bool) -> Result:
    """Run the workers of a real run with these settings."""
    learners = run.learners()
    outcome = virtual_workers.train(
        learners,
        [f"work.data={run.data}", *words],
        steps=run.steps,
        bits=run.bits,
        seed=run.seed,
        speeds=run.paces(),
        **limits,
    )
    loss = math.inf if outcome.model is None else learners[0].loss_of(outcome.model)
    return Result(loss, outcome.seconds)


CONTENDERS: dict[str, Callable[[Run], Result]] = {
    "data parallel": data_parallel,
    "Streaming DiLoCo": streaming_diloco,
    "DiLoCo without the slow": diloco_without_the_slow,
    "SparseLoCo": sparse_loco,
    "gossip": gossip,
    "sparse pairs": sparse_pairs,
    "sparse edges": sparse_edges,
    "whole means": whole_means,
    "without collectors": without_collectors,
    "default": default,
}
