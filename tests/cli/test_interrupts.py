"""Ctrl-C while a command imports a library, at the places where Python would mishandle it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from decent.cli import main

@main.command()
def work():
    import library
    print("the command went on")

main(["work"])
"""
PRESS = "import signal, time\ndef ctrl_c(*_): signal.raise_signal(signal.SIGINT)\n"
LIBRARIES = {
    "plain code": "ctrl_c()",
    "Python wraps it": "class Field: __set_name__ = ctrl_c\nclass Keys: secret = Field()",
    "Python discards it": "class Lock: __del__ = ctrl_c\nLock()",
    "it becomes another error": "try: ctrl_c()\nexcept BaseException: raise ImportError from None",
    "it is swallowed": "try: ctrl_c()\nexcept BaseException: pass",
    "compiled code dies of it": "import os\ntry: ctrl_c()\nexcept BaseException: os._exit(134)",
    "other imports follow": "ctrl_c()\ntry: import colorsys\nexcept BaseException: pass",
    "the import fails anyway": "ctrl_c()\nraise ImportError",
    "a second one ends an import that hangs": "ctrl_c()\nctrl_c()\ntime.sleep(3600)",
}


@pytest.mark.parametrize("library", LIBRARIES.values(), ids=LIBRARIES.keys())
def test_ctrl_c_in_an_import_ends_the_command(tmp_path: Path, library: str) -> None:
    (tmp_path / "library.py").write_text(PRESS + library)
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, tmp_path / "program.py"], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "decent: interrupted\n")
