"""The setting of NIID-Bench (Li et al., arXiv 2102.02079), and the ways to train in it."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch
import virtual_workers
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent.model.vector import bind_to_vector, to_vector
from decent.schedule import stream
from decent.tasks.classification import DEBIAN, find_data_file, read_idx
from decent.worker.slots import Array

PARTIES = CLASSES = 10
DIRICHLET = 0
"""in place of a number of labels"""
BATCH = 64
OPTIMIZERS = {"SGD": partial(torch.optim.SGD, momentum=0.9), "Adam": torch.optim.Adam}
ROUNDS = 50
BUDGET = ROUNDS * 2 * 32
"""the bits that FedAvg moves for each parameter and party: in each round, a model in each way"""
FAST_LINK = 64.0
"""bits per parameter and step, at which a mean takes about two steps"""


@dataclass(frozen=True)
class Run:
    """One training, in which a party makes so many `steps` on average. The learning rate
    follows a cosine. `labels` is described in `split`."""

    method: str
    labels: int
    steps: int
    lr: float
    seed: int
    optimizer: str = "SGD"
    outer_momentum: float = 0.9


class Result(NamedTuple):
    """The `accuracy` on the test images, and the `traffic` as a share of `BUDGET`."""

    accuracy: float
    traffic: float


@cache
def images(part: str) -> tuple[Tensor, Tensor]:
    """Return the images of Fashion-MNIST in [0, 1], and their labels."""
    pixels = read_idx(find_data_file(DEBIAN, f"{part}-images-idx3-ubyte"), (28, 28))
    labels = read_idx(find_data_file(DEBIAN, f"{part}-labels-idx1-ubyte"), ())
    return torch.from_numpy(pixels)[:, None] / 255, torch.from_numpy(labels).long()


def split(labels: int, seed: int) -> list[Array]:
    """Return the images of each party. Party i has label i, and further `labels` at random. Parties
    with the same label get equal parts of its images. With `DIRICHLET`, the parts of each label
    are drawn from that distribution, with a concentration of 0.5."""
    draws = stream(seed, "split")
    owner_of = np.empty(len(images("train")[1]), int)
    if labels == DIRICHLET:
        for label in range(CLASSES):
            rows = np.flatnonzero(images("train")[1] == label)
            owner_of[rows] = draws.choice(PARTIES, rows.size, p=draws.dirichlet([0.5] * PARTIES))
        return [np.flatnonzero(owner_of == party) for party in range(PARTIES)]
    owned = [
        {party, *draws.choice(np.delete(np.arange(CLASSES), party), labels - 1, replace=False)}
        for party in range(PARTIES)
    ]
    for label in range(CLASSES):
        owners = [party for party in range(PARTIES) if label in owned[party]]
        rows = draws.permutation(np.flatnonzero(images("train")[1] == label))
        owner_of[rows] = np.resize(owners, rows.size)
    return [np.flatnonzero(owner_of == party) for party in range(PARTIES)]


class Party:
    """Trains the benchmark's network on the images with these `rows`."""

    def __init__(self, run: Run, rows: Array, me: int) -> None:
        torch.manual_seed(run.seed)
        self.model = nn.Sequential(
            *(nn.Conv2d(1, 6, 5), nn.MaxPool2d(2), nn.ReLU()),
            *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
            *(nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()),
            nn.Linear(84, CLASSES),
        )
        self.vector = to_vector(self.model)
        bind_to_vector(self.model, self.vector)
        self.optimizer = OPTIMIZERS[run.optimizer](
            self.model.parameters(), run.lr, weight_decay=1e-5, fused=True
        )
        self.done = 0
        self._run = run
        self._rows = rows
        self._draws = stream(run.seed, "batches", me)
        self._unread = rows[:0]

    def step(self) -> None:
        """Make the next step."""
        if self._unread.size < BATCH:
            self._unread = self._draws.permutation(self._rows)
        rows, self._unread = np.split(self._unread, [BATCH])
        factor = (1 + math.cos(math.pi * self.done / self._run.steps)) / 2
        self.optimizer.param_groups[0]["lr"] = self._run.lr * factor
        self.done += 1
        pixels, labels = images("train")
        self.optimizer.zero_grad()
        batch = pixels[rows].to(memory_format=torch.channels_last)  # pools several times faster
        cross_entropy(self.model(batch), labels[rows]).backward()
        self.optimizer.step()

    def accuracy_of(self, vector: Array) -> float:
        """Take these parameters, and return their accuracy on the test images."""
        self.vector[:] = vector
        pixels, labels = images("t10k")
        with torch.no_grad():
            scores = torch.cat([self.model(batch) for batch in pixels.split(500)])
        return float((scores.argmax(1) == labels).float().mean())


def default(run: Run) -> Result:
    """Run decent's workers with nothing set, on uplinks that carry just the `BUDGET`."""
    return _with_workers(run, [], bits=BUDGET / run.steps)


def corrected(run: Run) -> Result:
    """Do the same with the correction of drift."""
    return _with_workers(run, ["schedule.correct_drift=true"], bits=BUDGET / run.steps)


def whole_means(run: Run) -> Result:
    """Run decent's workers with as many means of the whole model as the `BUDGET` allows. A mean
    sends 16 bits along each edge of a tree, in each way."""
    means = BUDGET * PARTIES / (2 * 16 * (PARTIES - 1))
    words = [
        f"schedule.every={math.ceil(1.02 * run.steps / means)}",
        f"dynamics.momentum={run.outer_momentum}",
    ]
    return _with_workers(run, words, bits=FAST_LINK)


def _with_workers(run: Run, words: list[str], bits: float) -> Result:
    parties = [Party(run, rows, me) for me, rows in enumerate(split(run.labels, run.seed))]
    outcome = virtual_workers.train(
        parties, ["work.data=private", *words], steps=run.steps, bits=bits, seed=run.seed
    )
    traffic = 8 * outcome.bytes_sent / (BUDGET * PARTIES * parties[0].vector.size)
    if outcome.model is None:
        return Result(1 / CLASSES, traffic)
    return Result(parties[0].accuracy_of(outcome.model), traffic)


def pooled(run: Run) -> Result:
    """Train on one machine that has the images of all parties."""
    party = Party(run, np.arange(len(images("train")[1])), 0)
    for _ in range(run.steps):
        party.step()
    return Result(party.accuracy_of(party.vector), 0.0)


METHODS: dict[str, Callable[[Run], Result]] = {
    "default": default,
    "corrected": corrected,
    "whole means": whole_means,
    "pooled": pooled,
}
