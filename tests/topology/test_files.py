"""Files: topologies are read as they were written, in all three formats; errors name the fault."""

import json
from dataclasses import replace
from pathlib import Path

import networkx as nx
import pytest
from hypothesis import given

from decent.errors import InputError, TopologyError
from decent.inputs import finder
from decent.topology import Link, Topology, family, from_networkx, load, save, to_networkx
from decent.topology.files import (
    from_graphml,
    from_json,
    from_toml,
    to_graphml,
    to_json,
    to_toml,
)

from .strategies import XML_TEXT, described

SHIPPED = ["barbell16", "exponential16", "hypercube16", "ring16", "star16", "wan8"]
EDGE = '[[edge]]\nbetween = ["a", "b"]\n'
PAIR = '[[worker]]\nname = "a"\n[[worker]]\nname = "b"\n' + EDGE


def keyed(*keys: str | None) -> str:
    """Return the tables of two workers with these keys."""
    lines = [
        f"[[worker]]\nname = '{n}'\n" + (f"key = '{k}'\n" if k else "")
        for n, k in zip("ab", keys, strict=True)
    ]
    return "".join(lines)


def same(read: Topology, written: Topology) -> None:
    """Assert equality, except for rounding of latencies and bandwidths in the files' units."""
    for one, other in zip(read.links or (), written.links or (), strict=True):
        assert one.latency_s == pytest.approx(other.latency_s)
        assert one.bandwidth_bps == pytest.approx(other.bandwidth_bps)
    assert replace(read, links=None) == replace(written, links=None)


@given(described())
def test_toml_and_json_round_trips(topology: Topology) -> None:
    same(from_toml(to_toml(topology)), topology)
    same(from_json(to_json(topology)), topology)


@given(described(XML_TEXT))
def test_graphml_round_trips(topology: Topology) -> None:
    same(from_graphml(to_graphml(topology)), topology)


@pytest.mark.parametrize("suffix", [".toml", ".graphml", ".json"])
def test_save_and_load_a_shipped_file(tmp_path: Path, suffix: str) -> None:
    wan = load("wan8")
    save(wan, tmp_path / f"wan{suffix}")
    same(load(tmp_path / f"wan{suffix}"), wan)
    assert [path.name for path in tmp_path.iterdir()] == [f"wan{suffix}"]


@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_files_name_their_source(name: str) -> None:
    topology = load(name)
    assert topology.source
    assert topology.models_per_worker() == pytest.approx(1.0)
    path = finder.included_files("topologies")[name]
    assert path.read_text().startswith("# ")
    assert load(path) == load(str(path)) == topology


def test_the_list_of_shipped_files_is_complete() -> None:
    assert list(finder.included_files("topologies")) == SHIPPED


def test_wan_survives_the_loss_of_any_region() -> None:
    wan = load("wan8")
    assert nx.is_biconnected(to_networkx(wan))
    assert wan.links is not None
    assert wan.links[wan.edge_index[(3, 4)]] == Link(0.0075, 1e9)
    assert wan.regions is not None
    assert wan.regions[3] == "eu-gb"


def test_a_family_in_a_file_with_named_workers() -> None:
    text = b'family = "ring"\nrate = 0.5\n' + b"".join(
        f'[[worker]]\nname = "{name}"\naddress = "tcp://{name}:1"\n'.encode() for name in "abc"
    )
    topology = from_toml(text)
    assert (topology.family, topology.rates) == ("ring", (0.5, 0.5, 0.5))
    assert topology.addresses == ("tcp://a:1", "tcp://b:1", "tcp://c:1")
    drawn = from_toml(b'family = "erdos_renyi"\nworkers = 9\nseed = 3\noptions = { p = 0.5 }')
    assert drawn == family("erdos_renyi", 9, seed=3, p=0.5)


def test_rates_of_a_file_default_to_the_one_at_the_top_and_scale() -> None:
    edges = "[[edge]]\nbetween = [0, 1]\n[[edge]]\nbetween = [2, 1]\nrate = 3\n"
    assert from_toml(f"workers = 3\nrate = 2\n{edges}".encode()).rates == (2.0, 3.0)
    scaled = from_toml(f"workers = 3\nmodels_per_worker = 4\n{edges}".encode())
    assert scaled.rates == pytest.approx((1.5, 4.5))


REFUSED = [
    ("x = ", "TOML"),
    ("familly = 'ring'", "did you mean family?"),
    (PAIR + "speed = 1", "edge[0].speed"),
    ("[[edge]]\nrate = 1", "missing required field `between`"),
    ("workers = 'ten'", "workers = 'ten'"),
    ("edge = [1]", "edge[0] = 1"),
    ("[worker]\nname = 'x'", "worker = {'name': 'x'}"),
    ("[[edge]]\nbetween = [0]", "edge[0].between = [0]"),
    ("options = { p = 'x' }", "options = {'p': 'x'}"),
    (PAIR + "rate = 'x'", "edge[0].rate = 'x'"),
    ("family = 'ring'", "number of workers"),
    ("family = 'ring'\nworkers = 3\n[[worker]]", "workers = 3"),
    ("family = 'rong'\nworkers = 3", "did you mean ring?"),
    ("workers = 3", "family 'custom'"),
    ("family = 'ring'\nworkers = 3\noptions = { n = 4 }", "topology.n"),
    ("workers = 2\noptions = { p = 1 }\nedge = []", "options = {'p': 1}"),
    (PAIR.replace('"b"]', '"c"]'), "no worker 'c'"),
    ("workers = 2\n" + EDGE, "no worker 'a'"),
    (PAIR + "bandwidth_mbps = 9", "edge[0] between ['a', 'b'] has no round_trip_ms"),
    (PAIR + "round_trip_ms = -1", "latency_s = -0.0005"),
    (PAIR + "round_trip_ms = 1\nloss = 1.5", "loss = 1.5"),
    (PAIR + "rate = nan", "rate nan of edge (0, 1)"),
    (PAIR + EDGE, "edge (0, 1) is given twice"),
    ("[[worker]]\nname = 'a'\n[[worker]]\n", "worker[1] has no name"),
    ("models_per_worker = 0.0\n" + PAIR, "models_per_worker = 0.0"),
    (keyed("A" * 40, None), "worker b has no key"),
    (keyed("A" * 40, "A" * 40), "workers a and b have the same key"),
    (keyed("A" * 40, "A" * 39), "worker b: not a valid public key"),
    (keyed("A" * 39 + "~", "A" * 40), "worker a: not a valid public key"),
    (keyed("#" * 40, "A" * 40), "worker a: not a valid public key"),
]


@pytest.mark.parametrize(("text", "words"), REFUSED)
def test_invalid_files_are_refused(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "bad.toml"
    if "[[worker]]\nname = 'a'" in text:
        text += "[[edge]]\nbetween=[0,1]"
    path.write_text(text)
    with pytest.raises(TopologyError) as caught:
        load(path)
    assert str(caught.value).startswith(str(path))
    assert words.lower() in str(caught.value).lower()
    assert caught.value.remedy


def test_missing_files_and_other_types_are_refused(tmp_path: Path) -> None:
    with pytest.raises(TopologyError, match=r"'ring17'.*Did you mean ring16"):
        load("ring17")
    with pytest.raises(TopologyError, match="No such file"):
        load(tmp_path / "none.toml")
    for act in (lambda: load("graph.yaml"), lambda: save(family("ring", 3), "graph.yaml")):
        with pytest.raises(TopologyError, match=r"graph\.yaml"):
            act()
    with pytest.raises(InputError, match=r"folder recipes/.*_share.*Install"):
        finder.included_files("recipes")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.graphml", "<graphml", r"a\.graphml .*GraphML \(ParseError"),
        ("a.json", "[]", r"a\.json .*JSON"),
        (
            "a.toml",
            "a = " + "[" * 5000 + "]" * 5000,
            r"a\.toml: nested too deep",
        ),
        (
            "a.toml",
            "workers = " + "9" * 5000,
            r"a\.toml: a number has more than 1,000 digits",
        ),
        ("a.toml", PAIR + "rate = 1e308", r"a\.toml: rate 1e\+308 of edge"),
        ("a.json", "[" * 100_000, r"a\.json: nested too deep"),
        (
            "a.json",
            '{"nodes": [{"id": "a"}, {"id": "b"}], "edges": [{"source": "a", "target": "c"}]}',
            r"a\.json: .*'c'",
        ),
        (
            "a.graphml",
            '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">'
            '<graph edgedefault="undirected">'
            '<node id="a"/><node id="b"/><edge source="a" target="c"/></graph></graphml>',
            r"a\.graphml: .*'c'",
        ),
        ("a.json", "{", r"a\.json.*JSONDecodeError"),
    ],
)
def test_damaged_files_are_refused(tmp_path: Path, name: str, text: str, message: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(TopologyError, match=message):
        load(tmp_path / name)


def test_labels_of_any_kind_become_names_in_file_order(tmp_path: Path) -> None:
    graph = nx.Graph()
    graph.add_edge("zürich", "athens", rate=2.0, round_trip_ms=40, colour="red")
    graph.add_edge("athens", "bern", round_trip_ms=20, bandwidth_mbps=1000)
    topology = from_networkx(graph)
    assert topology.names == ("zürich", "athens", "bern")
    assert topology.edges == ((0, 1), (1, 2))
    assert topology.rates == (2.0, 1.0)
    assert topology.links == (Link(0.02), Link(0.01, 1e9))
    nx.write_graphml(graph, tmp_path / "a.graphml")
    (tmp_path / "a.json").write_text(json.dumps(nx.node_link_data(graph, edges="links")))
    assert load(tmp_path / "a.graphml") == load(tmp_path / "a.json") == topology
    assert from_networkx(nx.grid_2d_graph(2, 2)).names == ("(0, 0)", "(0, 1)", "(1, 0)", "(1, 1)")


def test_graphs_that_are_no_topologies_are_refused() -> None:
    with pytest.raises(TopologyError, match="to_undirected"):
        from_networkx(nx.DiGraph([(0, 1)]))
    fast = nx.Graph()
    fast.add_edge(0, 1, rate="fast")
    with pytest.raises(TopologyError, match=r"edge\[0\]\.rate = 'fast'"):
        from_networkx(fast)
    partly = nx.path_graph(3)
    partly.edges[0, 1]["round_trip_ms"] = 100
    with pytest.raises(TopologyError, match=r"edge\[1\] .* no round_trip_ms"):
        from_networkx(partly)


def test_weight_counts_as_the_rate_as_networkx_calls_it() -> None:
    graph = nx.Graph()
    graph.add_edge(0, 1, weight=2)
    graph.add_edge(1, 2, rate=0.5)
    graph.add_edge(2, 3, rate=3.0, weight=3)
    graph.add_edge(3, 4)
    assert from_networkx(graph).rates == (2.0, 0.5, 3.0, 1.0)
    graph.edges[1, 2]["weight"] = 7
    with pytest.raises(TopologyError, match=r"edge 1–2 has rate = 0\.5 and weight = 7"):
        from_networkx(graph)
    graph.edges[1, 2].clear()
    graph.edges[1, 2]["weight"] = "heavy"
    with pytest.raises(TopologyError, match="rate = 'heavy'"):
        from_networkx(graph)
