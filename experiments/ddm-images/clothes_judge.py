"""Measure how far drawn clothes are from the test images, in the features of a small classifier."""

from pathlib import Path

import torch
from torch import Tensor, nn

from decent.experts.data import sources
from decent.experts.data.sources import Data
from decent.experts.training.classifier import BATCH, build_classifier, fit_classifier
from decent.experts.training.quality import frechet_distance
from decent.model.model_file import load_state, save_model

CACHE = Path("runs/ddm-images")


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
        return torch.cat([self._classifier[:-1](part) for part in images.split(BATCH)])


def train_classifier(data: Data, epochs: int, seed: int) -> nn.Sequential:
    """Return a classifier of `data`; train it if it is not stored."""
    file = CACHE / f"classifier-{data.digest}-{epochs}-{seed}.safetensors"
    if not file.exists():
        save_model(file, fit_classifier(data, epochs * (len(data) // BATCH), seed))
    with torch.random.fork_rng(devices=[]):
        model = build_classifier(data)
    model.load_state_dict(load_state(file))
    return model.eval()


@torch.no_grad()
def _accuracy(model: nn.Module, data: Data) -> float:
    assert data.labels is not None
    classes = torch.cat([model(part).argmax(1) for part in data.statistics_batches()])
    return float((classes == data.labels).double().mean())
