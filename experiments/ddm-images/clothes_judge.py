"""Measure how far drawn clothes are from the test images, in the features of a small classifier."""

from __future__ import annotations

import math
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent.experts.data import sources
from decent.experts.data.sources import Data
from decent.experts.training.quality import frechet_distance
from decent.model.model_file import load_state, save_model

CACHE = Path("runs/ddm-images")
CLASSIFIER_BATCH = 128


class Judge:
    """Compares images with the test set of Fashion-MNIST, with a classifier of so many `epochs`."""

    def __init__(self, epochs: int) -> None:
        self.data = sources.load("fashion-mnist")
        assert self.data.test is not None
        self._classifier = train_classifier(self.data, epochs, seed=0)
        self.accuracy = _accuracy(self._classifier, self.data.test)
        self._reference = self._features(self.data.test.rows(slice(None)))

    def distance(self, images: Tensor) -> float:
        """Return the Fréchet distance of `images` [n, 1, 28, 28] to the test images."""
        return frechet_distance(self._features(images.clamp(-1, 1)), self._reference)

    @torch.no_grad()
    def _features(self, images: Tensor) -> Tensor:
        return torch.cat([self._classifier[:-1](part) for part in images.split(CLASSIFIER_BATCH)])


def train_classifier(data: Data, epochs: int, seed: int) -> nn.Sequential:
    """Return a small convolutional network for images; train it if it is not stored.

    The layer before the last one has 64 features.
    """
    file = CACHE / f"classifier-{data.digest}-{epochs}-{seed}.safetensors"
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        channels, height, width = data.shape
        model = nn.Sequential(
            nn.Conv2d(channels, 24, 5, stride=2, padding=2), nn.ReLU(),
            nn.Conv2d(24, 32, 3, stride=2, padding=1), nn.ReLU(), nn.Flatten(),
            nn.Linear(32 * math.ceil(height / 4) * math.ceil(width / 4), 64), nn.ReLU(),
            nn.Linear(64, data.classes),
        )  # fmt: skip
        if file.exists():
            model.load_state_dict(load_state(file))
            return model.eval()
        batches = len(data) // CLASSIFIER_BATCH
        optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * batches)
        for _ in range(epochs):
            for rows in torch.randperm(len(data))[: batches * CLASSIFIER_BATCH].view(
                -1, CLASSIFIER_BATCH
            ):
                _train_step(model, data, rows, optimizer)
                schedule.step()
    save_model(file, model)
    return model.eval()


def _train_step(
    model: nn.Module, data: Data, rows: Tensor, optimizer: torch.optim.Optimizer
) -> None:
    assert data.labels is not None
    optimizer.zero_grad()
    cross_entropy(model(data.rows(rows)), data.labels[rows]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()


@torch.no_grad()
def _accuracy(model: nn.Module, data: Data) -> float:
    assert data.labels is not None
    classes = torch.cat([model(part).argmax(1) for part in data.chunks()])
    return float((classes == data.labels).double().mean())
