"""Graphs as objects in `decent.run` and in sweeps, and the table and the figure of a sweep."""

import random
from collections.abc import Callable
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import networkx
import numpy as np
import pandas
import pytest
import torch
from scipy import sparse

import decent
from decent import topology
from decent.config.objects import with_names
from decent.errors import InputError, InputWarning, UntrustedCode
from decent.sweep.file import plan_sweep
from decent.topology import Optimum, Varying, family, from_matrix, varying

RING = networkx.to_numpy_array(networkx.cycle_graph(4))
ALTERNATING = Varying(4, "two phases", lambda k: [(i, (i + 1) % 4) for i in range(k % 2, 4, 2)])
DPSGD = {"method": "dpsgd", "simulation.records": 1}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def simulate(graph: Any, settings: dict[str, Any] = DPSGD, **keys: Any) -> decent.Result:
    return decent.run(topology=graph, steps=6, simulate=True, settings=settings, **keys)


@pytest.mark.filterwarnings("error::decent.errors.InputWarning")
@pytest.mark.parametrize(
    ("graph", "keys"),
    [
        (varying.random_matching(4), {"method.rounds": "random_matching"}),
        (varying.one_peer_exponential(4), {"method.rounds": "one_peer_exponential"}),
        (varying.static(family("star", 4)), {"topology": "star"}),
        (RING, {"topology": "ring"}),
        (Optimum(family("ring", 4), family("star", 4)), {"topology": "star"}),
    ],
    ids=["matching", "directed", "static", "matrix", "optimum"],
)
def test_an_object_trains_like_its_name(graph: Any, keys: dict[str, Any]) -> None:
    named = simulate(None, DPSGD | keys, workers=4)
    assert simulate(graph).history == named.history


def test_a_varying_graph_has_its_name_edges_and_bytes() -> None:
    result = decent.run({"topology": ALTERNATING, "steps": 6}, settings=DPSGD, simulate=True)
    found = result.summary["topology"]
    assert (found["name"], found["n"], found["edges"]) == ("two_phases", 4, 4)
    assert found["models_per_step"] == pytest.approx(1)


@pytest.mark.real
@pytest.mark.long
def test_real_workers_follow_a_varying_graph() -> None:
    graph = Varying(3, "turns", lambda k: [(k % 3, (k + 1) % 3)])
    real = decent.run(topology=graph, steps=6, settings={"method": "dpsgd"})
    assert real.ok
    assert real.summary["merged"] == pytest.approx(simulate(graph).summary["merged"], rel=1e-3)


def test_a_method_with_its_own_graph_says_so() -> None:
    with pytest.warns(InputWarning, match="no effect on this run: topology.name"):
        result = simulate(ALTERNATING, {"method": "all_reduce"})
    assert len(result.summary["workers"]) == 4


@pytest.mark.parametrize(
    "convert",
    [np.triu, np.tril, np.matrix, sparse.coo_array, pandas.DataFrame, torch.tensor, np.int8],
)
@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_a_matrix_means_what_its_file_means(convert: Callable[[Any], Any]) -> None:
    rates = RING * np.add.outer(range(4), range(4))
    np.save("rates.npy", rates)
    saved = topology.load("rates.npy")
    given = topology.load(with_names({"topology": convert(rates)})["topology"])
    assert (given.n, given.edges, given.rates) == (saved.n, saved.edges, saved.rates)


def test_a_mixing_matrix_is_read_with_a_warning() -> None:
    with pytest.warns(InputWarning, match="not mixing weights"):
        assert from_matrix((RING + np.eye(4)) / 3).edges == family("ring", 4).edges


def test_other_arrays_stay_lists() -> None:
    settings = {"task": {"topology": RING}, "graphs": np.array(["ring", "star"])}
    assert with_names(settings) == {"task": {"topology": RING.tolist()}, "graphs": ["ring", "star"]}


@pytest.mark.parametrize(
    ("graph", "keys", "words"),
    [
        (ALTERNATING, {"settings": {}}, 'method = "dpsgd"'),
        (ALTERNATING, {"settings": {"method": "choco"}}, "mixes with a matrix"),
        (ALTERNATING, {"workers": 8}, "workers = 8, but the graph two phases has 4"),
        (Varying(4, "g", lambda k: [(0, k + 1)]), {}, r"round 3: edge \(0, 4\)"),
        (Varying(4, "g", [[(0, 1)]].__getitem__), {}, "round 1: list index"),
        (Varying(99, "g", lambda k: [random.sample(range(99), 2)]), {}, "other edges at each"),
        (None, {"settings": DPSGD | {"method.rounds": "math:pi"}}, "no time-varying graph"),
        (lambda k: [], {}, "function, which is no graph"),
        (np.array([(0, 1), (1, 2), (2, 3)]), {}, r"shape \(3, 2\).*from_edges"),
        (networkx.Graph, {}, "type, which is no graph"),
        (Varying(4, "g", lambda k: RING), {}, "round 0 is a matrix"),
        (np.ones(4), {}, r"shape \(4,\)"),
        (np.roll(np.eye(4), 1, 1), {}, "not symmetric"),
        (-RING, {}, "entry -1"),
        (RING * np.nan, {}, "entry nan"),
        (np.full((2, 2), {}), {}, "the adjacency matrix: "),
        (RING, {"workers": 5}, "workers = 5"),
    ],
)
def test_a_bad_graph_is_refused_before_the_start(graph: Any, keys: Any, words: str) -> None:
    with pytest.raises(InputError, match=words):
        simulate(graph, **keys)
    assert not any(Path("runs").glob("*"))


def test_gossip_names_the_kind_of_graph_that_it_takes() -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(InputError, match="ndarray, and not a Topology"):
        decent.Gossip(model, torch.optim.SGD(model.parameters()), topology=RING)


@pytest.mark.parametrize(
    ("text", "error"),
    [('topology = "theirs.py:g"', InputError), ('method.rounds = "theirs.py:g"', UntrustedCode)],
)
def test_the_graph_of_a_copied_run_is_not_run(text: str, error: type[Exception]) -> None:
    Path("theirs.py").write_text("open('ran', 'w').close()")
    Path("copy").mkdir()
    Path("copy/config.toml").write_text(text)
    with pytest.raises(error, match=r"theirs\.py"):
        decent.run(resume="copy")
    assert not Path("ran").exists()


def test_in_a_sweep_the_last_graph_counts() -> None:
    keys = {
        "base": decent.config.load({"method": "dpsgd", "steps": 7}),
        "settings": {"topology": ALTERNATING},
        "methods": {"same": {}, "fixed": {"topology": "star"}, "matrix": {"topology": RING}},
    }
    cells = plan_sweep(with_names(keys), Path.cwd()).cells
    configs = [cell.candidates[0].tuning.plan.config for cell in cells]
    assert [each.method.rounds == "static" for each in configs] == [False, True, True]
    assert {(each.workers, each.steps) for each in configs} == {(4, 7)}


@pytest.mark.real
def test_a_sweep_of_graphs_has_a_table_and_a_figure() -> None:
    made = decent.run_sweep(
        graphs=[ALTERNATING, RING],
        settings={"steps": 6, "simulation.records": 2, "task.hidden": 8},
        methods={"D-PSGD": {"method": "dpsgd"}},
        seeds=[1, 2],
        jobs=1,
    )
    result = decent.SweepResult(str(made.folder))
    assert result.table == made.table
    frame = pandas.DataFrame(result.table).set_index("case")
    assert [*frame.index] == [*frame["graph"]] == ["two_phases", "matrix"]
    assert frame["bytes"]["two_phases"] < frame["bytes"]["matrix"]
    values = [run.final["merged_accuracy"] for run in result.lines[0].runs]
    assert frame["merged_accuracy"]["two_phases"] == fmean(values)
    assert frame["merged_accuracy_std"]["two_phases"] == stdev(values)
    assert f"{100 * fmean(values):.1f} ± {100 * stdev(values):.1f} %" in str(result)

    figure = result.plot(x="bytes", y="merged_loss")
    assert [axes.get_title("left") for axes in figure.axes] == ["two_phases", "matrix"]
    for line, name in zip(result.lines, ["two_phases", "mine"], strict=True):
        line.case = ""
        line.method = name
    labels = [each.get_text()[1:] for each in result.plot(x="steps").legends[0].get_texts()]
    assert labels == ["two_phases", "mine"]  # their graphs' names would say nothing more
    with pytest.raises(InputError, match="no axis 'time'"):
        result.plot(x="time")
    with pytest.raises(InputError, match=r"decent\.SweepResult"):
        decent.Result(result.folder)
    with pytest.raises(InputError, match=r"decent\.Result"):
        decent.SweepResult(result.lines[0].runs[0].folder)
