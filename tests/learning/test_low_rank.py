"""The mean of changes of low rank equals the mean of the matrices."""

import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.model.low_rank import (
    LowRankUpdate,
    cut_to_rank,
    distance,
    factor_pairs,
    mean_change,
    norm,
)

SIZES = st.integers(1, 12)


@st.composite
def changes(draw: st.DrawFn) -> list[LowRankUpdate]:
    """Changes of one weight, of different ranks."""
    m = draw(SIZES)
    n = draw(SIZES)
    torch.manual_seed(draw(st.integers(0, 2**32)))
    ranks = draw(st.lists(st.integers(1, 5), min_size=1, max_size=5))
    return [LowRankUpdate(torch.randn(m, r).double(), torch.randn(r, n).double()) for r in ranks]


@given(changes(), st.data())
def test_mean_is_that_of_the_matrices(found: list[LowRankUpdate], data: st.DataObject) -> None:
    weight = st.floats(0.1, 10)
    weights = data.draw(st.lists(weight, min_size=len(found), max_size=len(found)))
    expected = sum(w * each.b @ each.a for w, each in zip(weights, found, strict=True))
    mean = mean_change(found, weights)
    torch.testing.assert_close(mean.b @ mean.a, expected / sum(weights))


@given(changes(), st.integers(1, 30))
def test_cut_is_the_best_approximation(found: list[LowRankUpdate], rank: int) -> None:
    mean = mean_change(found, [1.0] * len(found))
    matrix = mean.b @ mean.a
    cut = cut_to_rank(mean, rank)
    assert cut.b.shape[1] == len(cut.a) == rank
    lost = torch.linalg.svdvals(matrix)[rank:]
    error = torch.linalg.norm(cut.b @ cut.a - matrix)
    torch.testing.assert_close(error, torch.linalg.norm(lost), atol=1e-9, rtol=1e-6)


@given(changes())
def test_distance_is_that_of_the_matrices(found: list[LowRankUpdate]) -> None:
    one, other = found[0], found[-1]
    matrices = one.b @ one.a, other.b @ other.a
    assert abs(distance(one, other) - float(torch.linalg.norm(matrices[0] - matrices[1]))) < 1e-6
    assert abs(norm(one) - float(torch.linalg.norm(matrices[0]))) < 1e-9


def test_factors_are_found_by_their_names() -> None:
    expected = {
        "base_model.model.q.lora_A.weight": "base_model.model.q.lora_B.weight",  # in peft's files
        "base_model.model.q.lora_A.default.weight": "base_model.model.q.lora_B.default.weight",
        "wte.lora_embedding_A": "wte.lora_embedding_B",
        "lora_A": "lora_B",
    }
    others = ["q.weight", "lora_A_old.weight", "k.lora_A.weight", "v.lora_B.weight"]
    assert factor_pairs([*expected, *expected.values(), *others]) == expected
