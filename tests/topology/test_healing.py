"""A healing graph stays connected, keeps its degree, and changes few edges at a time."""

import networkx as nx
from hypothesis import given
from hypothesis import strategies as st

from decent.topology import family
from decent.topology.healing import HEALING_FAMILIES, HealingGraph, first_of_each_group

PLACES = 40
workers = st.integers(0, PLACES - 1)


def among(healing: HealingGraph, present: set[int]) -> nx.DiGraph:
    absent = {*range(PLACES)} - present
    return nx.DiGraph({worker: healing.neighbours(worker, absent) for worker in present})


@given(st.sampled_from(HEALING_FAMILIES), st.integers(2, PLACES))
def test_with_its_first_workers_it_is_the_graph_of_its_family(name: str, n: int) -> None:
    graph = among(HealingGraph(name, n, PLACES), {*range(n)})
    assert nx.utils.edges_equal(graph.to_undirected().edges, family(name, n).edges)


@given(
    st.sampled_from(["circulant", "rings"]),
    st.integers(2, PLACES),
    st.sets(workers, min_size=3),
    workers,
)
def test_any_workers_are_connected_by_few_edges(
    name: str, n: int, present: set[int], newcomer: int
) -> None:
    healing = HealingGraph(name, n, PLACES)
    graph = among(healing, present)
    assert {*graph.edges} == {*graph.reverse().edges}
    assert nx.is_biconnected(graph.to_undirected())
    assert max(degree for _, degree in graph.out_degree) <= 4
    if len(present) != 5:  # five are all joined to each other
        assert len(graph.edges ^ among(healing, present | {newcomer}).edges) <= 2 * 6


@given(st.sampled_from(["ring", "tree", "star"]), st.sets(workers))
def test_the_groups_of_a_fixed_graph(name: str, absent: set[int]) -> None:
    topology = family(name, PLACES)
    rest = nx.restricted_view(nx.Graph(topology.edges), absent, [])
    assert first_of_each_group(topology, absent) == sorted(map(min, nx.connected_components(rest)))
