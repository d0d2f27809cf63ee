"""The output of workers is shown in the terminal during a run."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from rich.console import Console

from decent.observe import WorkerOutput, live


def console() -> tuple[Console, io.StringIO]:
    text = io.StringIO()
    return Console(file=text, width=30), text


def log(run: Path, me: int, text: str) -> None:
    path = run / "workers" / str(me) / "log.txt"
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)


def test_each_whole_line_is_shown_once_and_the_last_at_the_end(tmp_path: Path) -> None:
    made, text = console()
    log(tmp_path, 0, "of a former life\n")
    with WorkerOutput(made, tmp_path, [0]) as output:
        output()
        assert text.getvalue() == ""
        log(tmp_path, 0, "[bold]one[/] " + "x" * 40 + "\nhal")
        output()
        output()
        assert text.getvalue() == "[bold]one[/] " + "x" * 40 + "\n"
        log(tmp_path, 0, "f\n10 %\r20 %\nno end")
        output()
    assert text.getvalue().splitlines()[1:] == ["half", "20 %", "no end"]


def test_lines_have_the_names_of_their_workers(tmp_path: Path) -> None:
    made, text = console()
    with WorkerOutput(made, tmp_path, range(3)):
        log(tmp_path, 0, "a\n")
        log(tmp_path, 2, "b\n")
    assert text.getvalue() == "0 a\n2 b\n"


def test_only_the_end_of_much_output_is_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "MOST", 1 << 10)
    made, text = console()
    with WorkerOutput(made, tmp_path, [0]):
        log(tmp_path, 0, "line\n" * 1000 + "end\n")
    assert text.getvalue().endswith("end\n")
    assert len(text.getvalue()) <= 1 << 10
