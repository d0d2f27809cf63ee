"""Read JSON Lines: one value on each line."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from decent.inputs.tables.lines import numbered_lines
from decent.inputs.tables.notes import Notes

NOT_JSON = object()
"""stands for the value of a line that cannot be parsed"""


def read_json_lines(
    lines: Iterable[str], notes: Notes, keep: Callable[[], bool] = lambda: True
) -> Iterator[tuple[int, Any]]:
    """Yield the number and the value of each line that is not blank, if `keep()` is true."""
    for number, line in numbered_lines(lines, notes):
        if line.strip() and keep():
            try:
                value = json.loads(line)
            except (ValueError, RecursionError):
                value = NOT_JSON
            yield number, value
