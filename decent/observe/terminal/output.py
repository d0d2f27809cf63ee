"""Show what workers print, from their logs in the run folder."""

import codecs
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from rich.console import Console
from rich.filesize import decimal
from rich.segment import Segments
from rich.text import Text

from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.worker_log import INTERRUPTION, TERMINAL_VARIABLE
from decent.observe.console import DisplayGuard, wrap_message
from decent.observe.terminal.screen import TALLEST, Screen

MOST = 1 << 18
"""the most bytes of a log that are shown at once"""
LOST = "dead", "left", "failed"


class WorkerOutput:
    """Shows what these workers print from now on.

    Each finished line is shown once; with several `numbered` workers, after the number of its
    worker. The others, such as progress bars, are the `open_lines`.
    """

    def __init__(
        self, console: Console, run: Path, workers: Iterable[int], numbered: bool = True
    ) -> None:
        self._console = console
        self._files = RunFolder(run)
        self._logs = {me: _LogReader(self._files.worker(me).log) for me in workers}
        self._is_numbered = numbered and len(self._logs) > 1
        self._guard = DisplayGuard(console, "the output of the workers")
        self._successors: dict[int, tuple[_LogReader, int]] = {}  # with their steps at the loss

    def replace_lost_worker(self, statuses: Sequence[WorkerStatus]) -> None:
        """If the only worker that is shown is lost, show the output of another from that moment on.

        That one has to go on first, so that an error of all workers is shown only once.
        """
        if len(self._logs) != 1:
            return
        [shown] = self._logs
        by_worker = {each["worker"]: each for each in statuses if "worker" in each}
        lost = {me for me, each in by_worker.items() if each.get("state") in LOST}
        if shown not in lost:
            self._successors = {}
            return
        for me in sorted(by_worker.keys() - lost):
            step = by_worker[me].get("step", 0)
            if me not in self._successors:
                self._successors[me] = _LogReader(self._files.worker(me).log), step
            log, step_at_loss = self._successors[me]
            has_gone_on = step > step_at_loss or by_worker[me].get("state") == "done"
            if has_gone_on and self._files.worker(me).log.exists():
                self(last=True)
                self._console.print(f"decent: the output of worker {me} follows", highlight=False)
                self._logs = {me: log}
                self._successors = {}
                return

    def __call__(self, last: bool = False) -> None:
        """Print new output of the workers. With `last`, also print lines that have no end yet."""
        for me, log in self._logs.items():
            with self._guard:
                lines = log.read_finished_lines(self._console)
                if last:
                    lines += log.screen.open_lines
                    log.screen = Screen()
                if lines:  # as segments, so that rich leaves long lines and tabs as they are
                    text = Text("\n").join(self._numbered(me, line) for line in lines)
                    self._console.print(Segments(text.render(self._console, "\n")), crop=False)

    @property
    def open_lines(self) -> list[Text]:
        """The last rows of what the workers are still drawing, broken as the terminal would."""
        width = self._console.width
        rows: list[Text] = []
        for me, log in self._logs.items():
            for line in log.screen.open_lines:
                shown = self._prefix(me) + line
                rows += shown.divide(range(width, len(shown), width)[-TALLEST - 1 :])
        return rows[-TALLEST - 1 :]

    @contextmanager
    def offering_terminal(self) -> Iterator[None]:
        """Tell workers that start in this block how large the terminal is, if there is one."""
        if self._console.is_terminal and self._logs:
            width = self._console.width - len(self._prefix(max(self._logs)))
            os.environ[TERMINAL_VARIABLE] = f"{width} {self._console.height}"
        try:
            yield
        finally:
            os.environ.pop(TERMINAL_VARIABLE, None)

    def _numbered(self, me: int, line: Text) -> Text:
        return line if line.plain.startswith(f"worker {me}:") else self._prefix(me) + line

    def _prefix(self, me: int) -> Text:
        return Text.assemble((f"{me} ", "dim")) if self._is_numbered else Text()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self(last=True)


class _LogReader:
    """Follows a log from its present end."""

    def __init__(self, path: Path) -> None:
        self.screen = Screen()
        self._path = path
        self._position = path.stat().st_size if path.is_file() else 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def read_finished_lines(self, console: Console) -> list[Text]:
        try:
            with self._path.open("rb") as file:
                start = file.seek(max(self._position, file.seek(0, os.SEEK_END) - MOST))
                data = file.read()
        except OSError:
            return []
        lines = []
        if start > self._position:
            size = decimal(start - self._position)
            lines.append(Text(f"decent: {size} of output are left out here; see {self._path}"))
        self._position = start + len(data)
        for number, part in enumerate(INTERRUPTION.split(self._decoder.decode(data))):
            is_message = number % 2
            self.screen.feed("" if is_message else part)
            lines += self.screen.take_finished_lines()
            if is_message:
                lines.append(Text(wrap_message(console, part)))
        return lines
