"""Graphs and files that are too large are refused before the work, and reading is linear."""

import cProfile
import math
import os
import pstats
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from decent.errors import TopologyError
from decent.files.limits import MAX_DEPTH
from decent.topology import Topology, edges, family, files, load, save
from decent.topology.families import FAMILIES, is_random
from decent.topology.varying import one_peer_exponential, random_matching

DENSE = {
    "lollipop": {"clique": 200},
    "erdos_renyi": {"p": 0.3},
    "random_geometric": {"radius": 0.4},
    "watts_strogatz": {"degree": 20},
    "random_regular": {"degree": 20},
}


@pytest.mark.parametrize(
    ("name", "n"),
    [(name, n) for name in FAMILIES for n in (256, 300) if (name, n) != ("hypercube", 300)],
)
def test_each_family_counts_its_edges_before_it_creates_them(
    name: str, n: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = DENSE.get(name, {})
    count = len(family(name, n, **options).edges)
    if count <= n * edges.MAX_EDGES / edges.MAX_WORKERS:
        return  # the limit of workers is reached first
    error = count // 10 if name in ("erdos_renyi", "random_geometric") else 0
    monkeypatch.setattr(edges, "MAX_EDGES", count + error)
    family(name, n, **options)
    monkeypatch.setattr(edges, "MAX_EDGES", count - error - 1)
    random = {"random": None} if is_random(name) else {}
    with pytest.raises(TopologyError, match=f"the {name} graph of {n} workers would have"):
        FAMILIES[name](n, **options, **random)


@pytest.mark.parametrize(
    ("act", "words"),
    [
        (lambda: family("complete", 100_000), "4,999,950,000 edges, and the limit is 20,000,000"),
        (lambda: family("ring", 10**400), r"10+\.{3}0+ workers are too many"),
        (lambda: family("erdos_renyi", 300_000), "tests every pair"),
        (lambda: family("random_geometric", 10_000, radius=math.inf), "would have"),
        (lambda: family("random_regular", 8, degree=10**400), "degree = 1.* is too large"),
        (lambda: family("torus", 9_999_991), "nearest possible: 9999990 or 9999992"),
        (lambda: Topology.from_edges(10**30, [(0, 1)]), "workers are too many"),
        (lambda: files.from_toml(b"workers = 1000000000000\nedge = []"), "workers are too many"),
        (lambda: files.from_toml(b'family = "barbell"\nworkers = 100000'), "would have"),
        (lambda: random_matching(100_000).weights(0), "matrix of all pairs"),
        (lambda: one_peer_exponential(100_000).weights(0), "matrix of all pairs"),
    ],
)
def test_what_is_too_large_takes_no_memory(act: Callable[[], object], words: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(TopologyError, match=words):
            act()
        assert tracemalloc.get_traced_memory()[1] < 20e6
    finally:
        tracemalloc.stop()


def test_listed_edges_have_the_same_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = family("ring", 10)
    monkeypatch.setattr(edges, "MAX_EDGES", 9)
    for suffix, write in files.WRITERS.items():
        _, read = files.READERS[suffix]
        with pytest.raises(TopologyError, match="10 edges, and the limit is 9"):
            read(write(ring))


@pytest.mark.parametrize("suffix", [*files.WRITERS, *files.table_files.SUFFIXES])
def test_a_huge_file_is_not_read(suffix: str, tmp_path: Path) -> None:
    path = tmp_path / f"data{suffix}"
    path.touch()
    os.truncate(path, 1 + (files.MAX_BYTES if suffix in files.WRITERS else files.MAX_TABLE_BYTES))
    with pytest.raises(TopologyError, match=rf"data\{suffix}: the file is larger than \d+ MiB"):
        load(path)
    path.unlink()


def nested_json(levels: int) -> str:
    note = "[" * (levels - 1) + "]" * (levels - 1)
    return f'{{"nodes": [{{"id": "a"}}], "edges": [], "note": {note}}}'


def nested_graphml(levels: int) -> str:
    return (
        '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">'
        '<graph edgedefault="undirected"><node id="a"/></graph>'
        f"{'<desc>' * (levels - 1)}{'</desc>' * (levels - 1)}</graphml>"
    )


@pytest.mark.parametrize(
    ("name", "nested"), [("a.json", nested_json), ("a.graphml", nested_graphml)]
)
def test_files_are_read_up_to_the_limit_of_nesting(
    name: str, nested: Callable[[int], str], tmp_path: Path
) -> None:
    path = tmp_path / name
    path.write_text(nested(MAX_DEPTH))
    assert load(path).names == ("a",)
    for levels in (MAX_DEPTH + 1, 100_000):
        path.write_text(nested(levels))
        with pytest.raises(TopologyError, match=f"{name}: nested too deep, more than 100 levels"):
            load(path)


@pytest.mark.parametrize("digits", [1001, 100_000])
def test_a_long_number_in_json_is_refused(digits: int, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(f'{{"nodes": [{{"id": {"9" * digits}}}], "edges": []}}')
    with pytest.raises(TopologyError, match="more than 1,000 digits"):
        load(tmp_path / "a.json")


def named(n: int) -> Topology:
    return replace(family("circulant", n), names=tuple(f"zürich{i}" for i in range(n)))


def write(topology: Topology, path: Path) -> None:
    name = topology.name
    if path.suffix == ".csv":
        lines = ["source,target", *(f"{name(i)},{name(j)}" for i, j in topology.edges)]
    elif path.suffix == ".adjlist":
        lines = [" ".join(map(name, [i, *topology.neighbours(i)])) for i in range(topology.n)]
    else:
        save(topology, path)
        return
    path.write_text("\n".join(lines), "utf-8")


@pytest.mark.long(unless=[".json"])
@pytest.mark.parametrize("suffix", [*files.WRITERS, ".csv", ".adjlist"])
def test_reading_makes_as_many_calls_per_edge_in_a_large_file(suffix: str, tmp_path: Path) -> None:
    def calls(n: int) -> int:
        path = tmp_path / f"{n}{suffix}"
        write(named(n), path)
        with cProfile.Profile() as profile:
            assert load(path).n == n
        return int(pstats.Stats(profile).total_calls)  # type: ignore[attr-defined]

    calls(10)  # imports
    assert calls(1000) < 12 * calls(100)


def test_an_unknown_worker_does_not_list_all_others() -> None:
    text = files.to_toml(named(100)) + b'\n[[edge]]\nbetween = ["a", "b"]'
    with pytest.raises(TopologyError, match="zürich7 and 92 more"):
        files.from_toml(text)
