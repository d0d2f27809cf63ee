"""Maps, sparse matrices, counted edge lists and latencies, as their own libraries write them."""

import json
from collections.abc import Callable
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from scipy import io, sparse
from suite.warned import recorded_warnings

from decent.errors import InputWarning, TopologyError
from decent.topology import load

pandas = pytest.importorskip("pandas")


def counted(graph: nx.Graph, path: Path, first_line: str) -> None:
    path.write_text("\n".join([first_line, *nx.generate_edgelist(graph, data=False)]))


def market(graph: nx.Graph, path: Path, **options: str) -> None:
    with path.open("wb") as file:
        io.mmwrite(file, nx.to_scipy_sparse_array(graph), **options)


WRITERS: dict[str, Callable[[nx.Graph, Path], object]] = {
    "a.gml": nx.write_gml,
    "multi.gml": lambda g, p: nx.write_gml(nx.MultiGraph(g), p),
    "a.mtx": market,
    "market.txt": market,
    "general.mtx": lambda g, p: market(g, p, symmetry="general"),
    "pattern.mtx": lambda g, p: market(g, p, field="pattern"),
    "dense.mtx": lambda g, p: io.mmwrite(p, nx.to_numpy_array(g)),
    "a.npz": lambda g, p: sparse.save_npz(p, nx.to_scipy_sparse_array(g)),
    "workers.edges": lambda g, p: counted(g.to_directed(), p, f"{len(g)}"),
    "workers.txt": lambda g, p: counted(g, p, f"{len(g)}"),
    "both.txt": lambda g, p: counted(g, p, f"{len(g)} {len(g.edges)}"),
    "index.csv": lambda g, p: pandas.DataFrame([*g.edges]).to_csv(p),
    "no-index.csv": lambda g, p: pandas.DataFrame([*g.edges]).to_csv(p, index=False),
}


@pytest.mark.filterwarnings("error::decent.errors.InputWarning")
@pytest.mark.parametrize("name", WRITERS)
def test_a_file_has_the_edges_of_its_graph(name: str, tmp_path: Path) -> None:
    for graph in (nx.cycle_graph(3), nx.complete_graph(4), nx.petersen_graph()):
        WRITERS[name](graph, tmp_path / name)
        assert load(tmp_path / name).edges == tuple(sorted(graph.edges))


def test_a_first_row_that_may_be_a_header_is_named(tmp_path: Path) -> None:
    ring = [(0, 2), (0, 4), (2, 1), (1, 3), (3, 4)]
    pandas.DataFrame(ring).to_csv(tmp_path / "a.csv", index=False)
    with pytest.warns(InputWarning, match="pandas' default header"):
        load(tmp_path / "a.csv")


@pytest.mark.parametrize("suffix", ["graphml", "gml"])
def test_a_map_keeps_its_cities_and_joins_its_cables(suffix: str, tmp_path: Path) -> None:
    graph = nx.MultiGraph()
    graph.add_nodes_from((city, {"label": city}) for city in ("Köln", "Bonn", "Ulm"))
    for a, b, ms in [
        ("Köln", "Bonn", 3),
        ("Köln", "Bonn", 2),
        ("Bonn", "Ulm", 8),
        ("Ulm", "Ulm", 1),
    ]:
        graph.add_edge(a, b, round_trip_ms=ms, bandwidth_mbps=10)
    path = tmp_path / f"map.{suffix}"
    getattr(nx, f"write_{suffix}")(graph, path)
    path.write_bytes(path.read_bytes().replace(b"multigraph 1", b""))
    with pytest.warns(InputWarning, match="2 of the graph's 4 links"):
        topology = load(path)
    assert topology.names == ("Köln", "Bonn", "Ulm")
    assert [(each.latency_s, each.bandwidth_bps) for each in topology.links] == [
        (0.001, 2e7),
        (0.004, 1e7),
    ]


ROWS = ",a,b,c\na,1,119,20\nb,121,1,40\nc,20,40,1\n"


@pytest.mark.parametrize(
    ("name", "text", "factor"),
    [
        ("a.csv", "latency (ms)" + ROWS, 1),
        ("a.csv", "RTT [µs]" + ROWS, 0.001),
        ("a.csv", "# one-way delay in seconds\n" + ROWS, 2000),
        ("a.csv", "Ping times in the US,,,\n" + ROWS, 1),
        ("latencies_us.csv", ROWS, 1),
        ("a.csv", "from,to,latency_ms\na,b,119\nb,a,121\na,c,20\nb,c,40\n", 1),
        ("rtt.txt", "a b 120\na c 20\nb c 40\n", 1),
    ],
)
def test_latencies_do_not_become_rates(name: str, text: str, factor: float, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text, encoding="utf-8")
    with pytest.warns(InputWarning, match="not as rates"):
        topology = load(tmp_path / name)
    assert topology.rates == (1, 1, 1)
    round_trips = [2000 * each.latency_s / factor for each in topology.links]
    assert round_trips == pytest.approx([120, 20, 40])


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("mapping.csv", ROWS, "If these are latencies"),
        ("a.gml", "graph [ node [", "not readable as GML"),
        ("a.npz", "no archive", "not readable"),
        ("a.mtx", "%%MatrixMarket matrix coordinate real general\n2 3 1\n1 2 1\n", "square"),
        ("a.mtx", "%%MatrixMarket matrix array real general\n900000 900000\n", "limit"),
    ],
)
def test_other_files_get_one_error(name: str, text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(TopologyError, match=message):
        load(tmp_path / name)


def _matrix(graph: nx.Graph) -> np.ndarray:
    return nx.to_numpy_array(graph)


LATENCY_WRITERS: dict[str, Callable[[nx.Graph, Path], object]] = {
    "csv": lambda graph, path: np.savetxt(path, _matrix(graph), delimiter=","),
    "npy": lambda graph, path: np.save(path, _matrix(graph)),
    "npz": lambda graph, path: sparse.save_npz(path, sparse.csr_array(_matrix(graph))),
    "mtx": lambda graph, path: io.mmwrite(path, sparse.coo_array(_matrix(graph))),
    "edges": nx.write_weighted_edgelist,
    "edgelist": nx.write_edgelist,
    "tsv": lambda graph, path: nx.to_pandas_edgelist(graph).to_csv(path, sep="\t", index=False),
    "gml": nx.write_gml,
    "graphml": nx.write_graphml,
    "json": lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph))),
}
HAVE_KEYS = "edgelist", "tsv", "gml", "graphml", "json"


@pytest.mark.parametrize(
    ("name", "key"),
    [
        *((f"latency_ms.{each}", "weight") for each in LATENCY_WRITERS),
        *((f"map.{each}", key) for each in HAVE_KEYS for key in ("latency", "rttMs")),
        ("cloudping.csv", "weight"),
    ],
)
def test_a_latency_is_a_latency_in_every_format(tmp_path: Path, name: str, key: str) -> None:
    graph = nx.complete_graph(5)
    nx.set_edge_attributes(graph, {(i, j): 50.0 * (j - i) for i, j in graph.edges}, key)
    LATENCY_WRITERS[name.partition(".")[2]](graph, tmp_path / name)
    with pytest.warns(InputWarning, match="read as round trips in ms"):
        found = load(tmp_path / name)
    assert len({*found.rates}) == 1
    assert [each.latency_s for each in found.links] == [(j - i) / 40 for i, j in found.edges]


@pytest.mark.parametrize("suffix", ["csv", "npy", "npz", "mtx", "edges"])
def test_numbers_without_a_name_are_said_to_be_rates(tmp_path: Path, suffix: str) -> None:
    graph = nx.complete_graph(5)
    nx.set_edge_attributes(graph, {(i, j): j - i for i, j in graph.edges}, "weight")
    for stem, notes in ("planetlab", 1), ("rates", 0):
        LATENCY_WRITERS[suffix](graph, tmp_path / f"{stem}.{suffix}")
        with recorded_warnings() as said:
            assert load(tmp_path / f"{stem}.{suffix}").links is None
        assert sum("as relative rates" in str(each.message) for each in said) == notes
