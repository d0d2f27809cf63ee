"""The terminal: consoles that print text as it is, and a guard against errors of a display."""

from __future__ import annotations

from contextlib import suppress
from types import TracebackType

from rich.console import Console

from decent.errors import describe_exception


def make_console(
    stderr: bool = False, soft_wrap: bool = False, width: int | None = None
) -> Console:
    """Return a console that prints every string literally.

    Names such as `rate[/s]` or `host:x:1` come from users, so brackets and colons must not be read
    as markup or emoji. For styles, use `rich.text.Text`.
    """
    return Console(
        stderr=stderr, soft_wrap=soft_wrap, width=width, markup=False, emoji=False, highlight=False
    )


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
