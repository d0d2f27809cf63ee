"""One machine and decent's rivals, in lockstep. A local step takes one second.

Each contender returns the loss of its final model, and the seconds from the first step to that
model. Only payloads count against a link, for all contenders alike: the small models stand for
large ones, whose headers are negligible.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from problems import Learner, problem_of

Array = NDArray[np.float32]

ROUND_TRIP_S = 0.08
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
    """End Streaming DiLoCo with one more mean if that takes under 5 % of the time."""
    without_mean, with_mean = streaming_endings(run)
    return with_mean if with_mean.seconds < 1.05 * run.steps else without_mean


def streaming_endings(run: Run) -> tuple[Result, Result]:
    """Average one of 8 fragments of the model after another, in 4 bits, as often as the link allows
    (Douillard et al., arXiv 2501.18512). A mean arrives when the next fragment leaves. It is
    followed by an outer step with Nesterov's momentum `option`; half of the local values are kept.

    A slow worker makes as many local steps as its speed allows, and counts by them. Return the
    result with the outer parameters, and that with one more mean.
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

    changes = [_rounded(each.vector - outer, 7) for each in learners]
    with_mean = Result(learners[0].loss_of(outer + mean(changes)), run.steps + run.all_reduce_s(4))
    for _, part, change in arriving:
        outer_step(part, change)
    return Result(learners[0].loss_of(outer), max(run.steps, sent * fragment_s)), with_mean


def sparse_loco(run: Run) -> Result:
    """Every 15 steps, send the largest entries of an error memory in 2 bits (Sarfi et al., arXiv
    2508.15706); more often if the link then carries all of them. The memory decays by 0.95, and the
    outer step has the length `option`. Each entry is averaged over the workers that have sent it.

    The paper's workers wait for each other's messages. Here these arrive at once, and are yet as
    large as the link carries in a round, with positions at their entropy. That favours it. Only the
    last ones cost time.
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
        senders = np.zeros_like(outer)
        for learner, memory in zip(learners, memories, strict=True):
            memory *= 0.95
            memory += learner.vector - outer
            for start in range(0, outer.size, BLOCK):
                block = memory[start : start + BLOCK]
                count = math.ceil(share * block.size)
                largest = np.argpartition(np.abs(block), -count)[-count:]
                values = _in_two_bits(block[largest])
                block[largest] -= values
                total[start + largest] += values
                senders[start + largest] += 1
        outer += run.option * total / np.maximum(1, senders)
        for learner in learners:
            learner.vector[:] = outer
    last_s = min(2, allowed) * (run.workers - 1) / run.bits + ROUND_TRIP_S / 2
    return Result(learners[0].loss_of(outer), run.steps + last_s)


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


RIVALS: dict[str, Callable[[Run], Result]] = {
    "data parallel": data_parallel,
    "Streaming DiLoCo": streaming_diloco,
    "SparseLoCo": sparse_loco,
}
