"""`Topology`: invalid graphs are refused; rates and neighbours."""

import math
import subprocess
import sys
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import TopologyError
from decent.observe.topology import describe_topology, draw_rate_matrix
from decent.testing import graphs
from decent.topology import Link, Topology, family, load

LINE = {"n": 3, "edges": ((0, 1), (1, 2)), "rates": (1.0, 1.0)}

REFUSED = [
    ({"n": 0, "edges": (), "rates": ()}, "0 workers"),
    ({"edges": ((0, 1), (1, 3))}, "edge (1, 3)"),
    ({"edges": ((-1, 1), (1, 2))}, "edge (-1, 1)"),
    ({"edges": ((0, 1), (2, 2))}, "edge (2, 2)"),
    ({"edges": ((1, 0), (1, 2))}, "order"),
    ({"edges": ((1, 2), (0, 1))}, "order"),
    ({"edges": ((0, 1), (0, 1))}, "(0, 1) is given twice"),
    ({"rates": (1.0,)}, "rates has 1 entries for 2 edges"),
    ({"rates": (1.0, -1.0)}, "rate -1.0 of edge (1, 2)"),
    ({"rates": (1.0, math.nan)}, "rate nan"),
    ({"rates": (1.0, math.inf)}, "rate inf"),
    ({"rates": (1.0, 0.0)}, "worker 2"),
    ({"n": 20}, "3, 4, 5, 6, 7, 8, 9, 10 and 9 more"),
    ({"names": ("a", "b")}, "names has 2 entries for 3 workers"),
    ({"names": ("a", "b", "a")}, "name 'a'"),
    ({"addresses": (None,)}, "addresses has 1 entries"),
    ({"links": (Link(0.1),)}, "links has 1 entries"),
    ({"relay_bps": 0.0}, "relay_bps = 0.0"),
]


@pytest.mark.parametrize(("change", "words"), REFUSED)
def test_invalid_topologies_are_refused(change: dict[str, Any], words: str) -> None:
    with pytest.raises(TopologyError) as caught:
        Topology(**{**LINE, **change})
    assert words in str(caught.value)
    assert caught.value.remedy


@pytest.mark.parametrize("link", [(-1.0,), (math.nan,), (math.inf,), (0.1, 0.0), (0.1, math.nan)])
def test_invalid_links_are_refused(link: tuple[float, ...]) -> None:
    with pytest.raises(TopologyError, match=r"latency_s|bandwidth_bps") as caught:
        Link(*link)
    assert caught.value.remedy


def test_from_edges_sorts_edges_with_what_follows_them() -> None:
    links = [Link(0.2), Link(0.1)]
    topology = Topology.from_edges(3, [(2, 1), (1, 0)], [2.0, 1.0], links=links)
    assert topology.edges == ((0, 1), (1, 2))
    assert topology.rates == (1.0, 2.0)
    assert topology.links == (Link(0.1), Link(0.2))
    with pytest.raises(TopologyError, match="rates has 1 entries"):
        Topology.from_edges(3, [(2, 1), (1, 0)], [2.0])


@given(graphs())
def test_neighbours_and_edge_index_have_every_edge(topology: Topology) -> None:
    for (i, j), rate in zip(topology.edges, topology.rates, strict=True):
        assert topology.neighbours(i)[j] == topology.neighbours(j)[i] == rate
    assert sum(len(topology.neighbours(i)) for i in range(topology.n)) == 2 * len(topology.edges)
    for i in range(topology.n):
        assert list(topology.neighbours(i)) == sorted(topology.neighbours(i))
    assert [topology.edge_index[edge] for edge in topology.edges] == [*range(len(topology.edges))]


@pytest.mark.parametrize("worker", [-1, 3])
def test_neighbours_of_an_unknown_worker(worker: int) -> None:
    with pytest.raises(TopologyError, match=f"worker {worker} "):
        Topology(**LINE).neighbours(worker)


@given(graphs().filter(lambda t: t.n > 1), st.floats(1e-3, 1e3))
def test_models_per_worker_scales_all_rates_alike(topology: Topology, models: float) -> None:
    scaled = topology.with_models_per_worker(models)
    assert scaled.models_per_worker() == pytest.approx(models)
    ratios = [new / old for new, old in zip(scaled.rates, topology.rates, strict=True)]
    assert ratios == pytest.approx([ratios[0]] * len(ratios))


def test_models_per_worker_counts_both_ends() -> None:
    assert family("ring", 16, rate=0.5).models_per_worker() == 1.0
    alone = Topology(1, (), ())
    assert alone.with_models_per_worker(2.0) == alone
    assert alone.models_per_worker() == 0.0


@pytest.mark.parametrize("models", [0.0, -1.0, math.nan, math.inf])
def test_invalid_models_per_worker_are_refused(models: float) -> None:
    with pytest.raises(TopologyError, match="models_per_worker"):
        Topology(**LINE).with_models_per_worker(models)


def test_description_and_sketch() -> None:
    rows = dict(describe_topology(load("wan8")))
    assert rows["workers"] == "8"
    assert rows["round trip"] == "15 to 185 ms"
    assert "IBM" in rows["source"]
    assert dict(describe_topology(Topology(1, (), ())))["edges"] == "0"
    lines = draw_rate_matrix(family("line", 3)).splitlines()
    assert lines[:3] == ["0  ╲ ██··", "1  ██╲ ██", "2  ··██╲ "]
    unequal = Topology(3, ((0, 1), (0, 2), (1, 2)), (1.0, 0.0, 4.0))
    assert draw_rate_matrix(unequal).splitlines()[:2] == ["0  ╲ ░░··", "1  ░░╲ ██"]
    assert draw_rate_matrix(family("ring", 33)) == ""


def test_importing_needs_neither_networkx_nor_torch() -> None:
    code = "import sys, decent.topology; print({'networkx', 'torch', 'zmq'} & set(sys.modules))"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert shown.stdout.strip() == "set()"
