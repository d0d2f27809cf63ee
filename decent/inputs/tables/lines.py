"""The lines of a table, without the characters that damaged or joined files have."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from decent.inputs.tables.notes import Notes

BYTE_ORDER_MARK = "\ufeff"


def numbered_lines(lines: Iterable[str], notes: Notes) -> Iterator[tuple[int, str]]:
    """Yield each line with its number, without NUL characters and a leading byte-order mark."""
    for number, line in enumerate(lines, 1):
        if "\0" in line:
            notes.add("lines with NUL characters, which were removed", number)
            line = line.replace("\0", "")
        yield number, line.removeprefix(BYTE_ORDER_MARK)
