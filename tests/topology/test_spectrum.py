"""χ₁, χ₂ and the Laplacian: an independent table, and properties on random graphs."""

import json
import math
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.testing import graphs
from decent.topology import Topology, family, spectrum
from decent.topology.edges import as_pairs

TABLE = json.loads((Path(__file__).parents[1] / "data" / "chi.json").read_text())


def resistances_of(topology: Topology) -> np.ndarray:
    rates = np.array(topology.rates)
    return spectrum.effective_resistances(topology.n, as_pairs(topology.edges), rates)


@pytest.mark.parametrize("row", TABLE, ids=lambda row: f"{row['graph']}{row['n']}")
def test_chi_of_families_agrees_with_the_reference_table(row: dict) -> None:
    topology = family(row["graph"], row["n"])
    assert len(topology.edges) == row["edges"]
    assert topology.chi_1 == pytest.approx(row["chi_1"], rel=1e-9)
    assert topology.chi_2 == pytest.approx(row["chi_2"], rel=1e-9)
    share = 1 / row["edges"]
    uniform = topology.with_rates([share] * row["edges"])
    assert math.sqrt(2 * uniform.chi_1 * uniform.chi_2) == pytest.approx(row["lambda_star"])
    if row.get("edge_list"):
        assert set(topology.edges) == {tuple(edge) for edge in row["edge_list"]}


@given(graphs())
def test_laplacian_is_symmetric_with_rows_that_sum_to_zero(topology: Topology) -> None:
    laplacian = topology.laplacian()
    assert np.abs(laplacian.sum(axis=1)).max() <= 1e-12 * max(1.0, np.abs(laplacian).max())
    assert (laplacian == laplacian.T).all()
    by_definition = np.zeros((topology.n, topology.n))
    for (i, j), rate in zip(topology.edges, topology.rates, strict=True):
        difference = np.zeros(topology.n)
        difference[i], difference[j] = 1, -1
        by_definition += rate * np.outer(difference, difference)
    np.testing.assert_allclose(laplacian, by_definition, atol=1e-10)


@given(graphs(), st.floats(1e-3, 1e3))
def test_chi_scales_inversely_with_the_rates(topology: Topology, c: float) -> None:
    scaled = topology.with_rates([c * rate for rate in topology.rates])
    assert scaled.chi_1 * c == pytest.approx(topology.chi_1)
    assert scaled.chi_2 * c == pytest.approx(topology.chi_2)


@given(graphs())
def test_chi_2_lies_between_its_bounds(topology: Topology) -> None:
    slack = 1 + 1e-9
    assert topology.chi_2 <= topology.chi_1 * slack
    if topology.n > 1:
        assert (topology.n - 1) / np.trace(topology.laplacian()) <= topology.chi_2 * slack


@given(graphs())
def test_resistances_are_those_of_the_pseudoinverse_and_add_up_by_foster(graph: Topology) -> None:
    resistances = resistances_of(graph)
    inverse = np.linalg.pinv(graph.laplacian())
    expected = [inverse[i, i] + inverse[j, j] - 2 * inverse[i, j] for i, j in graph.edges]
    np.testing.assert_allclose(resistances, expected, rtol=1e-7)
    assert resistances @ np.array(graph.rates) == pytest.approx(graph.n - 1)


@given(graphs(), st.randoms())
def test_chi_does_not_depend_on_the_numbering(topology: Topology, random: st.DataObject) -> None:
    label = list(range(topology.n))
    random.shuffle(label)
    moved = [(label[i], label[j]) for i, j in topology.edges]
    other = Topology.from_edges(topology.n, moved, topology.rates)
    assert other.chi_1 == pytest.approx(topology.chi_1)
    assert other.chi_2 == pytest.approx(topology.chi_2)


def test_one_worker() -> None:
    alone = Topology(1, (), ())
    assert (alone.chi_1, alone.chi_2, alone.spectral_gap) == (0.0, 0.0, math.inf)


def test_closed_forms_hold_for_large_graphs() -> None:
    n = 600
    ring = family("ring", n)
    assert ring.chi_1 == pytest.approx(1 / (2 - 2 * math.cos(2 * math.pi / n)), rel=1e-9)
    assert ring.chi_2 == pytest.approx((n - 1) / n / 2, rel=1e-9)


def test_an_edge_without_rate_does_not_count() -> None:
    silent = Topology(3, ((0, 1), (0, 2), (1, 2)), (1.0, 0.0, 1.0))
    line = family("line", 3)
    assert (silent.chi_1, silent.chi_2) == pytest.approx((line.chi_1, line.chi_2))


# large graphs with few edges: the same figures, and no dense matrix

LARGE = [
    ("ring", 999, {}, False),
    ("tree", 500, {}, False),
    ("star", 400, {}, False),
    ("grid", 720, {}, False),
    ("lollipop", 300, {"clique": 40}, False),
    ("watts_strogatz", 600, {"p": 0.02}, False),
    ("torus", 400, {}, True),
    ("exponential", 300, {}, True),
    ("random_regular", 1000, {"degree": 3}, True),
    ("erdos_renyi", 300, {}, True),
]


def both_agree(topology: Topology) -> None:
    """Assert that dense and sparse matrices give the same results."""
    found = []
    for dense in (True, False):
        spectrum.chi_2.cache_clear()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(spectrum, "_is_dense", lambda n, pairs, dense=dense: dense)
            fresh = topology.with_rates(topology.rates)
            found.append((fresh.spectral_gap, fresh.chi_2, resistances_of(fresh)))
    (gap, chi_2, each), (other_gap, other_chi_2, other) = found
    assert other_gap == pytest.approx(gap, rel=1e-9)
    assert other_chi_2 == pytest.approx(chi_2, rel=3e-7)
    np.testing.assert_allclose(other, each, rtol=3e-7)


@pytest.mark.long(
    unless=[
        "ring-999-options0-False",
        "star-400-options2-False",
        "exponential-300-options7-True",
        "erdos_renyi-300-options9-True",
    ]
)
@pytest.mark.parametrize(("name", "n", "options", "well"), LARGE)
def test_agrees_with_dense_matrices(name: str, n: int, options: dict, well: bool) -> None:
    """Both sparse methods are tested, each on suitable graphs, with rates from 0.1 to 10."""
    topology = family(name, n, **options)
    matrix = spectrum._sparse_laplacian(n, as_pairs(topology.edges), np.array(topology.rates))
    assert (spectrum._eigenvalue_bounds(matrix) is not None) == well
    np.testing.assert_array_equal(matrix.toarray(), topology.laplacian())
    rates = np.random.default_rng(1).uniform(0.1, 10, len(topology.edges))
    both_agree(topology.with_rates(rates.tolist()))


@settings(max_examples=25)
@given(graphs().filter(lambda topology: topology.n > 2))
def test_agrees_on_any_graph(topology: Topology) -> None:
    both_agree(topology)


def test_ten_thousand_workers_need_no_dense_matrix() -> None:
    topology = family("random_regular", 10_000, degree=3)
    tracemalloc.start()
    gap = topology.spectral_gap
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert gap == pytest.approx(3 - 2 * math.sqrt(2), rel=0.05)  # Alon and Boppana
    assert most < 50e6


def test_a_graph_that_is_disconnected_up_to_rounding() -> None:
    rates = [1.0] * 49 + [1e-15] + [1.0] * 49
    line = family("line", 100).with_rates(rates)
    assert (line.spectral_gap, line.chi_2) == (0.0, math.inf)
