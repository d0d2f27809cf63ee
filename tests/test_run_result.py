"""What `decent.run` takes and returns: keywords, mistakes, curves, figures and the model."""

import shutil
from pathlib import Path
from typing import Any

import networkx
import pandas
import pytest
import torch
from torch import nn

import decent
from decent.errors import InputError, InputWarning, ModelError, UntrustedCode
from decent.learning import task
from decent.observe.curves import CurveCosts, MetricCurve
from decent.observe.report.groups import _mean_of_sites

SHORT: dict[str, Any] = {"workers": 3, "steps": 20, "simulate": True}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> list[decent.Result]:
    home = tmp_path_factory.mktemp("runs")
    return [decent.run(out=home / each, averaging=each, **SHORT) for each in ("gossip", "once")]


def test_keywords_are_settings(results: list[decent.Result]) -> None:
    assert [each.summary["averaging"] for each in results] == ["gossip", "once"]
    assert results[0].summary["steps"] == 20
    assert len(repr(results[0]).replace(str(results[0].folder), "")) < 80


def test_a_folder_opens_as_its_result(results: list[decent.Result]) -> None:
    made = results[0]
    opened = decent.Result(str(made.folder))
    assert (opened.ok, opened.summary, opened.history) == (True, made.summary, made.history)
    assert all(map(torch.equal, opened.load_model().parameters(), made.load_model().parameters()))


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("missing", "does not exist"),
        ("copy/summary.json", "is a file"),
        (".", "a folder with 2 runs"),
        ("running", "has not ended"),
        ("copy", "summary.json"),
    ],
)
def test_what_is_no_finished_run_does_not_open(
    name: str, words: str, results: list[decent.Result]
) -> None:
    shutil.copytree(results[0].folder, "running", ignore=shutil.ignore_patterns("summary.json"))
    shutil.copytree(results[0].folder, "copy")
    Path("copy/summary.json").write_text("{")
    with pytest.raises(decent.DecentError, match=words):
        decent.Result(name)


def test_an_opened_folder_runs_none_of_its_code(results: list[decent.Result]) -> None:
    config = Path(shutil.copytree(results[0].folder, "copy"), "config.toml")
    Path("theirs.py").write_text("open('ran', 'w').close()")
    text = config.read_text().replace('"digits"', '"theirs.py:Task"')
    config.write_text(text.replace('"static"', '"theirs.py:graph"'))
    result = decent.Result("copy")
    assert result.history
    with pytest.raises(UntrustedCode, match=r"theirs\.py.*load_model\(MyTask"):
        result.load_model()
    result.load_model(task.load("digits").model())
    assert not Path("ran").exists()


def test_pandas_takes_the_history(results: list[decent.Result]) -> None:
    frame = pandas.DataFrame(results[0].history)
    curve = results[0].curves["merged_accuracy"]
    known = frame.dropna(subset="merged_accuracy")
    assert [*known["step"]] == curve.steps
    assert [*known["merged_accuracy"]] == curve.values
    assert [*known["bytes"]] == [each.bytes for each in curve.costs]


def test_a_figure_has_a_line_for_each_run(results: list[decent.Result]) -> None:
    figure = results[0].plot(results[1], x="bytes")
    [legend] = figure.legends
    assert ["one final merge" in each.get_text() for each in legend.get_texts()] == [False, True]
    drawn = [[*line.get_ydata()] for line in figure.axes[0].lines]
    assert all(each.curves["merged_accuracy"].values in drawn for each in results)
    with pytest.raises(InputError, match="Did you mean merged_accuracy"):
        results[0].plot(y="merged_acuracy")


def test_the_loaded_model_has_the_accuracy_of_the_summary(results: list[decent.Result]) -> None:
    metrics = task.load("digits").evaluate(results[0].load_model())
    assert metrics == pytest.approx(results[0].summary["merged"])


@pytest.mark.parametrize("change", ["other size", "more layers", "fewer layers"])
def test_a_model_that_does_not_fit_stays(change: str, results: list[decent.Result]) -> None:
    model = task.load("digits", **({"hidden": 3} if change == "other size" else {})).model()
    if change == "more layers":
        model.add_module("more", nn.Linear(2, 2))
    elif change == "fewer layers":
        del model[-1]
    before = [each.clone() for each in model.parameters()]
    with pytest.raises(ModelError, match="does not fit"):
        results[0].load_model(model)
    assert all(map(torch.equal, before, model.parameters()))


@pytest.mark.parametrize("graph", ["ring", networkx.cycle_graph(3)], ids=["named", "object"])
@pytest.mark.parametrize(
    "key",
    [
        *("stepz", "topology.rat", "schedule.intensty", "dynamics.evry", "merge.alon"),
        *("method.nam", "task.hiden", "optimizer.lrr", "exchange.codek", "runtime.thread"),
        *("simulation.latency", "work.dat"),
    ],
)
def test_a_misspelt_setting_is_an_error(key: str, graph: Any) -> None:
    with pytest.raises(InputError, match=key.rpartition(".")[2]):
        decent.run(settings={key: 1}, topology=graph, **SHORT)
    assert not any(Path("runs").glob("*"))


def test_a_setting_without_an_effect_is_named() -> None:
    with pytest.warns(InputWarning, match="no effect on this run: runtime.port"):
        decent.run(settings={"runtime.port": 5000}, **SHORT)


def test_an_optimizer_may_be_its_class() -> None:
    runs = [
        decent.run(settings={"optimizer": each}, **SHORT) for each in ("Adam", torch.optim.Adam)
    ]
    assert runs[0].summary["merged"] == runs[1].summary["merged"]


def test_a_model_is_no_task() -> None:
    with pytest.raises(InputError, match="task is a model"):
        decent.run(task=nn.Sequential(nn.Linear(1, 1)), **SHORT)


def test_sites_are_compared_at_equal_shares_of_their_steps() -> None:
    small = MetricCurve(0, "accuracy", [5, 10], [0.1, 0.5], [CurveCosts()] * 2)
    large = MetricCurve(1, "accuracy", [15, 30], [0.5, 0.9], [CurveCosts()] * 2)
    mean = _mean_of_sites([small, large], {0: 10, 1: 30})
    assert mean.steps == [15, 30]
    assert mean.values == pytest.approx([0.4, 0.8])
