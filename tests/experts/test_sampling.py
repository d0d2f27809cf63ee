"""Solvers converge with their order; samples don't depend on their batches."""

import math
from itertools import pairwise

import pytest
import torch
from exact import GaussianMixture
from torch import Tensor, nn

from decent.errors import ConfigError, RuntimeFault
from decent.experts.model.ensemble import Ensemble
from decent.experts.model.flow import COSINE, LINEAR, Path
from decent.experts.model.sampling import END, sample, shifted_times
from decent.experts.model.strategy import Strategy, _best, renormalise

MEAN, DEVIATION = torch.tensor([0.5, -1.0]).double(), torch.tensor([0.3, 2.0]).double()


def gaussian(path: Path = LINEAR) -> GaussianMixture:
    one = torch.ones(1)
    return GaussianMixture(one, MEAN[None], (DEVIATION**2).diag()[None], torch.zeros(1), path=path)


def noise(n: int = 16, *shape: int) -> Tensor:
    draw = torch.Generator().manual_seed(0)
    return torch.randn(n, *(shape or (2,)), generator=draw, dtype=torch.float64)


def error(method: str, steps: int, path: Path = LINEAR) -> float:
    """Of one Gaussian the flow carries noise z to m + s z, at every time α m + √(α²s² + σ²) z."""
    x = sample(gaussian(path).velocity, noise(), steps, method).x
    return (x - (MEAN + DEVIATION * noise())).abs().max().item()


@pytest.mark.long(unless=["euler-1-linear"])
@pytest.mark.parametrize("path", [LINEAR, COSINE], ids=lambda path: path.name)
@pytest.mark.parametrize(("method", "order"), [("euler", 1), ("heun", 2)])
def test_order_of_convergence(method: str, order: int, path: Path) -> None:
    errors = [error(method, steps, path) for steps in (100, 200, 400)]
    for coarse, fine in pairwise(errors):
        assert math.log2(coarse / fine) == pytest.approx(order, abs=0.15)


@pytest.mark.long(unless=["euler-1"])
@pytest.mark.parametrize("shift", [0.3, 1, 3])
@pytest.mark.parametrize("method", ["euler", "heun"])
def test_a_shift_moves_the_steps_but_not_the_result(method: str, shift: float) -> None:
    times = shifted_times(10, shift)
    assert times[0] == 1
    assert times[-1] == 0
    assert (times[5] > 0.5) == (shift > 1)
    exact = MEAN + DEVIATION * noise()
    torch.testing.assert_close(
        sample(gaussian().velocity, noise(), 2000, method, shift=shift).x, exact, rtol=0, atol=0.02
    )


def test_the_error_of_the_adaptive_solver_follows_its_tolerance() -> None:
    loose, tight = error("adaptive:1e-3", 10), error("adaptive:1e-6", 10)
    assert loose < 1e-2
    assert tight < max(1e-4, 4 * END**2)


def test_the_adaptive_solver_needs_few_steps_for_straight_lines() -> None:
    def calls(method: str, model) -> int:
        return sample(model, noise(), 5, method).metadata["evaluations"]

    velocity = gaussian().velocity
    assert calls("adaptive:1e-3", velocity) < calls("adaptive:1e-7", velocity)
    assert calls("adaptive", lambda x, t, c: torch.ones_like(x)) < 20


@pytest.mark.long(unless=["euler-nucleus:0.9", "heun-sample:1"])
@pytest.mark.parametrize(
    ("method", "strategy"),
    [("euler", "nucleus:0.9"), ("heun", "sample:1"), ("adaptive", "nucleus:0.9"),
     ("adaptive", "ancestral")],
)  # fmt: skip
def test_samples_do_not_depend_on_their_batches(method: str, strategy: str) -> None:
    draw = torch.Generator().manual_seed(1)
    means = 2 * torch.randn(6, 2, generator=draw)
    covariances = torch.eye(2).expand(6, 2, 2) * 0.1
    data = GaussianMixture(torch.ones(6), means, covariances, torch.arange(6) % 3)
    ensemble = Ensemble(data.experts, data.router, data.pi, strategy)
    whole = sample(ensemble, (8, 2), 5, method, seed=4).x
    parts = sample(ensemble, (8, 2), 5, method, seed=4, batch=3).x
    fewer = sample(ensemble, (4, 2), 5, method, seed=4).x
    assert torch.allclose(whole, parts, atol=1e-5)
    assert torch.allclose(whole[:4], fewer, atol=1e-5)
    assert not torch.allclose(whole, sample(ensemble, (8, 2), 5, method, seed=5).x)


def test_the_strategy_travel_equals_top_1_with_fewer_decisions() -> None:
    """To rounding, where the likeliest expert stays the same; as many steps as make whole legs."""
    data = GaussianMixture(
        torch.ones(2), 3 * torch.eye(2), torch.eye(2).expand(2, 2, 2) * 0.1, torch.arange(2),
        torch.arange(2),
    )  # fmt: skip
    labels = torch.arange(12) % 2
    found = [
        sample(Ensemble(data.experts, data.router, data.pi, strategy), noise(12), steps,
               condition=labels, guidance=scale)
        for scale in (1.0, 2.0) for strategy, steps in (("top_k:1", 12), ("travel:4", 10))
    ]  # fmt: skip
    for top, travelled in (found[:2], found[2:]):
        torch.testing.assert_close(top.x, travelled.x)
        assert travelled.metadata["steps"] == top.metadata["steps"] == 12
        assert travelled.metadata["evaluations"] == 3


def two_clusters() -> GaussianMixture:
    means, spread = 3 * torch.eye(2), torch.eye(2).expand(2, 2, 2) * 0.1
    return GaussianMixture(torch.ones(2), means, spread, torch.arange(2), torch.arange(2))


def test_the_oracle_uses_the_expert_of_the_true_cluster() -> None:
    data, clusters = two_clusters(), torch.arange(12) % 2
    oracle = Ensemble(data.experts, data.router, data.pi, "oracle")
    found = sample(oracle, noise(12), 12, clusters=clusters, batch=5).x
    for k, expert in enumerate(data.experts):
        own = clusters == k
        torch.testing.assert_close(found[own], sample(expert, noise(12)[own], 12).x)
    with pytest.raises(ConfigError):
        sample(oracle, noise(12), 12)


def test_a_user_defined_strategy() -> None:
    class Best(Strategy):
        def __call__(self, logits: Tensor, t: Tensor, draw: object) -> Tensor:
            return renormalise(logits, _best(logits))

    data = two_clusters()
    own, top = (Ensemble(data.experts, data.router, data.pi, each) for each in (Best(), "top_k:1"))
    assert torch.equal(sample(own, noise(), 8).x, sample(top, noise(), 8).x)


def test_the_state_of_the_global_generator_is_not_touched() -> None:
    torch.manual_seed(0)
    before = torch.get_rng_state()
    sample(lambda x, t, c: x, (3, 2), 2)
    assert torch.equal(before, torch.get_rng_state())


def test_progress_condition_and_metadata() -> None:
    seen: list[tuple[int, int]] = []
    labels = torch.arange(5)

    def model(x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        return -condition[:, None].to(x).expand_as(x)

    result = sample(
        model, torch.zeros(5, 3), 4, condition=labels, batch=2,
        on_step=lambda done, total: seen.append((done, total)),
    )  # fmt: skip
    assert torch.allclose(result.x, labels[:, None].float().expand(5, 3))
    assert seen == [(i, 12) for i in range(1, 13)]
    assert result.metadata == {
        "method": "euler", "steps": 4, "guidance": 1.0, "shift": 1.0, "seed": 0, "shape": [5, 3],
        "evaluations": 12,
    }  # fmt: skip


def test_the_given_noise_is_not_changed() -> None:
    given = noise(3, 1, 4, 4)
    before = given.clone()
    for method in ("euler", "heun", "adaptive"):
        assert sample(lambda x, t, c: x, given, 3, method).x.shape == given.shape
    assert torch.equal(given, before)
    assert sample(nn.Identity(), (0, 2), 3).x.shape == (0, 2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"method": "rk4"}, "euler, heun"),
        ({"method": "adaptive:2"}, "a tolerance between 0 and 1"),
        ({"method": "adaptive:x"}, "a tolerance between 0 and 1"),
        ({"steps": 0}, "steps = 0"),
        ({"batch": 0}, "batch = 0"),
        ({"condition": torch.zeros(2)}, "condition has 2 values for 3"),
    ],
)
def test_invalid_arguments_are_refused(settings: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        sample(lambda x, t, c: x, (3, 2), **settings)


@pytest.mark.parametrize("method", ["euler", "heun", "adaptive"])
def test_diverging_velocities_are_an_error(method: str) -> None:
    with pytest.raises(RuntimeFault, match="blow up"):
        sample(lambda x, t, c: x / 0, (3, 2), 4, method)
