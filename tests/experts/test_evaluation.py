"""Likelihoods, losses, distances and pictures, compared with known results."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from exact import GaussianMixture
from torch import Tensor, nn

from decent.errors import ConfigError, ModelError
from decent.experts.folder.partition import open_partition, partition
from decent.experts.model import settings
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.sampling import bits_per_dimension, log_likelihood
from decent.experts.output import picture_grid, tables
from decent.experts.training.budget import multiply_adds
from decent.experts.training.evaluation import (
    PairedLoss,
    estimate_mean,
    evaluate,
)
from decent.experts.training.quality import BATCH, SampleQuality, frechet_distance


def mixture(seed: int = 0, components: int = 4) -> GaussianMixture:
    draw = torch.Generator().manual_seed(seed)
    means = torch.randn(components, 3, generator=draw)
    covariances = torch.diag_embed(0.2 + torch.rand(components, 3, generator=draw))
    return GaussianMixture(torch.ones(components), means, covariances, torch.arange(components) % 2)


def drawn(data: GaussianMixture, n: int, seed: int = 0) -> Tensor:
    return data.sample(n, torch.Generator().manual_seed(seed))[0]


def test_the_likelihood_of_an_ensemble_is_the_known_density() -> None:
    data = mixture()
    x = drawn(data, 30)
    ensemble = Ensemble(data.experts, data.router, data.pi, "full")
    known = data.log_density(x, torch.zeros(30, dtype=torch.float64))
    found = log_likelihood(ensemble, x, steps=40, start=0)
    assert torch.allclose(found, known, atol=2e-2)
    coarse = log_likelihood(ensemble, x, steps=20, start=0)
    assert (coarse - known).abs().max() > 3 * (found - known).abs().max()  # order 2


def test_hutchinson_is_unbiased() -> None:
    data = mixture()
    x = drawn(data, 1).expand(400, -1)
    exact = log_likelihood(data.velocity, x[:1], steps=20)
    guessed = log_likelihood(data.velocity, x, steps=20, divergence="hutchinson")
    error = guessed.std() / math.sqrt(len(guessed))
    assert abs(guessed.mean() - exact) < 4 * error + 1e-12


def test_uniform_bytes_have_8_bits() -> None:
    uniform = torch.tensor([-2 * math.log(2.0)])  # two values, each even over [−1, 1]
    assert bits_per_dimension(uniform, 2, 2 / 256).item() == pytest.approx(8)


@pytest.mark.parametrize(
    ("strategy", "bits", "said"),
    [
        ("ancestral", 0, "keeps an expert for a whole trajectory"),
        ("full@0.5, ancestral", 0, "keeps an expert"),
        ("top_k:1", 5, "does not integrate to 1"),
        ("nucleus:0.9", 5, "does not integrate to 1"),
        ("sample:1", 5, "does not integrate to 1"),
        ("full@0.5, top_k:1", 5, "does not integrate to 1"),
    ],
)
def test_strategies_without_a_loss_or_a_density_are_refused(
    strategy: str, bits: int, said: str
) -> None:
    with pytest.raises(ConfigError, match=said):  # before anything is read
        evaluate(Path("nowhere"), [strategy], bits=bits)


def test_impossible_likelihoods_are_refused() -> None:
    with pytest.raises(ModelError, match="without derivatives"):
        log_likelihood(lambda x, t, c: torch.zeros_like(x), torch.zeros(2, 3))
    with pytest.raises(ConfigError, match="steps = 0"):
        log_likelihood(lambda x, t, c: x, torch.zeros(2, 3), steps=0)


def test_differences_of_paired_losses_have_a_small_error() -> None:
    data = mixture()
    paired = PairedLoss(drawn(data, 4000), seed=3)
    full = Ensemble(data.experts, data.router, data.pi, "full")
    best = Ensemble(data.experts, data.router, data.pi, "top_k:1")
    exact, same, worse = (paired(each) for each in (data.velocity, full, best))
    assert torch.allclose(exact, same)
    gap = estimate_mean(worse - exact)
    assert gap.mean > 4 * gap.error
    # what a field adds to the least loss is its distance from the flow
    apart = (best(paired.x, paired.t) - data.velocity(paired.x, paired.t)).square().mean(1)
    assert abs(gap.mean - estimate_mean(apart).mean) < 4 * gap.error
    assert torch.allclose(paired(full, batch=777), same)
    assert torch.equal(PairedLoss(drawn(data, 4000), seed=3).x, paired.x)


def test_times_are_stratified() -> None:
    paired = PairedLoss(torch.zeros(1000, 2), low=0, high=1)
    assert ((paired.t.sort().values * 1000).long() - torch.arange(1000)).abs().max() <= 1


def test_paired_losses_of_a_random_strategy_are_reproducible() -> None:
    data = mixture()
    paired = PairedLoss(drawn(data, 200))
    ensemble = Ensemble(data.experts, data.router, data.pi, "sample:1")
    assert torch.equal(paired(ensemble), paired(ensemble))


def test_frechet_distance_of_known_gaussians() -> None:
    x = torch.randn(500, 3, generator=torch.Generator().manual_seed(0))
    assert frechet_distance(x, x) == pytest.approx(0, abs=1e-9)
    moved = frechet_distance(x, x + torch.tensor([1.0, 2.0, 0.0]))
    assert moved == pytest.approx(5, abs=1e-5)
    variance = torch.cov(x.double().T).trace().item()
    assert frechet_distance(x, 3 * x - 2 * x.mean(0)) == pytest.approx(4 * variance, rel=1e-5)
    assert frechet_distance(x[:, :1], x[:, :1]) == pytest.approx(0, abs=1e-9)
    with pytest.raises(ConfigError):
        frechet_distance(x, x[:, :2])


def test_multiply_adds_of_layers() -> None:
    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.conv = nn.Conv2d(1, 4, 3, padding=1)
            self.out = nn.Linear(4 * 25, 7)

        def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
            assert x.shape == (1, 1, 5, 5)
            return self.out(self.conv(x).flatten(1))

    assert multiply_adds(Net(), (1, 5, 5)) == 25 * 9 * 4 + 100 * 7


def test_a_grid_puts_images_in_rows() -> None:
    x = torch.linspace(-1, 1, 5)[:, None, None].expand(5, 2, 4)
    page = picture_grid.grid(x, columns=3)
    assert page.shape == (2 * 2 + 1, 3 * 4 + 2, 1)
    assert page[0, 0] == 0
    assert page[3, 5] == 255  # the fifth, white
    assert page[3, 13] == 255  # where no image is
    assert page[0, 5] == 64
    assert picture_grid.grid(torch.zeros(4, 3, 2, 2)).shape == (5, 5, 3)


@pytest.mark.parametrize("shape", [(4, 7), (0, 2, 2), (1, 2, 5, 5)])
def test_values_that_are_not_images_are_refused(shape: tuple[int, ...]) -> None:
    with pytest.raises(ConfigError, match=r"images \[N, H, W\]"):
        picture_grid.grid(torch.zeros(shape))


def test_a_grid_as_png(tmp_path: Path) -> None:
    from PIL import Image

    x = torch.rand(6, 3, 4, 5) * 2 - 1
    picture_grid.save(x, tmp_path / "grid.png")
    with Image.open(tmp_path / "grid.png") as image:
        read = torch.tensor(list(image.convert("RGB").tobytes())).reshape(*image.size[::-1], 3)
    enlarged = picture_grid.grid(x).repeat_interleave(14, 0).repeat_interleave(14, 1)
    assert torch.equal(read.byte(), enlarged)
    assert [each.name for each in tmp_path.iterdir()] == ["grid.png"]


def gaussian(mean: float, deviation: float) -> Any:
    """The velocity of normally distributed data with three dimensions."""
    means = torch.full((1, 3), mean, dtype=torch.float64)
    covariance = deviation**2 * torch.eye(3, dtype=torch.float64)[None]
    return GaussianMixture(torch.ones(1), means, covariance, torch.zeros(1)).velocity


def test_the_distance_of_samples_is_that_of_the_distributions(tmp_path: Path) -> None:
    """And that of perfect samples is as large as between two parts of the data."""
    data = np.random.default_rng(0).normal(2, 1, size=(4000, 3)).astype(np.float32)
    np.save(tmp_path / "x.npy", data)
    chosen = settings.load(None, [
        f"data.source={tmp_path / 'x.npy'}", "data.latent=none", "partition.method=random",
        "partition.experts=2", "partition.features=latent", "sampling.steps=20",
    ])  # fmt: skip
    partition(chosen, tmp_path / "ensemble")
    divided = open_partition(tmp_path / "ensemble")
    quality = SampleQuality(divided, divided.latent, 1500, "pixels")
    scale = float(divided.latent.scale)
    assert quality.floor < 0.03
    found = []
    for mean in (2.0, 3.0):
        flow = gaussian(mean / scale, 1 / scale)
        found.append(quality(lambda x, t, c, u=flow: u(x.double(), t.double(), c).to(x)))
    assert found[0] < 0.05
    assert found[1] == pytest.approx(3, abs=0.4)
    assert quality.describe()["drawn"] == 1500
    few = SampleQuality(divided, divided.latent, 10**6)
    assert (few.count, few.features) == (2000, "pca:3")


def test_labelled_images_are_compared_by_features_that_see_grain(tmp_path: Path) -> None:
    """Noise outside the principal components is invisible to them."""
    partition(settings.load("digits", ["data.latent=none"]), tmp_path)
    divided = open_partition(tmp_path)
    images = divided.data.rows(slice(600))
    flat = images.flatten(1)
    others = torch.linalg.svd(flat - flat.mean(0), full_matrices=False).Vh[32:]
    grain = (torch.randn(600, 32, generator=torch.manual_seed(0)) @ others).view_as(images)

    def distance(quality: SampleQuality, drawn: Tensor) -> float:
        parts = divided.latent.encode(drawn).split(BATCH)
        targets = iter([part for part in parts for _ in range(divided.settings.sampling.steps)])
        return quality(lambda x, t, _: (x - next(targets)) / t.view(-1, 1, 1, 1))

    def effect_of_grain(features: str) -> float:
        quality = SampleQuality(divided, divided.latent, len(images), features)
        return distance(quality, images + grain) / distance(quality, images)

    assert effect_of_grain("") > 3 * effect_of_grain("pca:32")


@pytest.mark.parametrize(("distance", "is_named"), [(45.0, True), (105.0, False), (200.0, False)])
def test_the_verdict_names_a_strategy_that_draws_clearly_better(
    distance: float, is_named: bool
) -> None:
    distances = {"dense": 20.0, "nucleus:0.9": 111.0, "top_k:1": distance}
    report = {
        "rows": [{"name": name, "frechet": each} for name, each in distances.items()],
        "frechet": {"floor": 10.0},
        "strategy": "nucleus:0.9",
        "training": [],
        "comparisons": [],
        "changed": False,
        "picture": None,
    }
    verdict = tables._conclusion(report)
    assert ("top_k:1 draws better than nucleus:0.9" in verdict) == is_named
    assert verdict.count("draws better") == is_named
