"""One training of the comparison: a cell, a method with its settings, and a seed."""

from __future__ import annotations

import math
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import torch
import virtual_workers
from worth.problems import Learner, Problem, problem_of

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from trainings import small_problem

STRAY = 0.2
"""the share of skewed samples that belong to any worker, and not to the one of their class"""


@dataclass(frozen=True)
class Cell:
    """Workers that divide each `batch`. Links have so many bits per parameter and step."""

    problem: str
    batch: int
    lr: float
    workers: int
    steps: int = 300
    bits: float = 1.0
    is_skewed: bool = False
    slow_downlink: float = 0.0
    """of the last worker"""
    between_sites: float = 0.0
    """the link in each direction between the first half of the workers and the second"""

    def bottlenecks(self, src: int, dst: int) -> list[tuple[str, float]]:
        """Return the queues that a message passes after its sender's uplink."""
        if self.slow_downlink and dst == self.workers - 1:
            return [("downlink", self.slow_downlink)]
        site = 2 * src // self.workers
        if self.between_sites and site != 2 * dst // self.workers:
            return [(f"from site {site}", self.between_sites)]
        return []


class Result(NamedTuple):
    """The held-out `loss`, and what the run has cost. Alone, a step takes a second."""

    loss: float
    seconds: float
    bits: float = 0.0
    """sent by a worker, per parameter and step"""
    processor_s: float = 0.0
    """real seconds of a worker's protocol, per step"""
    connections: int = 0
    """the most peers that a worker has sent to"""


def _problem_of(cell: Cell) -> Problem:
    problem = (
        small_problem("images") if cell.problem == "small images" else problem_of(cell.problem)
    )
    owners = None
    if cell.is_skewed:
        labels = problem.train[1]
        random = torch.Generator().manual_seed(0)
        is_stray = torch.rand(len(labels), generator=random) < STRAY
        anyone = torch.randint(cell.workers, labels.shape, generator=random)
        owners = torch.where(is_stray, anyone, labels % cell.workers)
    return replace(problem, batch_size=cell.batch // cell.workers, owners=owners)


def alone(cell: Cell, lr: float, seed: int) -> Result:
    """Train one machine on whole batches of all data."""
    problem = _problem_of(replace(cell, workers=1, is_skewed=False))
    learner = Learner(problem, lr, cell.steps, seed)
    for _ in range(cell.steps):
        learner.step()
    return Result(learner.loss_of(learner.vector), cell.steps)


class TimedLearner(Learner):
    """A learner that adds up the processor time of its steps."""

    spent_s = 0.0

    def step(self) -> None:
        start_s = time.process_time()
        super().step()
        self.spent_s += time.process_time() - start_s


def together(cell: Cell, lr: float, seed: int, words: list[str]) -> Result:
    """Train the workers with the settings `words`."""
    problem = _problem_of(cell)
    learners = [TimedLearner(problem, lr, cell.steps, seed, me) for me in range(cell.workers)]
    start_s = time.process_time()
    outcome = virtual_workers.train(
        learners,
        [*words, "work.data=private" if cell.is_skewed else "work.data=same"],
        steps=cell.steps,
        bits=cell.bits,
        seed=seed,
        is_divided=True,
        bottlenecks=cell.bottlenecks,
        merges_whole=False,
    )
    spent_s = time.process_time() - start_s - sum(each.spent_s for each in learners)
    steps = cell.workers * cell.steps
    return Result(
        math.inf if outcome.model is None else learners[0].loss_of(outcome.model),
        outcome.seconds,
        8 * outcome.bytes_sent / learners[0].vector.size / steps,
        spent_s / steps,
        outcome.connections,
    )
