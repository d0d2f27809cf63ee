"""Read a trace of machines that join a run and are lost.

Each line has the milliseconds since the start, `add` or `remove`, and a machine's name. That is the
format of the traces of spot machines in Bamboo (Thorpe et al., NSDI 2023). A header may give
another unit, another order, and further columns.
"""

import heapq
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError
from decent.files import limits, text_files
from decent.inputs.tables.grid import TITLES, Grid, read_grid
from decent.inputs.tables.notes import BadLine, Notes, reporting
from decent.inputs.tables.rows import Row
from decent.inputs.tables.units import UNITS_MS, unit_in, words_in
from decent.inputs.tables.values import column_name, number

MAX_BYTES = 16 * limits.MIB
MOST_MACHINES = 65_535
FORMAT = "write milliseconds, add or remove, and a name on each line, such as 60000,add,node7"
EVENTS = "add", "remove"
TIMES = {"time", "timestamp", "t", "at", "when", "date", "elapsed"}
NAMES = {"name", "machine", "node", "host", "hostname", "worker", "instance"}


class Change(NamedTuple):
    """A machine `joins` as this `worker`, or is lost, so many seconds after the first one came."""

    at_s: float
    joins: bool
    worker: int


@dataclass(frozen=True)
class Churn:
    """A run that begins with the `first` of its `workers`, and goes through these `changes`."""

    first: int
    workers: int
    changes: tuple[Change, ...]
    names: tuple[str, ...] = field(default=(), compare=False)
    """of the first machines, and then that of each change"""

    @property
    def absent_at_start(self) -> range:
        return range(self.first, self.workers)


class _Event(NamedTuple):
    at_ms: float
    joins: bool
    name: str
    line: int


def read_churn(path: Path) -> Churn:
    """Return the trace in a file. Raises ConfigError if it is invalid, or no run survives it."""
    with limits.naming(path), ConfigError.about(path, "a trace"):
        text = text_files.read(path, MAX_BYTES)
    with reporting(path, ConfigError) as notes:
        events = _read_events(read_grid(text, notes), notes)
        churn = _number_machines(sorted(events, key=lambda each: each.at_ms))
        if churn is None:
            raise ConfigError(f"{path} has no machine that is added or removed", remedy=FORMAT)
    return churn


def _number_machines(events: list[_Event]) -> Churn | None:
    """Give each machine the lowest number that is free when it joins."""
    numbers: dict[str, int] = {}
    freed: list[int] = []
    changes = []
    for at_ms, joins, name, line in events:
        if joins == (name in numbers):
            problem = "adds {!r} again" if joins else "removes {!r}, which is not there"
            raise BadLine(line, problem.format(name), "check the lines before it")
        if joins:
            worker = numbers[name] = heapq.heappop(freed) if freed else len(numbers)
        else:
            worker = numbers.pop(name)
            heapq.heappush(freed, worker)
        changes.append(Change((at_ms - events[0].at_ms) / 1000, joins, worker))
        if not 0 < len(numbers) <= MOST_MACHINES:
            problem = f"has more than {MOST_MACHINES:,} machines at once"
            if not numbers:
                problem = "removes the last machine, and the model would be lost with it"
            raise BadLine(line, problem, "end the trace before this line")
    if not changes:
        return None
    later = (k for k, each in enumerate(changes) if each.at_s or not each.joins)
    first = next(later, len(changes))
    names = tuple(each.name for each in events)
    return Churn(first, len(numbers) + len(freed), tuple(changes[first:]), names)


def _read_events(grid: Grid, notes: Notes) -> Iterator[_Event]:
    rows = grid.filled
    start = next((k for k, row in enumerate(rows) if _find_event(row) is not None), None)
    if start is None:
        return
    first = rows[start]
    while start and _is_other_event(rows[start - 1]):
        start -= 1
    header = rows[start - 1].cells if start else []
    for title in [*grid.titles, *rows[: max(0, start - 1)]]:
        notes.add(TITLES, title.line)
    titles = header
    if len(first.cells) == len(header) + 1 and first.cells[-1]:  # R has no cell above its index
        titles = ["", *header]
    width = max(3, len(titles), len(first.cells))
    titles = titles + [""] * (width - len(titles))
    time, event, name = _find_columns(titles, first, notes)
    unit = unit_in(titles[time])
    if unit is None and titles[time].isalpha() and number(first.cell(time)) is not None:
        notes.add("times without a unit, read as milliseconds. For seconds, call them time_s")
    for row in rows[start:]:
        if row.cells == header:
            continue
        at_ms = _as_ms(row.cell(time), unit)
        checks = [
            (time, 0 <= at_ms < math.inf, "a time"),
            (event, row.cell(event).lower() in EVENTS, "add or remove"),
            (name, bool(row.cell(name)), "a name"),
            (width, not any(row.cells[width:]), "the end of the row"),
        ]
        for column, is_valid, expected in checks:
            if not is_valid:
                what = f"has {row.cell(column)[:60]!r} in place of {expected}"
                raise BadLine(row.line, what, FORMAT, grid.left + column + 1)
        yield _Event(at_ms, row.cell(event).lower() == "add", row.cell(name), row.line)


def _find_event(row: Row) -> int | None:
    return next((k for k, cell in enumerate(row.cells) if cell.lower() in EVENTS), None)


def _is_other_event(row: Row) -> bool:
    """Return whether a row has a time, and so is no header, except for pandas' default one."""
    has_time = any(_as_ms(cell, None) >= 0 for cell in row.cells)
    filled = [cell for cell in row.cells if cell]
    return has_time and len(filled) > 2 and filled != ["0", "1", "2"]


def _find_columns(titles: list[str], first: Row, notes: Notes) -> tuple[int, int, int]:
    """Return the columns of time, event and name: by their titles, or else next to the event."""
    event = _find_event(first) or 0
    others = [*range(event - 1, -1, -1), *range(event + 1, len(titles))]

    def has_title(k: int, known: set[str]) -> bool:
        return not known.isdisjoint(words_in(titles[k]))

    def is_time(k: int) -> tuple[bool, bool]:
        return has_title(k, TIMES | {*UNITS_MS}), _as_ms(first.cell(k), None) >= 0

    time = max(others, key=is_time)
    others.remove(time)
    name = max(others, key=lambda k: (has_title(k, NAMES), bool(first.cell(k)), k > event))
    for k in others:
        is_index = k == 0 and not column_name(titles[k])
        if k != name and first.cell(k) and not is_index:
            notes.add(f"the column {titles[k] or k + 1!r}, which was ignored")
    return time, event, name


def _as_ms(cell: str, unit: str | None) -> float:
    """Return a number or a date in milliseconds; NaN for anything else."""
    if (value := number(cell)) is not None:
        return value * UNITS_MS[unit or "ms"]
    try:
        moment = datetime.fromisoformat(cell)
    except ValueError:
        return math.nan
    return 1000 * moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
