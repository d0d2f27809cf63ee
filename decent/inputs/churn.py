"""Read a trace of machines that join a run and are lost.

Each line has the milliseconds since the start, `add` or `remove`, and a machine's name. That is the
format of the traces of spot machines in Bamboo (Thorpe et al., NSDI 2023).
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError
from decent.files import text_files

FORMAT = "write milliseconds, add or remove, and a name on each line, such as 60000,add,node7"


class Change(NamedTuple):
    """A machine `joins` as this `worker`, or is lost, so many seconds after the first one came."""

    at_s: float
    joins: bool
    worker: int


class Churn(NamedTuple):
    """A run that begins with the `first` of its `workers`, and goes through these `changes`."""

    first: int
    workers: int
    changes: tuple[Change, ...]

    @property
    def absent_at_start(self) -> range:
        return range(self.first, self.workers)


class Row(NamedTuple):
    """A line of a trace; `where` names it in errors."""

    at_ms: float
    joins: bool
    name: str
    where: str


def read_churn(path: Path) -> Churn:
    """Return the trace in a file. Raises ConfigError if it is invalid, or no run survives it."""
    with ConfigError.about(path, "a trace"):
        text = text_files.read(path)
    rows = sorted(_rows(text.splitlines(), path), key=lambda row: row.at_ms)
    if not rows:
        raise ConfigError(f"{path} has no machine", remedy=FORMAT)
    numbers: dict[str, int] = {}
    changes = []
    for at_ms, joins, name, where in rows:
        if joins == (name in numbers):
            problem = "is added, but is there already" if joins else "is removed, but is not there"
            raise ConfigError(f"{where}: {name!r} {problem}", remedy="check the lines before it")
        if joins:
            taken = {*numbers.values()}
            numbers[name] = next(number for number in count() if number not in taken)
        worker = numbers[name] if joins else numbers.pop(name)
        changes.append(Change((at_ms - rows[0].at_ms) / 1000, joins, worker))
        if not numbers:
            message = f"{where}: the last machine is removed, and the model would be lost with it"
            raise ConfigError(message, remedy="end the trace before this line")
    later = (k for k, each in enumerate(changes) if each.at_s or not each.joins)
    first = next(later, len(changes))
    return Churn(first, 1 + max(each.worker for each in changes), tuple(changes[first:]))


def _rows(lines: Iterable[str], path: Path) -> Iterator[Row]:
    may_be_header = True
    for number, line in enumerate(lines, 1):
        separator = "[,;\t]" if re.search("[,;\t]", line) else " +"
        cells = [cell.strip(" \"'") for cell in re.split(separator, line.strip())]
        if not any(cells) or cells[0].startswith("#"):
            continue
        where = f"{path}, line {number}"
        at_ms = _number(cells[0])
        has_event = len(cells) == 3 and cells[1].lower() in ("add", "remove")
        if has_event and cells[2] and 0 <= at_ms < math.inf:
            yield Row(at_ms, cells[1].lower() == "add", cells[2], where)
        elif has_event or not (may_be_header and math.isnan(at_ms)):
            raise ConfigError(f"{where}: cannot read {line[:60]!r}", remedy=FORMAT)
        may_be_header = False


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan
