"""Operators that need all models at once: against their formulas, and under attack."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.errors import ConfigError, ModelError
from decent.merge import BUILT_IN, JOINT, check_works_over_network, get
from decent.merge.joint import Joint, Relations, merge_vectors

ROBUST = ["median", "trimmed", "geometric_median", "krum", "clipped"]
seeds = st.integers(0, 2**32 - 1)
few = settings(deadline=None, max_examples=50)


def rows(seed: int, n: int = 9, d: int = 20) -> Any:
    return np.random.default_rng(seed).normal(size=(n, d))


def operators(**options: Any) -> list[Joint]:
    return [BUILT_IN[kind.name](**options) for kind in JOINT]  # type: ignore[misc]


@few
@given(seeds, st.floats(-1e6, 1e6))
def test_relations_are_those_of_the_whole_vectors(seed: int, far: float) -> None:
    x = rows(seed) + far
    found = Relations(len(x))
    for part in np.array_split(x, 3, axis=1):
        found.add(part)
    apart = np.linalg.norm(x[:, None] - x, axis=2)
    np.testing.assert_allclose(found.distances, apart, atol=1e-5)
    np.testing.assert_allclose(found.products, x @ x.T, rtol=1e-9, atol=1e-6)
    shares = np.arange(9) / 36
    off = np.linalg.norm(x - shares @ x, axis=1)
    np.testing.assert_allclose(found.from_point(shares), off, rtol=1e-6, atol=1e-8)


@few
@given(seeds)
def test_equal_models_stay_the_same(seed: int) -> None:
    one, base = rows(seed)[:2]
    for operator in operators():
        density = getattr(operator, "density", 1.0)
        if density == 1.0:
            found = merge_vectors(operator, np.stack([one] * 7), base=base)
            np.testing.assert_allclose(found, one, atol=1e-9)


@few
@given(seeds, st.sampled_from(ROBUST), st.sampled_from([0.0, 1e3, 1e9]), st.booleans())
def test_attackers_cannot_move_the_result_far(
    seed: int, name: str, size: float, nearest: bool
) -> None:
    """Two of nine models have any values, equal or different. The merge stays near the others."""
    x = rows(seed)
    attacks = size * rows(seed + 1)[:2]
    x[[2, 5]] = attacks[0] if nearest else attacks
    options = {
        "median": {"attackers": 2, "nearest": nearest},
        "trimmed": {"attackers": 2, "nearest": nearest},
    }
    options |= {"krum": {"attackers": 2, "keep": 3}}
    found = merge_vectors(get(name, **options.get(name, {})), x)  # type: ignore[arg-type]
    honest = np.delete(x, [2, 5], axis=0)
    spread = np.linalg.norm(honest - honest.mean(0), axis=1).max()
    assert np.linalg.norm(found - honest.mean(0)) <= 2 * spread


def test_one_attacker_moves_a_mean() -> None:
    x = rows(0)
    x[0] = 1e9
    assert np.abs(x.mean(0)).max() > 1e7


def test_the_geometric_median_minimises_the_sum_of_distances() -> None:
    x = rows(3)
    found = merge_vectors(get("geometric_median"), x)  # type: ignore[arg-type]
    least = np.linalg.norm(x - found, axis=1).sum()
    for step in 1e-3 * rows(4, 200):
        assert np.linalg.norm(x - found - step, axis=1).sum() >= least - 1e-9


def test_krum_picks_the_model_with_the_nearest_neighbours() -> None:
    x = np.array([[0.0], [0.1], [0.2], [0.3], [9.0], [-9.0], [5.0]])
    assert merge_vectors(get("krum", attackers=2), x) in ([0.1], [0.2])  # type: ignore[arg-type]


def test_ties_merging_of_a_known_case() -> None:
    """Two of four values of each task vector are kept. A sign is chosen, and its mean taken."""
    base = np.array([1.0, 1.0, 1.0, 1.0])
    tasks = np.array([[4.0, -1.0, 3.0, 0.5], [2.0, -2.0, 0.1, 0.1], [-1.0, -3.0, 0.2, 0.1]])
    found = merge_vectors(get("ties", density=0.5), base + tasks, base=base)  # type: ignore[arg-type]
    np.testing.assert_allclose(found - base, [3.0, -2.5, 3.0, 0.0])


def test_dare_keeps_the_mean_of_what_it_drops() -> None:
    base, task = np.zeros(20_000), np.ones(20_000)
    found = merge_vectors(get("dare", density=0.3), task[None], base=base)  # type: ignore[arg-type]
    assert set(np.unique(found)) == {0.0, 1 / 0.3}
    assert abs(found.mean() - 1) < 0.05
    again = merge_vectors(get("dare", density=0.3), task[None], base=base)  # type: ignore[arg-type]
    assert (found == again).all()


@few
@given(seeds, st.floats(0.05, 0.95))
def test_slerp_of_two_is_on_the_arc(seed: int, share: float) -> None:
    x = rows(seed, 2)
    x /= np.linalg.norm(x, axis=1)[:, None]
    found = merge_vectors(get("slerp"), x, [1 - share, share])  # type: ignore[arg-type]
    angle = np.arccos(x[0] @ x[1])
    assert np.linalg.norm(found) == pytest.approx(1)
    assert np.arccos(found @ x[0]) == pytest.approx(share * angle)


@few
@given(seeds)
def test_slerp_of_more_models_is_the_mean_on_the_sphere(seed: int) -> None:
    """Two copies of each of two models have the same mean as the two models."""
    x = rows(seed, 5, 8)
    twice = merge_vectors(get("slerp"), np.stack([x[0], x[1], x[0], x[1]]))  # type: ignore[arg-type]
    unit = x[:2] / np.linalg.norm(x[:2], axis=1)[:, None]
    arc = merge_vectors(get("slerp"), unit)  # type: ignore[arg-type]
    np.testing.assert_allclose(twice / np.linalg.norm(twice), arc, atol=1e-6)


def test_task_arithmetic() -> None:
    x, base = rows(0), rows(1)[0]
    found = merge_vectors(get("task_arithmetic", scale=2.0), x, base=base)  # type: ignore[arg-type]
    np.testing.assert_allclose(found, base + 2 * (x.mean(0) - base))


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("krum", {"attackers": 4}, "2·attackers"),
        ("trimmed", {"attackers": 5}, "more than twice"),
        ("ties", {"density": 0.0}, "density"),
        ("dare", {}, "needs the weights"),
    ],
)
def test_impossible_merges_are_refused(name: str, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ModelError, match=words):
        merge_vectors(get(name, **options), rows(0))  # type: ignore[arg-type]


def test_real_workers_only_add_up() -> None:
    check_works_over_network(get("weighted"))
    with pytest.raises(ConfigError, match="merge 'median'"):
        check_works_over_network(get("median"))
