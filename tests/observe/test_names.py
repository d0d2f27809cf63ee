"""Names that users choose are shown as they were written, and a display never ends a run."""

import ast
import json
from html import escape
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import decent
from decent import config as configs
from decent import observe
from decent.cli import main
from decent.observe import live, style
from decent.observe.console import make_console
from decent.observe.live import LiveView, show_busy
from decent.observe.report import markup
from decent.observe.report.measures import Plot
from decent.observe.result_tables import render_results
from observe.outcomes import outcome, statuses

NAMES = ["rate[/s]", "error[mm]", "[bold]x", "host:x:1", "a$\\b$", "back\\[slash]"]


@pytest.mark.parametrize("name", NAMES)
def test_names_stay_text_in_the_results(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    config = configs.load("digits")
    ended = outcome(dead=[2])
    ended["merged"] = {f"merged {name}": 1.0}
    ended["faults"][0]["what"] = f"fault {name}"
    summary = observe.summarise(config, config.make_topology(), ended, None)
    summary["workers"][0]["name"] = f"worker {name}"
    make_console(width=200).print(render_results(summary, 200))
    printed = capsys.readouterr().out
    for role in ("merged", "fault", "worker"):
        assert f"{role} {name}" in printed


@pytest.mark.parametrize("name", NAMES)
def test_names_stay_text_in_the_live_view(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    console = make_console(width=200)
    with show_busy(console, f"busy {name}"), LiveView(console, "run") as view:
        view(statuses(1, doing=f"doing {name}"))
    console.print(view.render(statuses(1, name=f"worker {name}")))
    printed = capsys.readouterr().out
    for role in ("busy", "doing", "worker"):
        assert f"{role} {name}" in printed


def test_names_stay_text_in_plots() -> None:
    def draw(axes: Any) -> None:
        for name in NAMES:
            axes.plot([1, 2], [1e-4, 100], label=name)
        axes.legend()
        style.make_logarithmic(axes, "y")

    page = markup.html_plots([Plot("title", "caption", draw)])
    assert all(escape(name) in page for name in NAMES)
    assert ">10⁻²<" in page


def test_all_consoles_come_from_make_console() -> None:
    package = Path(decent.__file__).parent
    makers = {
        file.relative_to(package).as_posix()
        for file in package.rglob("*.py")
        if b"Console" in file.read_bytes()
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if node.func.id == "Console"
    }
    assert makers == {"observe/console.py"}


def test_a_broken_display_leaves_the_run_and_its_summary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "describe_statuses", lambda *_: 1 / 0)
    monkeypatch.setattr("decent.cli.run.render_results", lambda *_: 1 / 0)
    out = tmp_path / "run"
    command = ["simulate", "digits", "-n", "2", "--set", "steps=30", "-o", str(out)]
    done = CliRunner().invoke(main, command)
    assert done.exit_code == 0, done.output
    assert "the progress cannot be shown" in done.output
    assert "the table of results cannot be shown" in done.output
    assert json.loads((out / "summary.json").read_text())["merged_among"] == [0, 1]
