"""A run explains itself: the page is whole and needs nothing else, its curves are a table that says
what the journals say, and Perfetto gets events in pairs. The runs are real, simulated ones."""

import csv
import json
import re
import shutil
from collections import Counter
from html.parser import HTMLParser
from pathlib import Path

import pytest

from cli.conftest import Engine, decent
from decent.observe import perfetto, style
from decent.observe.report import markup, measures, times
from decent.observe.report.runs import read_run
from decent.observe.traces import Event, find_exchanges

VOID = {"meta", "th", "td", "tr", "thead", "tbody", "p"}
"""tags that need no end"""


class Page(HTMLParser):
    """What a browser would load, and whether all is in its place."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags, self.open, self.ids = Counter[str](), list[str](), Counter[str]()
        self.links, self.text = list[str](), text
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags[tag] += 1
        self.open += [tag] * (tag not in VOID)
        for name, value in attrs:
            self.ids[value or ""] += name == "id"
            self.links += [value or ""] * (name in ("src", "href", "xlink:href"))

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        self.open.pop()

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID:
            assert self.open.pop() == tag


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two runs: over modelled links, and an ideal one."""
    home = tmp_path_factory.mktemp("runs")
    for name, method in (("links", "network"), ("ideal", "ideal")):
        line = ["simulate", "digits", "-n", "3", "--method", method, "--set", "topology.rate=0.2"]
        done = decent(*line, "--set", "steps=40", "-o", home / name)
        assert done.exit_code == 0, done.output
    return home


def page(*line: str | Path, at: Path) -> Page:
    done = decent("report", *line)
    assert done.exit_code == 0, done.output
    made = Page(at.read_text())
    assert not made.open
    assert max(made.ids[name] for name in made.ids if name) == 1
    assert [link for link in made.links if link[1:] not in made.ids] == []
    used = re.findall(r"url\((.)|@import|<script", made.text)
    assert {*used} <= {"#"}
    assert len(made.text) < 500_000
    assert made.tags["figure"] == made.tags["svg"] == made.tags["figcaption"]
    return made


def test_a_run_on_a_page(runs: Path) -> None:
    made = page(runs / "links", at=runs / "links" / "report.html")
    for said in (
        "All 3 workers were merged",
        "Training loss",
        "Exchanges between workers",
        "audit passed: 3 workers",
    ):
        assert said in made.text
    made = page(runs / "ideal", at=runs / "ideal" / "report.html")
    assert "Distance between the models" in made.text


def test_a_report_on_several_runs(runs: Path) -> None:
    both = runs / "both.html"
    made = page(runs / "links", runs / "ideal", "-o", both, at=both)
    assert made.text.count("All 3 workers were merged") == 2
    (silent := shutil.copytree(runs / "ideal", runs / "silent") / "curve.jsonl").unlink()
    page(runs / "links", silent.parent, "-o", runs / "one.html", at=runs / "one.html")


def test_a_report_on_an_aborted_run(
    runs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And whose traces are too long to be read whole."""
    monkeypatch.setattr("decent.observe.report.runs.READ", 6000)
    run = shutil.copytree(runs / "links", tmp_path / "<b>&")
    (run / "summary.json").unlink()
    with (run / "workers" / "0" / "metrics.jsonl").open("a") as file:
        file.write('{"step": 9')  # killed while it wrote
    made = page(run, at=run / "report.html")
    assert "Stopped without a summary" in made.text
    assert "Training loss" in made.text
    assert "The traces are long" in made.text


def test_curves_equal_the_journals(runs: Path, tmp_path: Path) -> None:
    table = tmp_path / "curves.csv"
    both = runs / "links", runs / "ideal"
    assert decent("report", *both, "--csv", table).exit_code == 0
    rows = [*csv.DictReader(table.open())]
    first = json.loads((both[0] / "workers" / "1" / "metrics.jsonl").read_text().split("\n")[0])
    here = {"run": str(both[0]), "worker": "1", "step": "10", "measure": "loss"}
    here |= dict.fromkeys(("bytes", "virtual_seconds", "real_seconds"), "")
    assert here | {"value": str(first["loss"])} in rows
    last = json.loads((both[1] / "curve.jsonl").read_text().splitlines()[-1])
    found = {row["measure"]: float(row["value"]) for row in rows if row["run"] == str(both[1])}
    for name in ("bytes", "virtual_seconds"):
        found[name] = float(rows[-1][name])
    assert {name: value for name, value in last.items() if name != "time"}.items() <= found.items()
    assert [*rows[0]][:5] == ["run", "worker", "step", "measure", "value"]
    assert {row["real_seconds"] for row in rows} == {""}
    assert decent("report", *both, "--csv", table).exit_code == 2  # it exists
    assert decent("report", tmp_path, "--csv", tmp_path / "none.csv").exit_code == 2
    assert [*tmp_path.iterdir()] == [table]


def test_events_for_perfetto_are_paired(runs: Path, tmp_path: Path) -> None:
    out = tmp_path / "trace.json"
    assert decent("report", runs / "links", "--trace", out).exit_code == 0
    told = json.loads(out.read_text())["traceEvents"]
    begun = {each["id"]: each for each in told if each["ph"] == "b"}
    ended = {each["id"]: each for each in told if each["ph"] == "e"}
    assert begun.keys() == ended.keys()
    assert len(begun) + len(ended) == sum(each["ph"] in "be" for each in told)
    assert all(begun[key]["ts"] <= ended[key]["ts"] for key in begun)
    summary = json.loads((runs / "links" / "summary.json").read_text())
    assert len(begun) == sum(each["exchanges"]["started"] for each in summary["workers"]) > 0
    steps = [each for each in told if each["ph"] == "X"]
    assert {each["pid"] for each in steps} == {0, 1, 2}
    assert all(each["dur"] >= 0 for each in steps)


def test_the_exchanges_of_gossip_are_in_its_trace(tmp_path: Path) -> None:
    run = tmp_path / "run"
    line = ["simulate", "-n", "3", "--averaging", "gossip", "--set", "steps=20", "-o", run]
    assert decent(*line).exit_code == 0
    assert decent("report", run, "--trace", tmp_path / "trace.json").exit_code == 0
    told = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    workers = json.loads((run / "summary.json").read_text())["workers"]
    completed = sum(each["exchanges"]["completed"] for each in workers)
    assert sum(each["ph"] == "b" for each in told) == completed > 0
    assert read_run(run).exchange_counts.total() == pytest.approx(completed / 2, abs=3)


def test_the_first_line_has_the_quality_and_no_colour(runs: Path) -> None:
    text = page(runs / "links", at=runs / "links" / "report.html").text
    accuracy = json.loads((runs / "links" / "summary.json").read_text())["merged"]["accuracy"]
    assert re.search(rf'"verdict ">[^<]*Result: accuracy {100 * accuracy:.1f}\s%', text)
    assert "green" not in text
    assert "Σ(" not in text
    assert text.count("<h2>Training loss") == 1
    assert text.index("audit passed") > text.index("Training loss")


@pytest.mark.parametrize("name", ["a", "train-20270106-054250", "a-very-long-name-" * 4])
def test_legends_are_whole(runs: Path, name: str) -> None:
    both = [read_run(runs / "links", f"{name}{k}") for k in range(2)]
    plots = [
        measures.plot_results(both),
        measures.plot_over_steps(both, measures.LOSS),
        times.plot_time_use(both, "virtual"),
    ]
    with style.use_plot_style():
        for plot in plots:
            assert plot is not None
            figure, axes = style.panels(1, width=markup.WIDTH, height=plot.height)
            plot.draw(axes)
            figure.draw_without_rendering()
            [legend] = figure.legends
            box = legend.get_window_extent()
            assert 0 <= box.x0 < box.x1 <= figure.bbox.x1


def test_incomplete_exchanges() -> None:
    def event(kind: str, s: float, seq: int = -1, chunk: int = 0, what: str = "") -> Event:
        return Event(kind, s=s, peer=1 if seq >= 0 else -1, seq=seq, chunk=chunk, what=what)

    told = [
        event("request", 1, 0),
        event("request", 2, 0, 1),
        event("apply", 3, 0),
        event("fault", 4, 0, -1, "exchange abandoned"),
        event("request", 5, 1),
        event("apply", 6, 1),
        event("fault", 7, what="this worker has restarted"),
        event("request", 8, 1),
    ]
    found = [(each.start_s, each.end_s, len(each.unanswered)) for each in find_exchanges(told)]
    assert found == [(1, 4, 1), (5, 6, 0), (8, 8, 1)]


def test_a_run_without_a_trace(runs: Path, here: Path) -> None:
    with pytest.raises(Exception, match="has no trace"):
        perfetto.write_perfetto(runs / "ideal", here / "out")


@pytest.mark.parametrize("option", [[], ["--audit"], ["--trace", "out"], ["--csv", "out"]])
def test_a_wrong_folder(option: list[str], runs: Path, here: Path) -> None:
    (here / "file").write_text("")
    for folder, words in (
        (here, "is not the folder of a run: there is no config.toml in it"),
        (here / "file", "is a file. Give the folder of a run"),
        (here / "gone", "does not exist. Give the folder of a run"),
        (runs, " runs. Give one of them, such as "),
    ):
        done = decent("report", folder, *option)
        assert done.exit_code == 2
        assert words in done.stderr


def test_options_that_exclude_each_other(here: Path) -> None:
    for words, message in (
        (["run", "--audit", "--csv", "out"], "give only one of --csv and --audit"),
        (["run", "--json"], "--edges and --json work only with --audit"),
        (["run", "other", "--trace", "out"], "--trace takes one run, but 2 folders were given"),
    ):
        done = decent("report", *words)
        assert (done.exit_code, message in done.stderr) == (2, True)


@pytest.mark.parametrize("breaks", [False, True])
def test_a_long_run_has_its_report(
    breaks: bool, engine: Engine, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And where none can be made, that is said, and the run is none the worse."""
    monkeypatch.setattr("decent.execution.REPORT_AFTER_S", 0.0)
    if breaks:
        monkeypatch.setattr("decent.observe.report.render_report", lambda runs: 1 / 0)
    done = decent("launch", "digits", "-n", "4", "-o", "run")
    assert done.exit_code == 0, done.output
    assert ("report could not be written (ZeroDivisionError" in done.output) == breaks
    assert (here / "run" / "report.html").exists() != breaks
