"""The terminal: consoles that print text as it is, and a guard against errors of a display."""

import textwrap
from contextlib import suppress
from types import TracebackType
from typing import IO

from rich.console import Console
from rich.file_proxy import FileProxy
from rich.text import Text

from decent.errors import describe_exception
from decent.inputs.keyboard import is_in_notebook


def make_console(
    stderr: bool = False, soft_wrap: bool = False, width: int | None = None
) -> Console:
    """Return a console that prints every string literally.

    Names such as `rate[/s]` or `host:x:1` come from users, so brackets and colons must not be read
    as markup or emoji. For styles, use `rich.text.Text`. In a notebook it prints plain lines.
    """
    return Console(
        stderr=stderr,
        soft_wrap=soft_wrap,
        width=width,
        markup=False,
        emoji=False,
        highlight=False,
        force_terminal=False if is_in_notebook() else None,
        force_jupyter=False,
    )


def wrap_message(console: Console, line: str) -> str:
    """Break a message between its words to fit a terminal. An indented one, to be copied, stays."""
    if not console.is_terminal or line.startswith(" "):
        return line
    return textwrap.fill(
        line, console.width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )


class MessageStream(FileProxy):
    """Stands in for `file` while a live view is open, and prints each line above that."""

    def __init__(self, console: Console, file: IO[str]) -> None:
        super().__init__(console, file)
        self._console = console
        self._unfinished = ""

    def write(self, text: str) -> int:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        for line in lines:
            self._console.print(Text.from_ansi(wrap_message(self._console, line)), soft_wrap=True)
        return len(text)

    def flush(self) -> None:
        if self._unfinished:
            self.write("\n")


class DisplayGuard:
    """A reusable context manager that keeps the errors of a display from ending a run.

    The first error is reported on the console, as one of `what`; later ones are ignored.
    """

    def __init__(self, console: Console, what: str) -> None:
        self._console = console
        self._what = what
        self._reported = False

    def __enter__(self) -> None:
        return None

    def __exit__(
        self, kind: type | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        if not self._reported:
            self._reported = True
            warning = (
                f"decent: warning: {self._what} cannot be shown ({describe_exception(error)}); "
                "the run is not affected"
            )
            with suppress(Exception):  # the console itself may be what fails
                self._console.print(warning, soft_wrap=True)
        return True
