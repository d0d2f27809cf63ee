"""A real terminal of 80 columns, to type commands into and to read."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

COLUMNS, LINES = 80, 24
PATIENCE_S = 150.0


class Terminal:
    def __init__(self, socket: str) -> None:
        self._socket = socket

    def tmux(self, *words: str) -> str:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = {k: v for k, v in os.environ.items() if k not in ("COLUMNS", "LINES")}
        variables |= {"PATH": path, "LC_ALL": "C.UTF-8"}
        command = ["tmux", "-u", "-f", os.devnull, "-S", self._socket, *words]
        return subprocess.check_output(command, encoding="utf-8", env=variables)

    def type(self, line: str) -> None:
        self.tmux("send-keys", "-l", f"{line}\n")

    @property
    def screen(self) -> str:
        """The visible lines, with ANSI colour codes."""
        return self.tmux("capture-pane", "-p", "-e")

    @property
    def text(self) -> str:
        """All lines, also those that have scrolled away. Long ones are joined again."""
        lines = self.tmux("capture-pane", "-p", "-J", "-S", "-").splitlines()
        return "\n".join(line.rstrip() for line in lines).rstrip()

    def wait_for(self, pattern: str) -> re.Match[str]:
        start_s = time.monotonic()
        while not (found := re.search(pattern, self.text)):
            waited_s = time.monotonic() - start_s
            assert waited_s < PATIENCE_S, f"no {pattern!r} in:\n{self.text}"
            time.sleep(min(0.5, waited_s))
        return found


@contextmanager
def open_terminal(folder: Path, before: Sequence[str] = ()) -> Iterator[Terminal]:
    """Yield a terminal with a shell in `folder`, which is started by the command `before`."""
    with TemporaryDirectory() as sockets:
        terminal = Terminal(f"{sockets}/tmux")
        size = "-x", str(COLUMNS), "-y", str(LINES)
        shell = "env", "PS1=$ ", "HISTFILE=", "bash", "--norc"
        terminal.tmux("new-session", "-d", *size, "-c", str(folder), *before, *shell)
        try:
            terminal.wait_for(r"\$")
            yield terminal
        finally:
            terminal.tmux("kill-server")
