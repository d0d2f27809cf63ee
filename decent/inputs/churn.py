"""Read a trace of machines that join a run and are lost.

Each line has the milliseconds since the start, `add` or `remove`, and a machine's name. That is the
format of the traces of spot machines in Bamboo (Thorpe et al., NSDI 2023). A header may give
another unit, another order, and further columns.
"""

from __future__ import annotations

import heapq
import math
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError, InputWarning
from decent.files import limits, text_files
from decent.inputs.tables.delimited import DECLARATION, UNNAMED
from decent.inputs.tables.lines import numbered_lines
from decent.inputs.tables.notes import BadLine, Notes
from decent.inputs.tables.records import QUOTED, Record, Splitter
from decent.inputs.tables.units import UNITS_MS, unit_in, words_in
from decent.inputs.tables.values import THOUSANDS, column_name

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


class Row(NamedTuple):
    at_ms: float
    joins: bool
    name: str
    line: int


def read_churn(path: Path) -> Churn:
    """Return the trace in a file. Raises ConfigError if it is invalid, or no run survives it."""
    with limits.naming(path), ConfigError.about(path, "a trace"):
        text = text_files.read(path, MAX_BYTES)
    notes = Notes()
    try:
        churn = _number_machines(sorted(_rows(text, notes), key=lambda row: row.at_ms))
    except BadLine as error:
        raise ConfigError(f"{path}, {error}", remedy=error.remedy) from None
    if churn is None:
        raise ConfigError(f"{path} has no machine that is added or removed", remedy=FORMAT)
    if notes.counts:
        warnings.warn(f"{path} has {notes.describe()}", InputWarning, stacklevel=1)
    return churn


def _number_machines(rows: list[Row]) -> Churn | None:
    """Give each machine the lowest number that is free when it joins."""
    numbers: dict[str, int] = {}
    freed: list[int] = []
    changes = []
    for at_ms, joins, name, line in rows:
        if joins == (name in numbers):
            problem = "adds {!r} again" if joins else "removes {!r}, which is not there"
            raise BadLine(line, problem.format(name), "check the lines before it")
        if joins:
            worker = numbers[name] = heapq.heappop(freed) if freed else len(numbers)
        else:
            worker = numbers.pop(name)
            heapq.heappush(freed, worker)
        changes.append(Change((at_ms - rows[0].at_ms) / 1000, joins, worker))
        if not 0 < len(numbers) <= MOST_MACHINES:
            problem = f"has more than {MOST_MACHINES:,} machines at once"
            if not numbers:
                problem = "removes the last machine, and the model would be lost with it"
            raise BadLine(line, problem, "end the trace before this line")
    if not changes:
        return None
    later = (k for k, each in enumerate(changes) if each.at_s or not each.joins)
    first = next(later, len(changes))
    names = tuple(row.name for row in rows)
    return Churn(first, len(numbers) + len(freed), tuple(changes[first:]), names)


def _rows(text: str, notes: Notes) -> Iterator[Row]:
    records = [*_records(text, notes)]
    start = next((k for k, each in enumerate(records) if _find_event(each.cells) >= 0), None)
    if start is None:
        return
    for title in records[: max(0, start - 1)]:
        notes.add("lines above the header, which were ignored", title.line)
    sample = records[start].cells
    header = records[start - 1].cells if start else []
    if header and header[0] and _as_number(header[0]) >= 0 and header != ["0", "1", "2"]:
        start -= 1  # a row with an unknown event, and not pandas' default header
        header = []
    width = max(3, len(header), len(sample))
    if len(sample) == len(header) + 1 and sample[-1]:  # R has no cell above its index
        header = ["", *header]
    titles = _padded(header, width)
    sample = _padded(sample, width)
    time, event, name = _find_columns(titles, sample, notes)
    unit = unit_in(titles[time])
    if unit is None and titles[time].isalpha() and _as_number(sample[time]) >= 0:
        notes.add("times without a unit, read as milliseconds. For seconds, call them time_s")
    for line, cells, written in records[start:]:
        if cells == header:
            continue
        cells = _padded(cells, width)
        if THOUSANDS.fullmatch(cells[time]) and (unit is None or "," in cells[time]):
            notes.add("times such as 30.000, read as 30 and not as 30000", line)
        at_ms = _as_ms(cells[time], unit)
        is_event = cells[event].lower() in EVENTS and cells[name] and not any(cells[width:])
        if not (is_event and 0 <= at_ms < math.inf):
            raise BadLine(line, f"is no event: {written[:60]!r}", FORMAT)
        yield Row(at_ms, cells[event].lower() == "add", cells[name], line)


def _records(text: str, notes: Notes) -> Iterator[Record]:
    """Yield the lines that are no comments. Each may have its own delimiter, or spaces."""
    for number, line in numbered_lines(text.split("\n"), notes):
        bare = QUOTED.sub("x", line)
        delimiter = next((each for each in ";\t,|" if each in bare), "")
        cells = line.split()
        if delimiter:
            cells = Splitter(delimiter, notes, is_spaced=True).split(number, line, iter(())).cells
        cells = [cell.strip(" \"'") for cell in cells]
        if any(cells) and not (cells[0].startswith("#") or DECLARATION.match(line)):
            yield Record(number, cells, line)


def _padded(cells: list[str], width: int) -> list[str]:
    return cells + [""] * (width - len(cells))


def _find_event(cells: list[str]) -> int:
    return next((k for k, cell in enumerate(cells) if cell.lower() in EVENTS), -1)


def _find_columns(titles: list[str], sample: list[str], notes: Notes) -> tuple[int, int, int]:
    """Return the columns of time, event and name: by their titles, or else next to the event."""
    event = _find_event(sample)
    others = [*range(event - 1, -1, -1), *range(event + 1, len(sample))]

    def has_title(k: int, known: set[str]) -> bool:
        return not known.isdisjoint(words_in(titles[k]))

    def is_time(k: int) -> tuple[bool, bool]:
        return has_title(k, TIMES | {*UNITS_MS}), _as_ms(sample[k], None) >= 0

    time = max(others, key=is_time)
    others.remove(time)
    name = max(others, key=lambda k: (has_title(k, NAMES), bool(sample[k]), k > event))
    for k in others:
        is_index = k == 0 and UNNAMED.fullmatch(column_name(titles[k]))
        if k != name and sample[k] and not is_index:
            notes.add(f"the column {titles[k] or k + 1!r}, which was ignored")
    return time, event, name


def _as_number(cell: str) -> float:
    try:
        return float(cell.replace(",", "."))
    except ValueError:
        return math.nan


def _as_ms(cell: str, unit: str | None) -> float:
    """Return a number or a date in milliseconds; NaN for anything else."""
    if not math.isnan(number := _as_number(cell)):
        return number * UNITS_MS[unit or "ms"]
    try:
        moment = datetime.fromisoformat(cell)
    except ValueError:
        return math.nan
    return 1000 * moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
