"""Text streams that never raise: if the disk is full, the terminal closed or the reader of a pipe
has ended, the text is lost and the program continues.
"""

import io
import os
from collections.abc import Callable
from typing import Any, TextIO

from decent.system import WINDOWS


class _ErrorIgnoringFile(io.FileIO):
    """A file whose write errors are ignored."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return memoryview(data).nbytes


def open_text(fd: int, encoding: str = "utf-8", errors: str = "backslashreplace") -> TextIO:
    """Return a line-buffered stream that writes to the file descriptor `fd`."""
    raw = io.BufferedWriter(_ErrorIgnoringFile(fd, "w", closefd=False))
    return io.TextIOWrapper(raw, encoding, errors, line_buffering=True)


def transform_written_text(stream: Any, change: Callable[[str], str]) -> None:
    """Patch `stream.write`, so that it applies `change` to all text."""
    write = stream.write

    def write_changed(text: str) -> int:
        write(change(text))
        return len(text)

    stream.write = write_changed


def without_write_errors(stream: Any) -> Any:
    """Return a stream to the same file that never raises; `stream` itself if it is not a file."""
    try:
        if WINDOWS and stream.isatty():  # only Python's own stream writes Unicode to a console
            return stream
        return open_text(stream.fileno(), stream.encoding, stream.errors)
    except AttributeError, OSError, ValueError:
        return stream


def replace_unknown_characters(stream: Any) -> None:
    """Let a stream whose encoding lacks a character, such as a legacy code page, write "?"."""
    if not isinstance(stream, io.TextIOWrapper):
        return
    is_unicode = stream.encoding.lower().startswith("utf")  # then it passes on any file's name
    if stream.errors == "strict" or (stream.errors == "surrogateescape" and not is_unicode):
        stream.reconfigure(errors="replace")


def open_missing_streams() -> None:
    """Open the standard streams that this process was started without, on the null device.

    Otherwise the next file it opens would become one of them, and its children would write to it.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(fd, True)
    os.close(fd)
