"""Edge lists and matrices, as networkx, numpy, pandas and spreadsheets write them."""

import time
from collections.abc import Callable
from itertools import permutations, product
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decent.config import from_dict
from decent.errors import InputWarning, TopologyError
from decent.topology import Topology, get, load

pytestmark = pytest.mark.filterwarnings(
    "error::decent.errors.InputWarning",
    "ignore:.*may be pandas' default header",  # if the first edge is 0,1
    "ignore:.*read as relative rates",
)
Writer = Callable[[nx.Graph, Path], object]


def frame(graph: nx.Graph) -> Any:
    return nx.to_pandas_adjacency(graph)


def blanks(graph: nx.Graph, triangle: Callable[..., Any] = np.array) -> Any:
    """Return the matrix, or one triangle of it, with blank cells for 0."""
    return frame(graph).where(triangle(nx.to_numpy_array(graph)) > 0)


MARKET = "%%MatrixMarket matrix coordinate"
GERMAN = {"sep": ";", "decimal": ",", "encoding": "utf-8-sig", "lineterminator": "\r\n"}
BARE = {"index": False, "header": False}
NAMED: dict[str, Writer] = {
    "default.edgelist": nx.write_edgelist,
    "default.txt": nx.write_edgelist,
    "commas.csv": lambda g, p: nx.write_edgelist(g, p, delimiter=","),
    "weighted.txt": nx.write_weighted_edgelist,
    "weighted.tsv": lambda g, p: nx.write_weighted_edgelist(g, p, delimiter="\t"),
    "edges.csv": lambda g, p: nx.to_pandas_edgelist(g).to_csv(p),
    "edges-no-index.csv": lambda g, p: nx.to_pandas_edgelist(g).to_csv(p, index=False),
    "edges-bare.csv": lambda g, p: nx.to_pandas_edgelist(g).to_csv(p, **BARE),
    "edges-german.csv": lambda g, p: nx.to_pandas_edgelist(g).to_csv(p, **GERMAN),
    "edges-own-header.csv": lambda g, p: nx.to_pandas_edgelist(g, "from", "to").to_csv(p),
    "matrix.csv": lambda g, p: frame(g).to_csv(p),
    "matrix-no-index.csv": lambda g, p: frame(g).to_csv(p, index=False),
    "matrix-no-header.csv": lambda g, p: frame(g).to_csv(p, header=False),
    "matrix-german.csv": lambda g, p: frame(g).to_csv(p, **GERMAN),
    "matrix-tabs.txt": lambda g, p: frame(g).to_csv(p, sep="\t"),
    "blanks.csv": lambda g, p: blanks(g).to_csv(p, index_label="worker"),
    "upper.csv": lambda g, p: blanks(g, np.triu).to_csv(p),
    "lower.tsv": lambda g, p: blanks(g, np.tril).to_csv(p, sep="\t"),
}
UNNAMED: dict[str, Writer] = {
    "savetxt.txt": lambda g, p: np.savetxt(p, nx.to_numpy_array(g)),
    "savetxt.csv": lambda g, p: np.savetxt(p, nx.to_numpy_array(g), "%g", ",", header="a graph"),
    "savetxt-upper.txt": lambda g, p: np.savetxt(p, np.triu(nx.to_numpy_array(g)), "%.3f", ";"),
    "save.npy": lambda g, p: np.save(p, nx.to_numpy_array(g)),
    "bare-upper.csv": lambda g, p: blanks(g, np.triu).to_csv(p, **BARE),
    "bare-lower.csv": lambda g, p: blanks(g, np.tril).to_csv(p, **BARE, **GERMAN),
}
NAMES: dict[str, Callable[[int], Any]] = {
    "from 0": lambda i: i,
    "from 1": lambda i: i + 1,
    "words": lambda i: f"zürich-{9 - i}",
    "nodes": lambda i: f"node{i + 1}",
    "tuples": lambda i: divmod(i, 2),
}
SHAPES = [graph for graph in nx.graph_atlas_g()[2:19] if nx.is_connected(graph)]
SHAPES += [nx.star_graph(4), nx.petersen_graph(), nx.cycle_graph(12)]
"""all connected graphs of two to four nodes, whose files are the most ambiguous, and a few more"""


def graphs(weights: tuple[Any, ...] = (None, (2, 1, 3), (0.25, np.float64(1.5)))) -> list[nx.Graph]:
    found = []
    for shape, names, values in product(SHAPES, NAMES, weights):
        if len(shape) > 3 and values != weights[-1] and names != "from 0":
            continue  # to save time; these files are not ambiguous
        graph = nx.relabel_nodes(shape, NAMES[names])
        for k, edge in enumerate(graph.edges if values else ()):
            graph.edges[edge]["weight"] = values[k % len(values)]
        found.append(graph)
    return found


def rates(topology: Topology) -> dict[frozenset[str], float]:
    ends = [frozenset(map(topology.name, edge)) for edge in topology.edges]
    return dict(zip(ends, topology.rates, strict=True))


def weights_of(graph: nx.Graph) -> dict[frozenset[str], float]:
    return {frozenset((str(a), str(b))): w for a, b, w in graph.edges(data="weight", default=1)}


def read(folder: Path, text: str, name: str = "graph.csv") -> Topology:
    (folder / name).write_text(text)
    return load(folder / name)


@pytest.mark.long(unless=["weighted.txt", "matrix-tabs.txt", "savetxt.csv", "bare-upper.csv"])
@pytest.mark.parametrize("name", NAMED | UNNAMED)
def test_files_of_other_programs_give_the_graph_of_networkx(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    for graph in graphs():
        (NAMED | UNNAMED)[name](graph, path)
        expected = nx.convert_node_labels_to_integers(graph) if name in UNNAMED else graph
        try:
            found = rates(load(path))
        except TopologyError as error:
            assert "may be an edge list or" in str(error), path.read_bytes()  # noqa: PT017
            assert len(graph) == 2, path.read_bytes()
        else:
            assert found == weights_of(expected), path.read_bytes()


@pytest.mark.parametrize("name", ["graph.adjlist", "graph.txt"])
@pytest.mark.parametrize("delimiter", [" ", ","])
def test_adjacency_lists(tmp_path: Path, name: str, delimiter: str) -> None:
    for graph in graphs((None,)):
        nx.write_adjlist(graph, tmp_path / name, delimiter=delimiter)
        assert rates(load(tmp_path / name)) == weights_of(graph)


@pytest.mark.parametrize("weight", [None, 1, 2])
def test_no_numbering_of_a_small_edge_list_is_misread(tmp_path: Path, weight: int | None) -> None:
    path = tmp_path / "graph.txt"
    refused = 0
    for shape, start in product(SHAPES[:5], (0, 1)):
        for order in permutations(range(start, start + len(shape))):
            graph = nx.relabel_nodes(shape, dict(enumerate(order)))
            if weight:
                nx.set_edge_attributes(graph, weight, "weight")
            nx.write_edgelist(graph, path, data=["weight"] if weight else False)
            try:
                assert rates(load(path)) == weights_of(graph), path.read_text()
            except TopologyError:
                refused += 1
    assert refused <= 2


def test_arrays_of_edges_and_of_truth_values(tmp_path: Path) -> None:
    graph = nx.petersen_graph()
    np.savetxt(tmp_path / "edges.txt", np.array(graph.edges), header="source target")
    np.save(tmp_path / "edges.npy", np.array(graph.edges))
    np.save(tmp_path / "matrix.npy", nx.to_numpy_array(graph) > 0)
    for path in tmp_path.iterdir():
        assert load(path) == Topology.from_edges(10, graph.edges)
    np.save(tmp_path / "objects.npy", np.array([[{}, {}]]))
    with pytest.raises(TopologyError, match="allow_pickle"):
        load(tmp_path / "objects.npy")


@pytest.mark.parametrize(
    "text",
    [
        "a b 0,5\nb c 2\n",
        'a,b,"0,5"\nb,c,2\nc,b,2\n',
        "sep=;\n;;\nSource;Target;Weight\na;b;0,5\nb;c;2\n;;\n;;\n",
        "von, nach, rate\na, b, 0.5\nb, c, 2  # fast\n",
        ",,,,\n,,a,b,c\n,a,-,0.5,\n,c,,2,-\n,b,0.5,-,2\n,,,,\n",
        "   a   b   c\na  0 0.5   0\nb 0.5  0   2\nc  0   2   0\n",
        "# a,b,c\n0,0.5,0\n0.5,0,2\n0,2,0\n",
        "a,b,c\n,0.5,\n,,2\n,,\n",
    ],
)
def test_tables_as_people_type_them(tmp_path: Path, text: str) -> None:
    expected = Topology.from_edges(3, [(0, 1), (1, 2)], [0.5, 2], names=("a", "b", "c"))
    assert read(tmp_path, text) == expected


def test_numbers_keep_their_order_and_links_their_properties(tmp_path: Path) -> None:
    assert read(tmp_path, "10 2\n1 2\n").names == ("1", "2", "10")
    topology = read(tmp_path, "source,target,round_trip_ms\n2,0,40\n0,1,20\n")
    assert topology.names is None
    assert [link.latency_s for link in topology.links or ()] == [0.01, 0.02]


@pytest.mark.parametrize(
    ("text", "note", "edges"),
    [
        (".5 .5 0\n.5 .25 .25\n0 .25 .75\n", "diagonal, are ignored .worker 0 and 2 more", 2),
        ("1 1 0\n1 1 1\n0 1 1\n", "diagonal, are ignored", 2),
        ("a b\nb b\n", "self-loops.*ignored .worker b", 1),
        ("Our sites;;\n;;\nfrom;to;rate\na;b;2\n", "above the table.*line 1", 1),
        ("Sites\nfrom,to\na,b\nb,c\n", "above the table.*line 1", 2),
        ("Sites,,\n,a,b\na,0,1\nb,1,0\n", "above the table.*line 1", 1),
        ("oslo rome\noslo. rome\n", "'oslo' and 'oslo.' are two workers", 2),
        ("1 2\n2 3\n3 n/a\n4 3\n", "'n/a' is read as the name of a worker", 4),
        ("from,to,rate\na,b,2\nb,c,\n", "without a weight get 1 .first in line 3", 2),
        ("source,target,km\na,b,3\n", "km is ignored", 1),
        (",1,2,3\n1,,1,\n2,1,,1\n3,,1,\n", "read as numbers", 2),
        ("0,1,2,3\n1,0,1,0\n2,1,0,1\n3,0,1,0\n", "read as weights", 5),
        ("oslo rome\noslo Rome\n", "'rome' and 'Rome' are two workers", 2),
    ],
)
def test_what_is_ignored_is_named(tmp_path: Path, text: str, note: str, edges: int) -> None:
    with pytest.warns(InputWarning, match=rf"graph\.csv: .*{note}"):
        assert len(read(tmp_path, text).edges) == edges


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no edges"),
        ("a a\n", "no edge between"),
        ("0 1 0\n0 0 1\n1 0 0\n", "not symmetric: line 1 has 1 from worker 0 to 1"),
        ("0 1 1\n1 1 2\n1 2 1\n", "edge list or an adjacency matrix.*header"),
        ("1 0\n2 1\n", "edge list or an adjacency matrix"),
        (",1,2\n1,,3\n2,3,\n", "numbers, or weights"),
        ("0,1,2,3\n,1,,1\n,,1,\n,,,1\n,,,\n", "first row may be"),
        ("0 1 0 1\n1 0 1\n0 1 0 1\n1 0 1 0\n", "line 2 has 3 numbers"),
        ("0 1 0 1\n1 0 1 0\n0 1 0 1\n", "3 rows and 4 columns"),
        ("0 1 3\n1 2\n2 3\n3\n", r"line 4, column 2, .*\.adjlist"),
        (",a,b\na,1,-1\nb,-1,1\n", "line 2, column 'b', has '-1'"),
        (",a,b,c,d\na,0,1,1,1\nb,1\nc,1\nD,1\n", "column 'd', but no row"),
        ("a b 1\nb a 2\n", "line 2: .*differ"),
        ("a b\nb c\na b\n", "line 3: .*twice"),
        ("New York Boston {}\n", "line 1, column 3, has 'Boston', so the row is not an edge"),
        ("a b {'weight': 2\n", "closing brace"),
        ("a b nan\nb c 1\n", "line 1, column 'weight', has 'nan'"),
        ("a;b;1.000\nb;c;500\n", "fraction or 1000"),
        (f"{MARKET} real symmetric\n2 2 1\n2 1 1,5\n", "line 3, column 3, has '1,5'"),
        (f"{MARKET} real symmetric\n2 2 1\n2 1 nan\n", "line 3, column 3, has 'nan'"),
        (f"{MARKET} integer symmetric\n2 2 1\n2 1 1.5\n", "line 3, column 3, has '1.5'"),
        ("a b\nc d\n", "not connected"),
    ],
)
def test_unclear_files_are_refused(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(TopologyError, match=rf"graph\.csv: .*{message}"):
        read(tmp_path, text)


def test_a_configuration_takes_weights_as_relative_rates(tmp_path: Path) -> None:
    path = tmp_path / "graph.edgelist"
    assert read(tmp_path, "0 1 1\n1 2 2\n", path.name) == get(str(path))
    config = from_dict({"topology": {"name": str(path), "rate": 1.0}})
    assert config.make_topology().rates == (0.5, 1.0)


@pytest.mark.long(
    unless=["graph.toml-[[worker]]\\nname = 'w{0}'\\n[[edge]]\\nbetween = ['w{0}', 'w{1}']\\n"]
)
@pytest.mark.parametrize(
    ("name", "entry"),
    [
        ("graph.csv", "w{0},w{1}\n"),
        ("graph.txt", "({0}, 0) ({1}, 0) {{}}\n"),
        ("graph.toml", "[[worker]]\nname = 'w{0}'\n[[edge]]\nbetween = ['w{0}', 'w{1}']\n"),
    ],
)
def test_reading_takes_linear_time(tmp_path: Path, name: str, entry: str) -> None:
    def seconds(n: int) -> float:
        text = "".join(entry.format(i, (i + 1) % n) for i in range(n))
        start = time.process_time()
        assert read(tmp_path, text, name).n == n
        return time.process_time() - start

    small = min(seconds(300) for _ in range(2))
    assert min(seconds(3000) for _ in range(2)) < 35 * small
