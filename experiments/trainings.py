"""Small trainings with the default method, in virtual time, and on one machine."""

import math
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
import virtual_workers
from problems import WARM_UP, Batch, Problem, problem_of
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from decent.learning.shards import divide_by_class
from decent.model.vector import bind_to_vector, to_vector
from decent.schedule import stream
from decent.tasks.gpt import GPT
from decent.tasks.text import BYTES
from decent.user_scripts.step_size import BatchRateFactor
from decent.worker.slots import Array


@dataclass(frozen=True)
class Cell:
    """One training. A step takes a second, and `bits` is the uplink per parameter and step."""

    problem: str
    lr: float
    steps: int
    workers: int = 1
    bits: float = 1.0
    round_trip_s: float = 0.08
    speeds: tuple[float, ...] = ()
    data: str = "same"
    """or "Dirichlet" with a concentration of 0.5, or "other classes" at each worker"""
    is_divided: bool = False
    """whether workers divide each batch, as under an unchanged script"""
    is_dense: bool = False
    """whether the small model may use the code of large ones"""
    decays: bool = True
    """whether the learning rate follows a cosine after its warm-up"""
    settings: tuple[str, ...] = ()
    seeds: int = 3


@cache
def small_problem(name: str) -> Problem:
    """Return the problem with this name."""
    if name == "text, two layers":
        return problem_of("text")
    if name == "text":
        text = problem_of("text")
        train, test = ((each[0][:, :17],) for each in (text.train, text.test))
        return Problem(lambda: GPT(BYTES, 24, 1, 2), text.optimizer, text.loss, train, test, 8)
    images = problem_of("images")
    train, test = ((avg_pool2d(x, 2).flatten(1), y) for x, y in (images.train, images.test))
    return Problem(lambda: _mlp(49, 10), images.optimizer, _class_loss, train, test, 16)


def _mlp(inputs: int, outputs: int) -> nn.Module:
    hidden = nn.Linear(inputs, 96), nn.ReLU(), nn.Linear(96, 64), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


def _class_loss(model: nn.Module, batch: Batch) -> Tensor:
    return cross_entropy(model(batch[0]), batch[1])


class Learner:
    """Trains worker `me` on the samples with these `rows`. No clipping hides an unstable step."""

    def __init__(self, cell: Cell, rows: Array, seed: int, me: int) -> None:
        torch.manual_seed(seed)
        self._problem = small_problem(cell.problem)
        self._model = self._problem.model()
        self.vector = to_vector(self._model)
        bind_to_vector(self._model, self.vector)
        self.optimizer = self._problem.optimizer(self._model, cell.lr)
        self.done = 0
        self._cell = cell
        self._rows = rows
        self._draws = stream(seed, "batches", me)
        self._share = 1 / cell.workers if cell.is_divided else 1.0
        self._step_size = BatchRateFactor([self.optimizer])

    def step(self) -> None:
        """Make the next step."""
        cell = self._cell
        falling = (1 + math.cos(math.pi * self.done / cell.steps)) / 2 if cell.decays else 1.0
        self.done += 1
        rate = cell.lr * min(self.done / (WARM_UP * cell.steps), falling)
        self.optimizer.param_groups[0]["lr"] = rate * self._step_size.factor
        rows = self._draws.choice(self._rows, round(self._share * self._problem.batch_size))
        batch = tuple(each[rows] for each in self._problem.train)
        self.optimizer.zero_grad()
        self._problem.loss(self._model, batch).backward()
        self.optimizer.step()
        if cell.is_divided and not isinstance(self.optimizer, torch.optim.SGD):
            self._step_size.on_step(self._share)

    def loss_of(self, vector: Array) -> float:
        """Take these parameters, and return their loss on the held-out samples."""
        self.vector[:] = vector
        return self._problem.test_loss(self._model)


def _rows_of_workers(cell: Cell, seed: int) -> list[Array]:
    labels = small_problem(cell.problem).train[-1].numpy()
    if cell.data == "Dirichlet":
        return divide_by_class(labels, cell.workers, 0.5, seed)
    if cell.data == "other classes":
        return [np.flatnonzero(labels % cell.workers == me) for me in range(cell.workers)]
    return [np.arange(len(labels))] * cell.workers


def loss_alone(cell: Cell, seed: int) -> float:
    """Return the held-out loss of one machine that has all data, after as many steps."""
    alone = Cell(cell.problem, cell.lr, cell.steps, decays=cell.decays)
    learner = Learner(alone, _rows_of_workers(alone, seed)[0], seed, 0)
    for _ in range(cell.steps):
        learner.step()
    return learner.loss_of(learner.vector)


def loss_together(cell: Cell, seed: int) -> float:
    """Return the held-out loss of the workers' merged model; inf if they have diverged."""
    rows = _rows_of_workers(cell, seed)
    learners = [Learner(cell, own, seed, me) for me, own in enumerate(rows)]
    outcome = virtual_workers.train(
        learners,
        ["work.data=same" if cell.data == "same" else "work.data=private", *cell.settings],
        steps=cell.steps,
        bits=cell.bits,
        seed=seed,
        speeds=cell.speeds,
        round_trip_s=cell.round_trip_s,
        is_divided=cell.is_divided,
        dense_from=0 if cell.is_dense else math.inf,
        merges_whole=False,
    )
    return math.inf if outcome.model is None else learners[0].loss_of(outcome.model)
