"""Measures how much drawn samples differ from the data: the Fréchet distance of their features.

The data of an ensemble are divided into two random halves, of as many samples as are drawn. Drawn
samples are compared with the first half, and so is the second half. That gives the distance that
perfect samples would have, which is not 0 for a finite number of samples. Distances by different
features, or with different numbers of samples, cannot be compared.

For small images with labels, the default features are those of a classifier that is trained on the
data. Otherwise they are principal components, which show whether shapes, colours and their
frequencies are right, but not whether details are sharp. A pretrained model, such as
transformers:facebook/dinov2-small, sees more of what people see.
"""

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent.errors import ConfigError, TaskError
from decent.experts.encoding import latent
from decent.experts.encoding.latent import Latent
from decent.experts.folder.partition import Partition
from decent.experts.model.flow import Model
from decent.experts.model.sampling import sample
from decent.experts.model.settings import Settings
from decent.experts.training.classifier import can_classify, fit_classifier
from decent.schedule import stream

CLASSIFIER = "a classifier of the data"
CLASSIFIER_STEPS = 500
COMPONENTS = 32
"""the most principal components"""
SAMPLES_PER_COMPONENT = 10
"""With fewer samples, fewer components are used."""
BATCH = 256
"""samples that are drawn or described at a time"""


class SampleQuality:
    """Measures the Fréchet distance between the data and `count` samples of a model.

    `features` is the name of a feature model (see `latent`); empty for the default.
    If there are fewer than 2 · `count` samples in the data, fewer are drawn. Raises TaskError
    if there are fewer than four, and ConfigError for an unknown feature model. `decoder` is the
    latent space on the device of the models.
    """

    def __init__(self, divided: Partition, decoder: Latent, count: int, features: str = "") -> None:
        data = divided.data
        self.count = min(count, len(data) // 2)
        if self.count < 2:
            raise TaskError(
                f"{data.name} has {len(data)} samples, which are too few for a Fréchet distance",
                remedy="add data, or set --drawn 0",
            )
        self._settings = divided.settings
        self._latent = decoder
        rng = stream(divided.settings.seed, "quality")
        rows = rng.permutation(len(data))[: 2 * self.count]
        first, second = (np.sort(part) for part in np.split(rows, 2))
        self._conditions = divided.labels(second)
        real = torch.cat([data.rows(first), data.rows(second)])
        if not features and can_classify(data):
            self.features = CLASSIFIER
            hidden = fit_classifier(data, CLASSIFIER_STEPS, divided.settings.seed)[:-1]
            low, high = real.aminmax()  # saved images are clipped too
            self._model: latent.Features = lambda x: hidden(x.clamp(low, high)).detach().numpy()
        else:
            size = min(COMPONENTS, self.count // SAMPLES_PER_COMPONENT, math.prod(data.shape))
            self.features = features or f"pca:{max(size, 1)}"
            self._model = latent.make_feature_model(
                self.features,
                divided.latent,
                lambda: latent.fit_latent_space(self.features, real),
            )
        described = self._features_of(real)
        self._reference = described[: self.count]
        self.floor = frechet_distance(described[self.count :], self._reference)

    def __call__(self, model: Model) -> float:
        """Return the distance for samples of `model`, drawn with the ensemble's settings."""
        drawn = draw_decoded(model, self.count, self._conditions, self._latent, self._settings)
        return frechet_distance(self._features_of(drawn), self._reference)

    def describe(self) -> dict[str, Any]:
        """Return the feature model, the sample count, and the distance between two real sets."""
        return {"features": self.features, "drawn": self.count, "floor": self.floor}

    def _features_of(self, x: Tensor) -> Tensor:
        """Return the features [N, d] of samples x [N, *S]."""
        return torch.cat([torch.from_numpy(self._model(part)) for part in torch.split(x, BATCH)])


def draw_decoded(
    model: Model, count: int, conditions: Tensor | None, decoder: Latent, settings: Settings
) -> Tensor:
    """Return decoded samples [count, *S] on the CPU. All models start from the same noise."""
    table = settings.sampling
    drawn = sample(
        model,
        (count, *decoder.shape),
        table.steps,
        table.method,
        condition=conditions,
        guidance=1.0 if conditions is None else table.guidance,
        seed=settings.seed,
        batch=BATCH,
        shift=table.shift,
    )
    return decoder.decode(drawn.x).cpu()


def frechet_distance(a: Tensor, b: Tensor) -> float:
    """Return the Fréchet distance of features [N, D] and [M, D] as Gaussians, in float64.

    It is ‖μ_a − μ_b‖² + tr(Σ_a + Σ_b − 2 (Σ_a^½ Σ_b Σ_a^½)^½). Heusel et al., arXiv 1706.08500.

    Raises ConfigError for fewer than two rows, or different numbers of features.
    """
    if a.dim() != 2 or b.dim() != 2 or a.shape[1] != b.shape[1] or min(len(a), len(b)) < 2:
        raise ConfigError(
            f"features {tuple(a.shape)} and {tuple(b.shape)} cannot be compared",
            remedy="give [N, D] and [M, D], each with at least two rows",
        )
    a, b = a.double(), b.double()
    covered_a, covered_b = (torch.cov(each.T).reshape(len(each.T), -1) for each in (a, b))
    values, axes = torch.linalg.eigh(covered_a)
    root = axes * values.clamp(min=0).sqrt() @ axes.T
    shared = torch.linalg.eigvalsh(root @ covered_b @ root).clamp(min=0).sqrt().sum()
    apart = (a.mean(0) - b.mean(0)).square().sum()
    return float(apart + covered_a.trace() + covered_b.trace() - 2 * shared)
