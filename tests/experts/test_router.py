"""The router: log π where batches are balanced, calibration, and samples of the experts' own."""

import math

import pytest
import torch
from torch import Tensor, nn

from decent.experts.model.flow import router_loss
from decent.experts.model.sampling import draw_from_experts
from decent.experts.model.settings import RouterTable
from decent.experts.task import balanced
from decent.experts.training.evaluation import calibration, entropy_in_nats, prior_error

PI, MEANS, SPREAD = (0.8, 0.2), (-1.0, 1.5), 0.5


def log_likelihoods(x: Tensor, t: Tensor) -> Tensor:
    """log p_t(x | k) [N, 2] of two Gaussians N(m_k, SPREAD²) on the linear path."""
    a, s = 1 - t[:, None], t[:, None]
    variance = (a * SPREAD) ** 2 + s**2
    return -((x - a * torch.tensor(MEANS)) ** 2) / (2 * variance) - variance.log() / 2


class Balanced(nn.Module):
    """What balanced batches teach: the posterior under equal shares."""

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        return log_likelihoods(x, t)


def exact(x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
    return log_likelihoods(x, t) + torch.tensor(PI).log()


def data(n: int) -> tuple[Tensor, Tensor]:
    torch.manual_seed(0)
    clusters = (torch.rand(n) < PI[1]).long()
    return torch.tensor(MEANS)[clusters, None] + SPREAD * torch.randn(n, 1), clusters


def test_a_router_predicts_the_prior_at_t_1() -> None:
    assert prior_error(exact, PI, (1,)) < 1e-6
    assert prior_error(Balanced(), PI, (1,)) == pytest.approx(0.3, abs=1e-6)


def losses(even: bool, log_pi: Tensor | None = None) -> tuple[float, float]:
    """Of the exact posterior, and of that under equal shares, on batches that have such or not."""
    x, clusters = data(4000)
    torch.manual_seed(1)
    rows = next(balanced(clusters, 20_000)) if even else torch.randint(4000, (20_000,))
    assert clusters[rows].float().mean() == pytest.approx(0.5 if even else PI[1], abs=0.02)
    found = []
    for model in (exact, Balanced()):
        torch.manual_seed(2)
        batch = x[rows], clusters[rows], None, RouterTable(), log_pi
        found.append(router_loss(model, *batch).item())
    return found[0], found[1]


def test_the_loss_equals_that_of_its_batches() -> None:
    posterior, other = losses(even=False)
    assert posterior < other - 0.02
    posterior, other = losses(even=True)
    assert other < posterior - 0.02


def test_log_pi_makes_a_balanced_router_the_posterior() -> None:
    posterior, other = losses(even=True, log_pi=torch.tensor(PI).log())
    assert posterior < other - 0.02


def test_calibration_of_the_exact_posterior() -> None:
    x, clusters = data(20_000)
    bins = calibration(exact, x, clusters, bins=4)
    assert [(each["low"], each["high"]) for each in bins] == [
        (0, 0.25), (0.25, 0.5), (0.5, 0.75), (0.75, 1.0),
    ]  # fmt: skip
    for each in bins:
        assert each["cross_entropy"] == pytest.approx(each["entropy"], abs=0.02)
    assert bins[0]["accuracy"] > 0.97
    assert bins[-1]["cross_entropy"] < entropy_in_nats(PI) + 0.01
    overconfident = calibration(lambda *a: 5 * exact(*a), x, clusters, bins=4)
    assert overconfident[-1]["cross_entropy"] > overconfident[-1]["entropy"] + 0.2


def test_samples_of_the_experts_follow_their_shares() -> None:
    """Each expert is the exact flow of a Gaussian of its own."""

    def expert(mean: float) -> nn.Module:
        class Own(nn.Module):
            def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
                a, s = 1 - t[:, None], t[:, None]
                gain = (s - a * SPREAD**2) / ((a * SPREAD) ** 2 + s**2)
                return gain * (x - a * mean) - mean

        return Own()

    x, clusters = draw_from_experts([expert(mean) for mean in MEANS], PI, 500, (1,), 0)
    assert [int((clusters == k).sum()) for k in (0, 1)] == [400, 100]
    for k, mean in enumerate(MEANS):
        own = x[clusters == k]
        assert own.mean() == pytest.approx(mean, abs=5 * SPREAD / math.sqrt(len(own)))
        assert own.std() == pytest.approx(SPREAD, rel=0.3)
