"""The task: handwritten digits in ten colours, held by ten people.

A person has five pairs of a digit and a colour, such as red threes, and nobody has the pairs that
are left, which are half of all. Every digit exists in five colours, and every colour in five
digits. The images are the 8×8 digits of scikit-learn, in 64 principal components that all people
share.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent.experts.data import sources
from decent.experts.encoding import latent
from decent.experts.encoding.latent import Latent
from decent.experts.model import flow
from decent.experts.model.networks import build_network
from decent.experts.model.settings import RouterTable, TrainingTable
from decent.experts.training.evaluation import PairedLoss
from decent.schedule import stream

PEOPLE = 10
PAIRS = 100
"""label d·10 + c stands for the digit d in colour c"""
NOBODY = -1
COMPONENTS = 64
COLOURS = torch.tensor([
    [1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 1, 0], [0, 1, 1],
    [1, 0, 1], [1, 0.5, 0], [0.5, 0.5, 1], [0.6, 1, 0.6], [1, 1, 1],
])  # fmt: skip
TESTED = 1000


class Images(NamedTuple):
    """Coloured images and their pairs."""

    x: Tensor
    """[n, 3, 8, 8], from −1 to 1"""
    pairs: Tensor
    """int64 [n]"""


def holders(seed: int) -> Tensor:
    """Return who holds each pair [100], from 0 to 9, or `NOBODY`."""
    digits, colours = torch.arange(10)[:, None], torch.arange(10)
    is_held = ((colours - digits) % 10 < 5).flatten()
    people = torch.full((PAIRS,), NOBODY)
    order = stream(seed, "holders").permutation(PAIRS // 2)
    people[is_held] = torch.from_numpy(order % PEOPLE)
    return people


def colour(digits: sources.Data, pairs: Tensor) -> Images:
    """Return all images of these digits in the colours that `pairs` have for them."""
    assert digits.labels is not None
    brightness = (digits.rows(slice(None)) + 1) / 2
    parts = [
        Images(brightness[digits.labels == pair // 10] * COLOURS[pair % 10, :, None, None], pair)
        for pair in pairs.tolist()
    ]
    labels = torch.cat([torch.full((len(part.x),), part.pairs) for part in parts])
    return Images(torch.cat([part.x for part in parts]) * 2 - 1, labels)


@lru_cache(maxsize=1)
def latent_space(seed: int) -> Latent:
    """Return the principal components of all images that somebody holds."""
    held = (holders(seed) != NOBODY).nonzero()[:, 0]
    images = colour(sources.load("digits"), held)
    return latent.fit_latent_space(f"pca:{COMPONENTS}", images.x)


class PairEmbedding(nn.Module):
    """Embeds a pair as the sum of a digit and a colour, so that new pairs have a meaning."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.digit = nn.Embedding(11, width)
        self.colour = nn.Embedding(11, width)

    def forward(self, pairs: Tensor) -> Tensor:
        """Return vectors [n, width] for pairs [n]; the number 100 stands for no pair."""
        is_pair = pairs < PAIRS
        digits = torch.where(is_pair, pairs // 10, 10)
        colours = torch.where(is_pair, pairs % 10, 10)
        vectors: Tensor = self.digit(digits) + self.colour(colours)
        return vectors


class ColouredDigits:
    """Learn the flow of a person's images; with `router`, learn who holds an image."""

    name = "coloured-digits"

    def __init__(
        self,
        width: int = 128,
        depth: int = 2,
        router: bool = False,
        seed: int = 0,
    ) -> None:
        self.router = router
        self.seed = seed
        self.options = {"width": width, "depth": depth}
        self.table = RouterTable() if router else TrainingTable()

    def model(self) -> nn.Module:
        outputs = PEOPLE if self.router else None
        network = build_network("mlp", (COMPONENTS,), PAIRS, outputs, **self.options)
        conditioning = network.get_submodule("conditioning")
        conditioning.label = PairEmbedding(self.options["width"])
        return network

    def data(self, worker: int, workers: int) -> TensorDataset:
        """Return the latents of a worker's images, their holders and their pairs. A single worker
        has the images of all people."""
        people = holders(self.seed)
        own = people == worker if workers > 1 else people != NOBODY
        images = colour(sources.load("digits"), own.nonzero()[:, 0])
        z = latent_space(self.seed).encode(images.x)
        return TensorDataset(z, people[images.pairs], images.pairs)

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        z, people, pairs = batch
        if self.router:
            return flow.router_loss(model, z, people, pairs, self.table)
        return flow.expert_loss(model, z, pairs, self.table)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the loss on test images of the pairs that somebody holds."""
        if self.router:
            return {}
        return {"loss": self.paired()(model).mean().item()}

    def paired(self) -> PairedLoss:
        """Return what measures the loss on test images of the pairs that somebody holds."""
        images = test_images((holders(self.seed) != NOBODY).nonzero()[:, 0])
        rows = torch.from_numpy(np.sort(stream(0, "tested").permutation(len(images.x))[:TESTED]))
        return PairedLoss(latent_space(self.seed).encode(images.x[rows]), images.pairs[rows])


def test_images(pairs: Tensor) -> Images:
    """Return the test images of these pairs."""
    test = sources.load("digits").test
    assert test is not None
    return colour(test, pairs)
