"""Figures of ordinary run folders, and the axes and legends of the HTML report."""

import json
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cli.conftest import decent
from matplotlib.axes import Axes
from matplotlib.layout_engine import ConstrainedLayoutEngine as Layout

from decent.observe import style
from decent.observe.report import measures
from decent.observe.report.groups import group_by_seed
from decent.observe.report.runs import read_run

NAMES = ("often-1", "often-2", "rarely-1", "rarely-2")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Four simulations, and copies that look like a real run and like one of an old release."""
    home = tmp_path_factory.mktemp("runs")
    for name in NAMES:
        rate = 4 if name.startswith("often") else 0.1
        settings = [f"topology.rate={rate}", "steps=20", "simulation.records=5", "method=ideal"]
        words = [word for each in settings for word in ("--set", each)]
        done = decent("simulate", "-n", "3", "--seed", name[-1], *words, "-o", home / name)
        assert done.exit_code == 0, done.output
    for name, key in (("real", "real_seconds"), ("old", "unknown")):
        copy = shutil.copytree(home / NAMES[0], home / name)
        curve = copy / "curve.jsonl"
        curve.write_text(curve.read_text().replace("virtual_seconds", key))
        summary = json.loads((copy / "summary.json").read_text())
        summary["virtual_s"] = None
        if name == "real":
            summary["ideal"] = None
        (copy / "summary.json").write_text(json.dumps(summary))
    return home


def test_runs_that_differ_in_their_seed_are_grouped(home: Path) -> None:
    groups = group_by_seed([home / name for name in NAMES])
    assert [(each.method, len(each.runs)) for each in groups] == [("often", 2), ("rarely", 2)]


def test_the_panels(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved: list[Any] = []
    monkeypatch.setattr(style, "save", lambda figure, *more: saved.append(figure))
    done = decent("report", *(home / name for name in NAMES), "-o", tmp_path / "all.pdf")
    assert done.exit_code == 0, done.stderr
    [figure] = saved
    assert [(axes.get_xlabel(), axes.get_xscale(), axes.get_yscale()) for axes in figure.axes] == [
        ("steps per worker", "linear", "linear"),
        ("virtual seconds", "linear", "linear"),
        ("MB sent per worker", "log", "linear"),
    ]
    [legend] = figure.legends
    assert not any(legend.get_window_extent().overlaps(axes.bbox) for axes in figure.axes)
    runs = group_by_seed([home / name for name in NAMES])[0].runs
    line, _, marker = figure.axes[0].lines[:3]
    assert line.get_ydata()[-1] == np.mean(
        [run.curves["merged_accuracy"].values[-1] for run in runs]
    )
    assert marker.get_ydata()[0] == np.mean([run.merged["accuracy"] for run in runs])


@pytest.mark.long(unless=[".svg"])
@pytest.mark.parametrize("suffix", style.FORMATS)
def test_files_are_reproducible(home: Path, tmp_path: Path, suffix: str) -> None:
    files = [tmp_path / f"{name}{suffix}" for name in "ab"]
    for file in files:
        assert decent("report", home / NAMES[0], "--x", "bytes", "-o", file).exit_code == 0
    data = files[0].read_bytes()
    assert data == files[1].read_bytes()
    if suffix == ".pdf":
        assert b"/FontFile2" in data
        assert b"/Type3" not in data
        assert b"Date" not in data


@pytest.mark.parametrize(
    ("other", "words", "message"),
    [
        ("real", "--x seconds -o a.svg", "cannot share an axis"),
        ("old", "--x seconds -o a.svg", "old has not recorded seconds"),
        ("old", "--y merged_acuracy -o a.svg", "Did you mean merged_accuracy?"),
        ("old", "--x steps -o a.html", "ending in .svg, .pdf or .png"),
        ("old", "--x steps --csv a.csv", "do not work with --csv"),
    ],
)
def test_impossible_figures(
    home: Path, other: str, words: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(home)
    done = decent("report", NAMES[2], other, *words.split())
    assert (done.exit_code, message in done.stderr) == (2, True), done.stderr


def test_virtual_and_real_seconds_stay_apart(home: Path, tmp_path: Path) -> None:
    runs = [home / name for name in (NAMES[2], "real", "old")]
    for name in ("all.html", "all.svg"):
        assert decent("report", *runs, "-o", tmp_path / name).exit_code == 0
    page = (tmp_path / "all.html").read_text()
    assert 'real seconds<th class="right">virtual seconds' in page
    assert "seconds" not in (tmp_path / "all.svg").read_text()


@pytest.mark.parametrize("name", ["page.html", "figure.svg", "figure.pdf"])
def test_a_figure_is_arranged_once_and_drawn_once(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    calls: Counter[tuple[str, Any]] = Counter()

    def counted(method: Any) -> Any:
        def call(self: Any, *more: Any) -> Any:
            calls[method.__name__, self] += 1
            return method(self, *more)

        return call

    monkeypatch.setattr(Axes, "draw", counted(Axes.draw))
    monkeypatch.setattr(Layout, "execute", counted(Layout.execute))
    assert decent("report", home / NAMES[0], "-o", tmp_path / name).exit_code == 0
    assert {method for method, _ in calls} == {"draw", "execute"}
    assert set(calls.values()) == {1}


def test_the_plots_of_a_page_are_readable(home: Path) -> None:
    runs = [read_run(home / name) for name in NAMES]
    with style.use_plot_style():
        for kind in measures.OVER_STEPS:
            plot = measures.plot_over_steps(runs, kind)
            if plot is None:
                continue
            figure, axes = style.panels(1)
            plot.draw(axes)
            figure.draw_without_rendering()
            low, high = axes.get_ylim()
            assert sum(low <= tick <= high for tick in axes.get_yticks()) >= 3
            [legend] = figure.legends
            assert not legend.get_window_extent().overlaps(axes.bbox)
            if axes.get_yscale() == "log":
                assert "accuracy" not in kind.axis
                assert high / low < 1e6
