"""Read the samples of a convex task from a LIBSVM file, or from a table with a sample in each row.

Where it is not clear which row is the header, or which column the target, the table is refused.
"""

import io
import re
from collections import Counter
from itertools import pairwise, takewhile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decent.errors import TaskError
from decent.files import limits, text_files
from decent.inputs.tables.grid import TITLES, Grid, read_grid
from decent.inputs.tables.named import TITLE_LINES
from decent.inputs.tables.notes import BadLine, Notes, reporting
from decent.inputs.tables.rows import Row
from decent.inputs.tables.units import words_in
from decent.inputs.tables.values import NUMBER, TOTALS, column_name, is_gap, is_word, number

MAX_BYTES = 256 * limits.MIB
MOST_FEATURES, MOST_VALUES = 2000, 2**27
"""The optimum is found with dense matrices."""
LIBSVM_LINE = re.compile(
    rf"^ *{NUMBER.pattern}\s+(qid:\d+\s+)?\d+:[^\s,;:]+(\s|$)", re.MULTILINE | re.IGNORECASE
)
NAME = re.compile(r"(?!inf(inity)?$)[^\W\d].*", re.IGNORECASE)
"""a cell that may name a column"""
TARGET = "target"
LIKE_TARGET = {TARGET, "targets", "label", "labels", "class", "y", "outcome", "response", "output"}
"""words in the name of a column that may be meant as the target"""
LIKE_INDEX = {"id", "index", "idx", "row", "rownames", "no", "nr"}
"""words that end the name of a column that may number the rows"""
FORMS = "give a LIBSVM file, or a CSV file of numbers with a column called target"
ADD_HEADER = "begin the table with the names of its columns, and call one of them target"

Samples = tuple[NDArray[np.float64], NDArray[np.float64]]


def read_samples(path: Path) -> Samples:
    """Return the features [rows, d] and the targets [rows] in a file. Raises TaskError."""
    with (
        limits.naming(path),
        TaskError.about(path, remedy=FORMS),
        reporting(path, TaskError) as notes,
    ):
        text = text_files.read(path, MAX_BYTES)
        if LIBSVM_LINE.search(text[: limits.MIB]):
            features, targets = _read_libsvm(text)
        else:
            features, targets = _read_table(read_grid(text, notes), notes)
        if not features.size or not np.isfinite(features).all() or not np.isfinite(targets).all():
            raise ValueError("it has no features, or some that are not finite")
    return features, targets


def _read_libsvm(text: str) -> Samples:
    from sklearn.datasets import load_svmlight_file

    try:
        features, targets = load_svmlight_file(io.BytesIO(text.encode()))
    except ValueError as error:  # it names no line, so search for that by halves
        lines = text.encode().split(b"\n")
        first = 1
        while len(lines) > 1:
            half = len(lines) // 2
            try:
                load_svmlight_file(io.BytesIO(b"\n".join(lines[:half])))
            except ValueError:
                del lines[half:]
            else:
                del lines[:half]
                first += half
        what = f"is not in LIBSVM's format ({str(error).rstrip('.')})"
        raise BadLine(first, what, "write a target and its features, as in 1 3:0.5 7:2") from None
    _check_size(*features.shape)
    return features.toarray(), targets


def _check_size(rows: int, features: int) -> None:
    if features > MOST_FEATURES or rows * features > MOST_VALUES:
        raise ValueError(
            f"it has {rows:,} rows of {features:,} features, and the limits are "
            f"{MOST_FEATURES:,} features and {MOST_VALUES:,} values"
        )


def _read_table(grid: Grid, notes: Notes) -> Samples:
    header, rows = _split_header(grid, notes)
    names = _column_names(header, rows, notes)
    _check_size(len(rows), len(names) - 1)
    for row in rows:
        if any(row.cells[len(names) :]):
            what = f"has more cells than the table's {len(names)} columns"
            raise BadLine(row.line, what, "remove them, or put numbers with commas in quotes")
    titles = {k: name or grid.left + k + 1 for k, name in enumerate(names)}
    used = {k: titles[k] for k in titles if not _is_left_out(k, header, names, rows, notes)}
    if len(used) < 2:
        raise ValueError("it needs a column for the target, and at least one for features")
    target = _find_target(header.line, used, notes)
    targets = _read_targets(rows, target, used.pop(target))
    features = np.column_stack([_read_numbers(rows, k, title) for k, title in used.items()])
    _check_no_totals(rows, features, targets)
    return features, targets


# the header


def _split_header(grid: Grid, notes: Notes) -> tuple[Row, list[Row]]:
    """Return the header, which has no cells if there is none, and the samples."""
    rows = grid.filled
    with_words = takewhile(lambda row: any(map(is_word, row.cells)), rows[:TITLE_LINES])
    named = next((k for k, row in enumerate(with_words) if _has_target(row)), 0)
    if any(sum(number(cell) is not None for cell in row.cells) > 1 for row in rows[:named]):
        named = 0  # such a row may be a sample
    start = next((k for k in range(named, len(rows)) if not _is_heading(rows[k])), None)
    if start is None:
        raise ValueError("it has no rows of numbers")
    above = rows[:start]
    rows = rows[start:]
    header = max(above, key=lambda row: (_has_target(row), sum(map(bool, row.cells))), default=None)
    if header is None or (grid.width > 2 and sum(map(bool, header.cells)) == 1):
        if len(grid.comment) == grid.width and not any(map(number, grid.comment)):
            notes.add("a comment above the table, which was read as its header")
            header = Row(rows[0].line - 1, grid.comment)
        elif len(rows) > 1 and _is_header_of_numbers(rows[0], rows[1:]):
            notes.add("a row with numbers that was read as the header", rows[0].line)
            header = rows.pop(0)
        else:
            header = Row(0, [])
    for row in [*grid.titles, *above]:
        if row is not header:
            if header.line and row.line > header.line:
                raise BadLine(row.line, "is below the header, but has no numbers", "remove it")
            notes.add(TITLES, row.line)
    if header.cells:
        for row in rows:
            if row.cells == header.cells and any(map(is_word, row.cells)):
                notes.add("repeated headers, which were skipped", row.line)
        rows = [
            row for row in rows if row.cells != header.cells or not any(map(is_word, row.cells))
        ]
    return header, rows


def _has_target(row: Row) -> bool:
    return TARGET in map(column_name, row.cells)


def _is_heading(row: Row) -> bool:
    """Return whether a row is certainly a header or a title, and not a sample."""
    has_numbers = any(number(cell) is not None for cell in row.cells)
    return _has_target(row) or not (has_numbers or all(map(is_gap, row.cells)))


def _is_header_of_numbers(top: Row, rest: list[Row]) -> bool:
    """Return whether a first row with numbers names the columns, as pandas' 0, 1, 2, … do.

    Raises BadLine if it may be a sample, but also a header such as one of years or wavelengths.
    """
    cells = top.cells[1:] if not top.cells[0] else top.cells
    places = range(len(top.cells) - len(cells), len(top.cells))
    below = [[each for row in rest if (each := number(row.cell(k))) is not None] for k in places]
    has_fractions = any(not each.is_integer() for column in below for each in column)
    words = {
        k: cell
        for k, cell, column in zip(places, cells, below, strict=True)
        if column and NAME.fullmatch(cell) and is_word(cell) and not is_gap(cell)
    }
    counted = [cell for k, cell in zip(places, cells, strict=True) if k not in words]
    is_counted = len(counted) > 1 and counted == [*map(str, range(len(counted)))]
    if words:
        [(k, word), *more] = words.items()
        if more or is_counted or column_name(word) in LIKE_TARGET | LIKE_INDEX:
            return True
        what = f"has {word!r} among numbers, so the row may be a header or a sample"
        raise BadLine(top.line, what, f"write a number, or {ADD_HEADER}", k + 1)
    if is_counted:
        if has_fractions or len(cells) > 4 or not top.cells[0]:
            return True
    else:
        values = [each for each in map(number, cells) if each is not None]
        if len(values) < max(3, len(cells)) or any(a >= b for a, b in pairwise(values)):
            return False
        is_outside = len(rest) > 4 and all(
            column and not min(column) <= value <= max(column)
            for value, column in zip(values, below, strict=True)
        )
        if not (is_outside or (has_fractions and all(map(str.isdecimal, cells)))):
            return False
    raise BadLine(top.line, "may be a header or a sample", ADD_HEADER)


def _column_names(header: Row, rows: list[Row], notes: Notes) -> list[str]:
    """Return a name for each column, or ""."""
    [(width, _)] = Counter(len(row.cells) for row in rows).most_common(1)
    if not header.cells:
        return [""] * width
    names = [*map(column_name, header.cells)]
    if width == len(names) + 1 and all(row.cell(width - 1) for row in rows):
        if all(row.text.startswith('"') for row in rows):
            return ["", *names]  # R writes nothing above the names of its rows
        if _counts_rows(0, rows):
            notes.add("a first column without a name, which counts the rows and was left out")
            return ["", *names]
    return names


# the columns


def _counts_rows(column: int, rows: list[Row]) -> bool:
    start = int(rows[0].cell(column) == "1")
    return all(row.cell(column) == str(k) for k, row in enumerate(rows, start))


def _is_left_out(column: int, header: Row, names: list[str], rows: list[Row], notes: Notes) -> bool:
    """Return whether a column is empty, or an index. Raises BadLine if that is not clear."""
    cells = [row.cell(column) for row in rows]
    name = names[column]
    if not name and not any(cells):
        return True
    may_be_index = column == 0 and len(rows) > 4 and len(names) > 2 and _counts_rows(0, rows)
    if not header.cells:
        if may_be_index:
            remedy = f"{ADD_HEADER}. Call this one id to leave it out"
            raise BadLine(rows[0].line, "may number the rows, or be a feature", remedy, 1)
        return False
    has_fractions = any(not (number(cell) or 0.0).is_integer() for cell in cells)
    if not name:
        if has_fractions or any(names[:column]):
            raise BadLine(header.line, "has no name", "name this column, or remove it", column + 1)
        return True
    is_unique = len({*cells}) == len(cells) and not has_fractions
    is_called_index = not LIKE_INDEX.isdisjoint(words_in(name)[-1:])
    if (is_unique and is_called_index) or (may_be_index and name in ("x", "...1")):  # as R calls it
        notes.add(f"the column {name!r}, which names the rows and was left out")
        return True
    if may_be_index:
        notes.add(f"the column {name!r}, which counts the rows but was used; call an index id")
    return False


def _find_target(line: int, titles: dict[int, str | int], notes: Notes) -> int:
    """Return the column called target, or else the last, unless the first may be meant."""
    named = [k for k, title in titles.items() if title == TARGET]
    if len(named) > 1:
        raise BadLine(line, f"names two columns {TARGET!r}", "rename one of them")
    if named:
        return named[0]
    *others, last = titles
    rivals = [k for k in others if not LIKE_TARGET.isdisjoint(words_in(str(titles[k])))]
    is_clear = titles[last] in LIKE_TARGET
    if others[0] in rivals and not is_clear:  # many data sets begin with their target
        what = f"may be meant as the target, but so may the last column, {titles[last]!r}"
        raise BadLine(line, what, "call the right one target", titles[others[0]])
    used = f"no column called target, so the last one, {titles[last]!r}, was used"
    if rivals:
        notes.add(f"{used}, and not {titles[rivals[0]]!r}", line)
    elif not is_clear:
        notes.add(used)
    return last


def _read_targets(rows: list[Row], column: int, title: str | int) -> NDArray[np.float64]:
    """Return numbers as they are, and two words as 0 and 1, in the order of the alphabet."""
    labels = [row.cell(column) for row in rows]
    if any(number(each) is not None or is_gap(each) for each in labels[:1]):
        return _read_numbers(rows, column, title)
    classes = sorted(each for each, _ in Counter(labels).most_common(2))
    for row, label in zip(rows, labels, strict=True):
        if len(classes) < 2 or label not in classes or not is_word(label) or is_gap(label):
            what = f"has {label!r}, but a target is a number or one of two words"
            raise BadLine(row.line, what, "correct it, or call another column target", title)
    return np.array([classes.index(each) for each in labels], np.float64)


def _read_numbers(rows: list[Row], column: int, title: str | int) -> NDArray[np.float64]:
    values = [number(row.cell(column)) for row in rows]
    if None in values:
        row = rows[values.index(None)]
        cell = row.cell(column)
        what = f"has {cell[:40]!r}, which is not a number" if cell else "has no value"
        raise BadLine(row.line, what, "write a number, or remove this row or column", title)
    return np.array(values, np.float64)


def _check_no_totals(
    rows: list[Row], features: NDArray[np.float64], targets: NDArray[np.float64]
) -> None:
    """Raise BadLine for a row that is called a total, or a last one that sums up the others."""
    totals = [row for row in rows if row.cell(0).lower().rstrip(":") in TOTALS]
    values = np.column_stack([features, targets])
    is_largest = (values[-1] > values[:-1].max(0, initial=0)).any()
    if len(rows) > 3 and is_largest and np.allclose(values[:-1].sum(0), values[-1], 1e-3, 0.01):
        totals.append(rows[-1])
    if totals:
        raise BadLine(totals[0].line, "sums up other rows, and is no sample", "remove it")
