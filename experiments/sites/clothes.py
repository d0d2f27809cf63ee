"""The cells of the grid: how five sites split Fashion-MNIST, and the script that each one runs."""

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent.model.vector import bind_to_vector, load_vector, to_vector
from decent.tasks.classification import FashionMNIST
from decent.worker.slots import Array

CLASSES = 10
PASSES = 4
BATCH = 20
WARM_UP = 0.1
"""the share of a site's steps in which its learning rate rises"""
SIZES = {"equal": (1200, 1200, 1200, 1200, 1200), "1:5": (400, 800, 1200, 1600, 2000)}
CONCENTRATIONS = {"Dirichlet 0.5": 0.5, "Dirichlet 0.1": 0.1, "scanners": 0.5}
SCANNERS = ((1.0, 0.0), (0.5, 1.0), (1.5, -0.5), (0.5, -1.0), (1.0, 2.0))
"""the contrast and the brightness of each site's pictures, in the cells with scanners"""
RATES = {"SGD": 0.1, "Adam": 0.01}
"""the script's learning rates, which are near the best ones for the pooled data"""


class Cell(NamedTuple):
    """One setting of the grid. `bits` is a site's uplink, per parameter and step."""

    model: str
    optimizer: str
    data: str
    sizes: str
    bits: float

    def __str__(self) -> str:
        return f"{self.model}, {self.optimizer}, {self.data}, {self.sizes}, {self.bits:g}"


class Pictures(NamedTuple):
    """Pictures of 14×14 pixels, and their classes."""

    pixels: Tensor
    labels: Tensor


class Score(NamedTuple):
    """The test accuracy in percent, and what a site has sent, per parameter and step."""

    accuracy: float
    bits: float


@cache
def _fashion() -> FashionMNIST:
    return FashionMNIST()


def class_counts(cell: Cell, draws: np.random.Generator) -> Array:
    """Return how many pictures of each class each site has, as [sites, classes]."""
    sizes = np.array(SIZES[cell.sizes])
    if cell.data == "two classes":
        shares = np.zeros((len(sizes), CLASSES))
        np.put_along_axis(shares, draws.permutation(CLASSES).reshape(-1, 2), 0.5, axis=1)
    else:
        shares = draws.dirichlet([CONCENTRATIONS[cell.data]] * CLASSES, len(sizes)) + 1e-9
        for _ in range(500):  # scale them, so that all classes are equally frequent when pooled
            shares /= sizes @ shares
            shares /= shares.sum(1, keepdims=True)
    ends = np.round(shares.cumsum(1) * sizes[:, None]).astype(int)
    return np.diff(ends, prepend=0)


def split(cell: Cell, seed: int) -> list[Pictures]:
    """Return the pictures of each site. No two sites have the same picture."""
    draws = np.random.default_rng(seed)
    pixels, labels = _fashion().samples
    counts = class_counts(cell, draws)
    by_class = [
        np.split(draws.permutation(np.flatnonzero(labels == label)), counts[:, label].cumsum())
        for label in range(CLASSES)
    ]
    sites = []
    for me in range(len(counts)):
        rows = np.concatenate([parts[me] for parts in by_class])
        sites.append(Pictures(_scanned(cell, pixels[rows], me), labels[rows]))
    return sites


def _scanned(cell: Cell, pixels: Tensor, me: int) -> Tensor:
    if cell.data != "scanners":
        return pixels
    contrast, brightness = SCANNERS[me]
    return contrast * pixels + brightness


def make_model(name: str) -> nn.Module:
    """Return a perceptron with 17,000 parameters, or a convolutional net with 10,000."""
    if name == "MLP":
        hidden = nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU()
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, CLASSES))
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 5, stride=2, padding=2), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(512, CLASSES)),
    )


class Site:
    """The script at one site: so many passes, with a warm-up and a cosine over its own steps."""

    def __init__(
        self,
        cell: Cell,
        pictures: Pictures,
        seed: int,
        me: int,
        batch: int = BATCH,
        rate_factor: float = 1.0,
    ) -> None:
        torch.manual_seed(seed)
        self.model = make_model(cell.model)
        self.vector = to_vector(self.model)
        bind_to_vector(self.model, self.vector)
        self._rate = rate_factor * RATES[cell.optimizer]
        parameters = self.model.parameters()
        if cell.optimizer == "SGD":
            self.optimizer = torch.optim.SGD(parameters, self._rate, momentum=0.9, fused=True)
        else:
            self.optimizer = torch.optim.AdamW(parameters, self._rate, fused=True)
        self.samples = len(pictures.labels)
        draws = np.random.default_rng([seed, me])
        order = np.concatenate([draws.permutation(self.samples) for _ in range(PASSES)])
        self._batches = torch.from_numpy(order).split(batch)
        self._pictures = pictures
        self.length = len(self._batches)
        self.done = 0

    def step(self) -> None:
        """Make the next step."""
        rising = (self.done + 1) / (WARM_UP * self.length)
        falling = (1 + math.cos(math.pi * self.done / self.length)) / 2
        self.optimizer.param_groups[0]["lr"] = self._rate * min(rising, falling)
        pixels, labels = (each[self._batches[self.done]] for each in self._pictures)
        self.done += 1
        self.optimizer.zero_grad()
        cross_entropy(self.model(pixels), labels).backward()
        self.optimizer.step()


def make_sites(cell: Cell, seed: int, rate_factor: float = 1.0) -> list[Site]:
    """Return all sites, with the same initial model."""
    parts = enumerate(split(cell, seed))
    return [Site(cell, own, seed, me, rate_factor=rate_factor) for me, own in parts]


def accuracy_of(
    cell: Cell, vector: Array | None, sites: Sequence[Site], weights: Sequence[float]
) -> float:
    """Return the test accuracy of these parameters; that of a guess if the run has diverged.

    Batch norm gets the sites' pooled statistics, with these `weights`. Each scanner takes an equal
    part of the test pictures.
    """
    if vector is None or not np.isfinite(vector).all():
        return 100 / CLASSES
    model = make_model(cell.model).eval()
    load_vector(model, vector)
    shares = torch.tensor(weights).float() / sum(weights)
    for name, layer in model.named_modules():
        if isinstance(layer, nn.BatchNorm2d):
            own = [site.model.get_submodule(name) for site in sites]
            means = torch.stack([each.running_mean for each in own])
            variances = torch.stack([each.running_var for each in own])
            layer.running_mean = shares @ means
            layer.running_var = shares @ (variances + (means - layer.running_mean) ** 2)
    pixels, labels = _fashion().test
    with torch.no_grad():
        parts = enumerate(pixels.chunk(len(SCANNERS)))
        scores = torch.cat([model(_scanned(cell, part, me)) for me, part in parts])
    return 100 * int((scores.argmax(1) == labels).sum()) / len(labels)


def pooled(cell: Cell, seed: int) -> Score:
    """Run the script on all pictures, with a batch as large as those of all sites together."""
    parts = split(cell, seed)
    pictures = Pictures(*map(torch.cat, zip(*parts, strict=True)))
    site = Site(cell, pictures, seed, 0, len(parts) * BATCH)
    for _ in range(site.length):
        site.step()
    return Score(accuracy_of(cell, site.vector, [site], [1]), 0.0)
