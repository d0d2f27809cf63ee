"""One training of the comparison: a cell, a method with its settings, and a seed."""

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
import virtual_workers
from problems import Learner, Problem, problem_of
from torch.nn.utils import clip_grad_norm_
from trainings import small_problem

from decent.learning.scaled_rates import lr_scaling_power
from decent.model.vector import Layout
from decent.schedule import stream
from decent.user_scripts.step_size import BatchRateFactor, GradientNorm
from decent.worker import Worker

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
    round_trip_s: float = 0.08
    straggler: float = 1.0
    """how many times as long the steps of the last worker take"""
    pieces: int = 8
    """of the model in gossip. With 0 it has those of a real run, which take longer to simulate"""
    is_corrected: bool = True
    """whether Adam and clipping allow for the smaller batch"""
    is_skewed: bool = False
    slow_downlink: float = 0.0
    """of the last worker"""
    between_sites: float = 0.0
    """the link in each direction between the first half of the workers and the second"""
    deaths: int = 0
    """the workers that are lost on the way, with their parts of the batches"""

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
    prompt: float = 0.0
    """the share of the steps whose exchanges were complete before the next"""
    connections: int = 0
    """the most peers that a worker has sent to"""
    end_s: float = 0.0
    """from the last step to the merged model"""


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
    learner = PartLearner(replace(cell, workers=1, is_skewed=False), lr, seed)
    for _ in range(cell.steps):
        learner.step()
    return Result(learner.loss_of(learner.vector), cell.steps)


class PartLearner(Learner):
    """Worker `me` of an unchanged script, with the runtime's corrections of Adam and clipping.

    Unless the data are skewed, it takes a part of the very batch that one machine has.
    """

    def __init__(self, cell: Cell, lr: float, seed: int, me: int = 0) -> None:
        super().__init__(_problem_of(cell), lr, cell.steps, seed, me)
        self.mixed_workers = cell.workers
        self._cell = cell
        self._seed = seed
        self._me = me
        self._norm = GradientNorm([self.optimizer])
        is_adam = lr_scaling_power(self.optimizer) == 1
        self._step_size = BatchRateFactor([self.optimizer]) if is_adam else None

    def _next_rows(self) -> np.ndarray[Any, Any]:
        if self._cell.is_skewed:
            return super()._next_rows()
        rows = stream(self._seed, "batch", self.done).integers(
            len(self._rows), size=self._cell.batch
        )
        return rows[self._me :: self._cell.workers]

    def _apply_gradients(self) -> None:
        share = 1 / min(self._cell.workers, self.mixed_workers) if self._cell.is_corrected else 1.0
        clip_grad_norm_(self.model.parameters(), self._norm.factor(share), foreach=True)
        self._norm.on_step()
        if self._step_size:
            self.optimizer.param_groups[0]["lr"] *= self._step_size.factor
            self._step_size.on_step(share)
        self.optimizer.step()


def together(cell: Cell, lr: float, seed: int, words: list[str], **limits: Any) -> Result:
    """Train the workers with the settings `words`, and with other `limits`."""
    learners = [PartLearner(cell, lr, seed, me) for me in range(cell.workers)]

    def tell_mixing(worker: Worker) -> None:
        learners[worker.me].mixed_workers = worker.mixing.workers

    outcome = virtual_workers.train(
        learners,
        [*words, "work.data=private" if cell.is_skewed else "work.data=same"],
        steps=cell.steps,
        bits=cell.bits,
        seed=seed,
        speeds=[1.0] * (cell.workers - 1) + [1 / cell.straggler],
        round_trip_s=cell.round_trip_s,
        is_divided=True,
        bottlenecks=cell.bottlenecks,
        merges_whole=False,
        deaths=cell.deaths,
        before_step=tell_mixing,
        pieces=cell.pieces,
        shapes=limits.pop("shapes", Layout.of(learners[0].model).shapes),
        **({"dense_from": 0} if cell.bits > cell.workers else {}),  # as a large model
        **limits,
    )
    steps = cell.workers * cell.steps
    return Result(
        math.inf if outcome.model is None else learners[0].loss_of(outcome.model),
        outcome.seconds,
        8 * outcome.bytes_sent / learners[0].vector.size / steps,
        outcome.prompt,
        outcome.connections,
        outcome.end_s,
    )
