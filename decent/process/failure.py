"""Say in one line why a script has failed.

The exception is observed in the script's process. The end of its log would often show something
else: a hint, a progress bar, or a message that a library prints at exit.
"""

import re
from pathlib import Path

TRACEBACK = "Traceback (most recent call last):"
TERMINAL_CODE = re.compile(r"\x1b\[[0-?]*[@-~]")
LONGEST = 300
"""the most characters that are quoted of one message"""
TAIL = 4096
"""bytes at the end of a log in which its last line is looked for"""


def cause_of_exit(error: BaseException) -> BaseException:
    """Return the exception that made a script exit with an error code, or else `error` itself.

    Hydra, click and many scripts catch an exception, print it, and call `sys.exit(1)`.
    """
    cause: BaseException | None = error
    while cause is not None and _is_only_error_code(cause):
        cause = cause.__cause__ or cause.__context__
    return cause or error


def _is_only_error_code(error: BaseException) -> bool:
    if isinstance(error, SystemExit):
        return isinstance(error.code, int) and error.code != 0
    return type(error).__name__ == "Exit" and hasattr(error, "exit_code")  # of click and typer


def describe_failure(error: BaseException, log: Path | None = None) -> str:
    """Describe the exception that has ended a script. If that is only an exit code, quote `log`."""
    error = cause_of_exit(error)
    if _is_only_error_code(error):
        return describe_last_output(log) if log else "no message"
    if isinstance(error, SystemExit):
        return shorten_message(str(error.code))
    text = _quote_exception(error)
    cause = error.__cause__
    if cause is not None and shorten_message(str(cause)) not in text:
        text += f", caused by {_quote_exception(cause)}"
    return text


def _quote_exception(error: BaseException) -> str:
    message = str(error)
    if hasattr(error, "format_message"):  # click names the option only there
        message = error.format_message()
    if TRACEBACK in message:  # which names the type
        return shorten_message(message)
    return ": ".join(filter(None, [type(error).__name__, shorten_message(message)]))


def shorten_message(message: str) -> str:
    """Return the first line of a message, and the next ones while a line ends with a colon.

    If it has the traceback of another process, such as a DataLoader's, return that exception.
    """
    _, traceback, rest = message.rpartition(TRACEBACK)
    lines = [line for line in rest.splitlines() if line.strip()]
    while traceback and len(lines) > 1 and lines[0].startswith(" "):
        del lines[0]
    kept = []
    for line in lines:
        kept.append(line.strip())
        if not kept[-1].endswith(":"):
            break
    return " ".join(kept)[:LONGEST]


def describe_last_output(log: Path) -> str:
    """Quote the end of the log of a process that has ended without an exception."""
    line = last_line(log, "")
    return f'its last output was "{line}"' if line else "no message"


def last_line(file: Path, otherwise: str = "no output") -> str:
    """Return the last line of a log or trace, shortened to 200 characters.

    Empty lines do not count, nor do those that are redrawn, such as progress bars.
    """
    if file.is_file():
        with file.open("rb") as opened:
            opened.seek(max(0, file.stat().st_size - TAIL))
            lines = TERMINAL_CODE.sub("", opened.read().decode(errors="replace")).split("\n")
        for line in reversed(lines):
            if line.strip() and "\r" not in line.removesuffix("\r"):
                return line.strip()[:200]
    return otherwise
