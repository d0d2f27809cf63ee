"""Ctrl-C while a command imports a library, at the places where Python would mishandle it."""

import subprocess
import sys
from pathlib import Path

import pytest

PRESS = "import os, signal, time\ndef ctrl_c(*_): signal.raise_signal(signal.SIGINT)\n"
WRAPPED = "class Field: __set_name__ = ctrl_c\nclass Keys: secret = Field()"
ABORTS = "try: ctrl_c()\nexcept BaseException: os._exit(134)"
LIBRARIES = {
    "Python discards it": "class Lock: __del__ = ctrl_c\nLock()",
    "the import fails anyway": "ctrl_c()\nraise ImportError",
    "a second one ends an import that hangs": "ctrl_c()\nctrl_c()\ntime.sleep(3600)",
}
COMMANDS = ["simulate", "plan", "merge . . -o c", "experts run digits", "experts sample ."]


def assert_interrupted(folder: Path, library: str, code: str, command: str) -> None:
    """Run a command in `folder`, where `code` stands in for a library."""
    (folder / f"{library}.py").write_text(PRESS + code)
    line = [sys.executable, "-m", "decent", *command.split()]
    done = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "decent: interrupted\n")


@pytest.mark.parametrize("code", LIBRARIES.values(), ids=LIBRARIES)
def test_ctrl_c_in_the_import_of_torch_ends_the_command(tmp_path: Path, code: str) -> None:
    assert_interrupted(tmp_path, "torch", code, "tasks")


@pytest.mark.parametrize("command", COMMANDS)
def test_ctrl_c_does_not_reach_torch(tmp_path: Path, command: str) -> None:
    assert_interrupted(tmp_path, "torch", ABORTS, command)


def test_ctrl_c_waits_for_the_imports_of_the_launcher(tmp_path: Path) -> None:
    assert_interrupted(tmp_path, "zmq", ABORTS, "launch --dry-run")


def test_ctrl_c_while_any_library_creates_a_class(tmp_path: Path) -> None:
    assert_interrupted(tmp_path, "numpy", WRAPPED, "topology show ring")
