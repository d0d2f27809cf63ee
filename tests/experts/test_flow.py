"""The losses of experts and students, and the distribution of times."""

import pytest
import torch
from torch import Tensor

from decent.errors import ConfigError
from decent.experts.model.flow import draw_times, drop_labels, expert_loss, student_loss
from decent.experts.model.networks import build_network
from decent.experts.model.settings import TrainingTable


def test_an_expert_learns_a_gaussian() -> None:
    """Data N(0, ¼): the best velocity is known, and what is learned comes near it."""
    torch.manual_seed(0)
    x, table = 0.5 * torch.randn(2000, 2), TrainingTable(times="uniform")
    network = build_network("mlp", (2,), width=16)
    optimizer = torch.optim.AdamW(network.parameters(), lr=3e-3)
    for _ in range(250):
        optimizer.zero_grad()
        expert_loss(network, x[torch.randint(2000, (64,))], None, table).backward()
        optimizer.step()
    t = torch.rand(4000)
    x_t = torch.randn(4000, 2) * ((1 - t) ** 2 / 4 + t**2).sqrt()[:, None]
    best = (t - (1 - t) / 4) / ((1 - t) ** 2 / 4 + t**2)
    assert (network(x_t, t) - best[:, None] * x_t).square().mean() < 0.05


def test_a_student_learns_each_sample_from_its_expert() -> None:
    torch.manual_seed(0)
    clusters, labels, x = torch.arange(40) % 4, torch.arange(40) % 3, torch.randn(40, 2)

    def expert(k: int):  # type: ignore[no-untyped-def]
        def velocity(x: Tensor, t: Tensor, condition: Tensor) -> Tensor:
            return k + 10 * condition[:, None] + t[:, None] * x

        return velocity

    seen: list[Tensor] = []

    def student(x: Tensor, t: Tensor, condition: Tensor) -> Tensor:
        seen.append(condition)
        return 10 * condition[:, None] + t[:, None] * x

    given = labels, TrainingTable(drop_condition=0.5), [expert(k) for k in range(4)]
    loss = student_loss(student, x, clusters, *given)
    torch.testing.assert_close(loss, torch.tensor(3.5))  # the mean of k², k the row's cluster
    assert (seen[0] == -1).any()
    assert (seen[0] >= 0).any()


@pytest.mark.parametrize(
    ("how", "median", "upper"),
    [("uniform", 0.5, 0.75), ("logit_normal", 0.5, 0.6625), ("logit_normal:1:0.5", 0.7311, 0.7921)],
)
def test_times_have_the_expected_quartiles(how: str, median: float, upper: float) -> None:
    torch.manual_seed(1)
    t = draw_times(40_000, how)
    assert t.min() >= 0
    assert t.max() <= 1
    found = t.quantile(torch.tensor([0.5, 0.75]))
    torch.testing.assert_close(found, torch.tensor([median, upper]), atol=0.01, rtol=0)


@pytest.mark.parametrize(
    "how", ["normal", "logit_normal:1", "logit_normal:0:0", "logit_normal:a:b"]
)
def test_unknown_distributions_of_times_are_refused(how: str) -> None:
    with pytest.raises(ConfigError, match="uniform"):
        draw_times(3, how)


def test_conditions_are_dropped_in_proportion() -> None:
    torch.manual_seed(0)
    labels = torch.arange(10_000) % 10
    kept = drop_labels(labels, 0.2)
    assert kept is not None
    gone = kept == -1
    assert abs(gone.float().mean() - 0.2) < 0.02
    assert (kept[~gone] == labels[~gone]).all()
    assert drop_labels(None, 0.2) is None
