"""The output of workers is shown in the terminal during a run."""

import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from decent.files.worker_log import LOG_VARIABLE, say
from decent.observe.terminal.output import WorkerOutput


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
    monkeypatch.setattr("decent.observe.terminal.output.MOST", 1 << 10)
    made, text = console()
    with WorkerOutput(made, tmp_path, [0]):
        log(tmp_path, 0, "line\n" * 1000 + "end\n")
    assert text.getvalue().endswith("end\n")
    notice, _, rest = text.getvalue().partition("\n")
    assert "4.0 kB of output are left out" in notice
    assert len(rest) <= 1 << 10


@given(st.lists(st.sampled_from(["a\tä", "\n", "\r5 %", "\n\rbar\x1b[A", "say", "look"])))
def test_messages_have_their_own_lines_and_change_no_other(
    tmp_path_factory: pytest.TempPathFactory, events: list[str]
) -> None:
    def shown(events: list[str]) -> list[str]:
        run = tmp_path_factory.mktemp("run")
        log(run, 0, "")
        made, text = console()
        with (
            (run / "workers/0/log.txt").open("a", encoding="utf-8") as file,
            pytest.MonkeyPatch.context() as patch,
            WorkerOutput(made, run, [0]) as output,
        ):
            patch.setenv(LOG_VARIABLE, file.name)
            patch.setattr("sys.__stdout__", file)
            for event in [*events, "end"]:
                if event == "say":
                    say("message")
                elif event == "look":
                    output()
                else:
                    print(event, end="", file=file, flush=True)
        return text.getvalue().splitlines()

    lines = shown(events)
    assert lines.count("message") == events.count("say")
    undisturbed = shown([each for each in events if each not in ("say", "look")])
    assert [each for each in lines if each != "message"] == undisturbed
