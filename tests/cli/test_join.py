"""The script of another person runs only after the user has seen it and agreed."""

import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from system.imitated_cards import imitate_cards

from decent import config as configs
from decent.cli import main
from decent.errors import ConfigError
from decent.files.text_files import make_printable
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import join
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.invited import Participant

CODE = str(InvitationCode(("10.0.0.1:29400",), "run", "secret"))
TEXT = "import decent, helper\n# \x1b[2Jprint('hidden')\n" + "x = 1\n" * 20


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return a run that can be joined, whose `launch` trains nothing."""
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "train.py"
    script.write_text(TEXT)
    (tmp_path / "helper.py").write_text("second = 'file'")
    words = ["--epochs", "3"]
    config = configs.load({"workers": 3, "script": {"file": str(script), "arguments": words}})
    found = join.FoundRun(LaunchSettings.of(config, [0]), OfferedRun.of(config))
    launch = Mock(side_effect=ConfigError("no place"))
    monkeypatch.setattr(Participant, "launch", launch)
    monkeypatch.setattr(join, "find_run", lambda *_: found)
    return launch


def test_nothing_runs_without_consent(run: Mock) -> None:
    done = CliRunner().invoke(main, ["join", CODE])
    assert done.exit_code == 2
    assert "--yes" in done.output
    assert "\x1b" not in done.output
    run.assert_not_called()


def test_the_script_runs_with_own_arguments(run: Mock) -> None:
    done = CliRunner().invoke(main, ["join", CODE, "--yes", "--", "--data", "photos"])
    assert "no place" in done.output
    config: Any = run.call_args.args[0]
    assert config.script.arguments == ("--epochs", "3", "--data", "photos")
    assert Path(config.script.file).read_text() == TEXT
    assert config.make_topology().n == 3


@pytest.mark.parametrize(
    ("answers", "reads", "runs"),
    [("y\n", False, True), ("r\nYes\n", True, True), ("r\nn\n", True, False), ("\n", False, False)],
)
def test_the_user_is_asked(
    run: Mock, monkeypatch: pytest.MonkeyPatch, answers: str, reads: bool, runs: bool
) -> None:
    """They can read all files first."""
    monkeypatch.setattr(sys.modules["decent.cli.join"], "can_ask", lambda: True)
    done = CliRunner().invoke(main, ["join", CODE], input=answers)
    assert "train.py" in done.output
    assert "helper.py" in done.output
    assert ("second = 'file'" in done.output) == reads
    assert "\x1b" not in done.output
    assert run.called == runs
    assert ("was not run" in done.output) != runs


@given(st.text())
def test_shown_lines_cannot_control_the_terminal(text: str) -> None:
    assert all(each.isprintable() or each == "\t" for each in make_printable(text))


@pytest.mark.parametrize("words", [[], ["--", "--data", "photos"], ["--", CODE]])
def test_without_a_code_the_local_network_is_searched(run: Mock, words: list[str]) -> None:
    done = CliRunner().invoke(main, ["join", "--yes", *words])
    assert done.exit_code == 2
    assert "local network" in done.output


NO_BFLOAT16 = "torch.cuda.is_bf16_supported.return_value = False"


@pytest.mark.long(
    unless=[
        "--- --bf16--2",
        "--n 1--1",
        "---set runtime.gpus_per_worker=2--1",
        "torch.version.cuda = torch.version.hip = None--built without CUDA-1",
        "torch.cuda.init.side_effect = RuntimeError('old driver')--(old driver)-1",
        "torch.cuda.is_bf16_supported.return_value = False--- --bf16-may use bfloat16-2",
        "torch.cuda.is_bf16_supported.return_value = False--- --bf16 false--2",
    ]
)
@pytest.mark.parametrize(
    ("change", "words", "warning", "workers"),
    [
        ("", "-- --bf16", "", 2),
        ("", "-n 1", "", 1),
        ("", "--set runtime.gpus_per_worker=2", "", 1),
        ("torch.version.cuda = torch.version.hip = None", "", "built without CUDA", 1),
        ("torch.cuda.init.side_effect = RuntimeError('old driver')", "", "(old driver)", 1),
        ("torch.ones.side_effect = RuntimeError('no kernel\\nadvice')", "", "(no kernel)", 1),
        (NO_BFLOAT16, "-- --bf16", "may use bfloat16", 2),
        (NO_BFLOAT16, "-- --bf16 false", "", 2),
    ],
)
def test_the_cards_are_tried_before_the_user_is_asked(
    run: Mock, monkeypatch: pytest.MonkeyPatch, change: str, words: str, warning: str, workers: int
) -> None:
    variables = imitate_cards(Path("cards").resolve(), 2, change) | {"CUDA_VISIBLE_DEVICES": "0,1"}
    monkeypatch.setattr(sys.modules["decent.cli.join"], "can_ask", lambda: True)
    monkeypatch.setattr(Participant, "launch", lambda self, *_, **__: run(self.workers))
    done = CliRunner().invoke(main, ["join", CODE, *words.split()], input="y\n", env=variables)
    before = done.output.partition("Run it?")[0]
    assert warning in before
    assert ("warning" in before) == bool(warning)
    run.assert_called_once_with(workers)
