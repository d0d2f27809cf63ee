"""Families: compared with networkx; random ones are seeded and connected; errors."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decent.errors import TopologyError
from decent.topology import families, family, to_networkx

ORACLES = [
    ("ring", 7, nx.cycle_graph(7)),
    ("line", 7, nx.path_graph(7)),
    ("star", 7, nx.star_graph(6)),
    ("complete", 7, nx.complete_graph(7)),
    ("grid", 12, nx.grid_2d_graph(3, 4)),
    ("torus", 12, nx.grid_2d_graph(3, 4, periodic=True)),
    ("hypercube", 16, nx.hypercube_graph(4)),
    ("exponential", 12, nx.circulant_graph(12, [1, 2, 4, 8])),
    ("barbell", 10, nx.barbell_graph(5, 0)),
    ("lollipop", 9, nx.lollipop_graph(5, 4)),
    ("tree", 15, nx.balanced_tree(2, 3)),
]

RANDOM = [
    ("erdos_renyi", {}),
    ("erdos_renyi", {"p": 0.2}),
    ("random_geometric", {}),
    ("random_geometric", {"radius": 0.4}),
    ("watts_strogatz", {}),
    ("watts_strogatz", {"degree": 2, "p": 0.5}),
    ("random_regular", {}),
    ("random_regular", {"degree": 13}),
    ("random_regular", {"degree": 15.0}),
]

REFUSED = [
    ("clique", 8, {}, "clique"),
    ("rong", 8, {}, "did you mean ring"),
    ("ring", 0, {}, "0"),
    ("ring", 2.5, {}, "2.5"),
    ("ring", True, {}, "True"),
    ("ring", 8, {"p": 0.5}, "topology.p"),
    ("erdos_renyi", 8, {"radius": 0.5}, "topology.radius"),
    ("erdos_renyi", 8, {"p": "half"}, "'half'"),
    ("erdos_renyi", 8, {"p": 1.5}, "p = 1.5"),
    ("erdos_renyi", 8, {"p": 0.0}, "connected"),
    ("erdos_renyi", 8, {"seed": -1}, "seed -1"),
    ("random_geometric", 8, {"radius": -1}, "radius = -1"),
    ("watts_strogatz", 8, {"degree": 3}, "degree = 3"),
    ("watts_strogatz", 4, {}, "degree = 4"),
    ("watts_strogatz", 8, {"p": -0.1}, "p = -0.1"),
    ("random_regular", 3, {}, "degree = 3"),
    ("random_regular", 8, {"degree": 2.5}, "degree = 2.5"),
    ("random_regular", 7, {}, "6 or 8 workers"),
    ("random_regular", 8, {"degree": 1}, "connected"),
    ("hypercube", 12, {}, "8 or 16 workers"),
    ("grid", 7, {}, "6 or 8 workers"),
    ("grid", 1, {}, " 4 workers"),
    ("torus", 8, {}, " 9 workers"),
    ("torus", 14, {}, "12 or 15 workers"),
    ("barbell", 7, {}, "6 or 8 workers"),
    ("barbell", 2, {}, " 4 workers"),
    ("lollipop", 8, {"clique": 9}, "clique = 9"),
    ("ring", 3, {"rate": 0.0}, "workers 1, 2"),
    ("ring", 3, {"rate": -1.0}, "rate -1.0"),
]


@pytest.mark.parametrize(("name", "n", "oracle"), ORACLES, ids=lambda value: str(value))
def test_the_graph_is_that_of_networkx(name: str, n: int, oracle: nx.Graph) -> None:
    topology = family(name, n, rate=0.25)
    assert topology.family == name
    assert set(topology.rates) == {0.25}
    assert nx.is_isomorphic(to_networkx(topology), oracle)


@pytest.mark.parametrize("n", range(1, 71))
def test_circulant_has_the_largest_gap_and_survives_three_losses(n: int) -> None:
    def gap(graph: nx.Graph) -> float:
        return float(np.linalg.eigvalsh(nx.laplacian_matrix(graph).toarray())[1])

    graph = to_networkx(family("circulant", n))
    assert {degree for _, degree in graph.degree} == {min(4, n - 1)}
    if n > 5:
        assert nx.node_connectivity(graph) == 4
        best = max(gap(nx.circulant_graph(n, [1, chord])) for chord in range(2, n // 2 + 1))
        assert gap(graph) == pytest.approx(best)


@pytest.mark.parametrize("n", [360, 1009, 2048])
def test_a_large_circulant_has_the_first_chord_with_the_largest_gap(n: int) -> None:
    angles = 2 * np.pi * np.arange(1, n) / n
    gaps = {s: (2 - np.cos(angles) - np.cos(s * angles)).min() for s in range(2, n // 2)}
    best = max(gaps, key=lambda chord: round(gaps[chord], 11))
    assert {*family("circulant", n).neighbours(0)} == {1, best, n - best, n - 1}


@pytest.mark.parametrize(("name", "options"), RANDOM)
def test_random_families_are_seeded_and_connected(name: str, options: dict[str, Any]) -> None:
    drawn = [family(name, 16, seed=seed, **options) for seed in range(10)]
    assert all(nx.is_connected(to_networkx(each)) for each in drawn)
    assert drawn == [family(name, 16, seed=seed, **options) for seed in range(10)]
    if options.get("degree") != 15.0:
        assert len({each.edges for each in drawn}) > 1


@pytest.mark.parametrize("degree", [2, 3, 7, 8, 14, 15])
def test_random_regular_has_its_degree(degree: int) -> None:
    topology = family("random_regular", 16, degree=degree)
    assert {len(topology.neighbours(i)) for i in range(16)} == {degree}


def test_watts_strogatz_keeps_the_number_of_edges() -> None:
    assert len(family("watts_strogatz", 20, degree=4, p=0.7).edges) == 40
    assert len(family("watts_strogatz", 6, degree=4, p=1.0).edges) == 12
    assert family("watts_strogatz", 12, degree=2, p=0.0).edges == family("ring", 12).edges


def test_smallest_graphs() -> None:
    for name in ("ring", "line", "star", "complete", "hypercube", "exponential", "tree"):
        assert family(name, 1).edges == ()
        assert family(name, 2).edges == ((0, 1),)


@pytest.mark.parametrize(("name", "n", "options", "word"), REFUSED)
def test_invalid_families_are_refused(
    name: str, n: Any, options: dict[str, Any], word: str
) -> None:
    with pytest.raises(TopologyError) as caught:
        family(name, n, **options)
    assert word.lower() in str(caught.value).lower()
    assert caught.value.remedy


def test_every_family_has_a_description_and_a_graph_of_sixteen() -> None:
    for name, text in families().items():
        assert text
        assert "\n" not in text
        assert family(name, 16).n == 16
