"""The summary of a simulation names the method and the graph that have run."""

from pathlib import Path
from typing import Any

import pytest

import decent
from decent.config import from_dict
from decent.errors import ConfigError, TopologyError
from decent.files.records import Summary
from decent.simulation import round_names
from decent.simulation.rounds import METHODS
from decent.simulation.rounds.run import RoundsRun
from decent.simulation.unused import NOTICE


def simulate(folder: Path, words: str, config: str = "ridge") -> Summary:
    settings = ["workers=8", "steps=4", "simulation.records=1", *words.split()]
    return decent.run(config, folder / "run", settings=settings, simulate=True).summary


@pytest.mark.parametrize(
    ("words", "averaging", "graph", "edges", "sent"),
    [
        ("method=dpsgd", "pairs", "ring", 8, 2.0),
        ("method=dpsgd method.rounds=random_matching", "pairs", "random_matching", 28, 1.0),
        ("method=dpsgd method.rounds=one_peer_exponential", "pairs", "one_peer_exponential", 20, 1),
        ("method=all_reduce init=common", "all", "complete", 28, 1.75),
    ],
)
def test_a_round_based_method_is_named(
    tmp_path: Path, words: str, averaging: str, graph: str, edges: int, sent: float
) -> None:
    summary = simulate(tmp_path, words)
    method = words.split()[0].removeprefix("method=")
    assert (summary["method"], summary["dynamics"]) == (method, method)
    assert (summary["averaging"], summary["schedule"]) == (averaging, "rounds")
    topology = summary["topology"]
    assert (topology["name"], topology["edges"], topology["chi_1"]) == (graph, edges, None)
    assert topology["models_per_step"] == sent


@pytest.mark.long(unless=["local_sgd"])
@pytest.mark.parametrize("method", METHODS)
def test_each_method_uses_the_graph_that_it_names(tmp_path: Path, method: str) -> None:
    def result(name: str, words: str) -> Any:
        summary = simulate(tmp_path / name, f"method={method} {words}")
        return summary["ideal"]["last"]

    step = "method.step=1e-4" if method == "tracking" else ""
    on_ring = result("ring", step)
    uses_topology = result("star", f"{step} topology=star") != on_ring
    uses_rounds = result("matching", f"{step} method.rounds=random_matching") != on_ring
    assert uses_topology == (method not in round_names.WITHOUT_GRAPH)
    assert uses_rounds == (method not in (*round_names.WITHOUT_GRAPH, *round_names.ON_TOPOLOGY))


@pytest.mark.parametrize(
    ("words", "unused"),
    [
        ("method=dpsgd topology=star", ""),
        ("method=dpsgd topology=star method.rounds=random_matching", "topology.name"),
        ("method=local_sgd method.period=2 method.rounds=random_matching", "method.rounds"),
        ("method=dpsgd schedule=periodic dynamics=gossip", "schedule.name, dynamics.name"),
        ("method=tracking optimizer.lr=0.1", "optimizer.lr"),
        ("method=sgp method.arcs=[[0,1],[1,0]] workers=2 topology=line", "topology.name"),
    ],
)
def test_keys_that_a_method_has_not_used_are_named(tmp_path: Path, words: str, unused: str) -> None:
    notices = simulate(tmp_path, words)["notices"]
    assert [notice.removeprefix(NOTICE) for notice in notices] == [*filter(None, [unused])]


def test_a_method_of_ones_own_declares_its_unused_keys(tmp_path: Path) -> None:
    file = tmp_path / "own.py"
    file.write_text(
        "from decent.simulation.rounds.steps import LocalSGD\n"
        "class Own(LocalSGD): unused_keys = ['topology.*']"
    )
    summary = simulate(tmp_path, f"method={file}:Own method.period=2 topology=star")
    assert summary["notices"] == [f"{NOTICE}topology.name"]


def test_an_averaging_that_the_method_does_not_have_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="the method 'dpsgd' has the averaging"):
        simulate(tmp_path, "method=dpsgd averaging=all")


def test_mixing_alone_is_exact_after_log_n_rounds(tmp_path: Path) -> None:
    words = "method=dpsgd method.rounds=one_peer_exponential steps=3"
    assert simulate(tmp_path, words, "consensus")["ideal"]["last"]["consensus"] < 1e-20


def test_tracking_without_a_known_curvature_asks_for_its_step(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"method\.step=0\.1"):
        simulate(tmp_path, "method=tracking optimizer.lr=0.1", "digits")


@pytest.mark.parametrize("method", ["dpsgd", "choco"])
def test_too_many_workers_for_a_matrix_are_refused_before_their_data_exist(method: str) -> None:
    config = from_dict({"workers": 40_000, "method": method, "task": "no such task"})
    with pytest.raises(TopologyError, match="40,000 workers are too many for a method"):
        RoundsRun(config)
