"""Read the samples of a convex task from a LIBSVM or CSV file."""

from __future__ import annotations

import io
import re
import warnings
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from decent.errors import InputWarning, TaskError
from decent.files import limits, text_files
from decent.inputs.tables.values import column_name
from decent.topology.tables import cells

MAX_BYTES = 256 * limits.MIB
MOST_FEATURES, MOST_VALUES = 2000, 2**27
"""The optimum is found with dense matrices."""
TARGETS = "target", "label", "class", "y"
FORMS = "give a LIBSVM file, or a CSV file of numbers with a column called target"

Samples = tuple[NDArray[np.float64], NDArray[np.float64]]


def read_samples(path: Path) -> Samples:
    """Return the features [rows, d] and the targets [rows] in a file."""
    with limits.naming(path), TaskError.about(path, remedy=FORMS):
        text = text_files.read(path, MAX_BYTES)
        is_libsvm = re.search(r"^[^#,;\n]+\s\d+:\S", text[: limits.MIB], re.MULTILINE)
        features, targets = _read_libsvm(text) if is_libsvm else _read_table(text, path)
        if not features.size or not np.isfinite(features).all() or not np.isfinite(targets).all():
            raise ValueError("it has no features, or some that are not finite")
    return features, targets


def _read_libsvm(text: str) -> Samples:
    from sklearn.datasets import load_svmlight_file

    features, targets = load_svmlight_file(io.BytesIO(text.encode()))
    _check_size(*features.shape)
    return features.toarray(), targets


def _read_table(text: str, path: Path) -> Samples:
    rows = cells.from_text(text).filled if re.search(r"\d", text) else []
    header = rows.pop(0).cells if rows and any(map(cells.is_word, rows[0].cells[:-1])) else []
    if not rows:
        raise ValueError("it has no rows of numbers")
    names = [*map(column_name, header)]
    width = len(rows[0].cells)
    target = next((names.index(each) for each in TARGETS if each in names), width - 1)
    if not {*names} & {*TARGETS}:
        message = f"{path}: the last column is read as the target. To choose one, call it target"
        warnings.warn(message, InputWarning, stacklevel=1)
    has_index = names[:1] in ([""], ["unnamed:_0"])
    _check_size(len(rows), width)
    classes = sorted({row.cell(target) for row in rows})
    if len(classes) == 2 and all(map(cells.is_word, classes)):
        for row in rows:
            row.cells[target] = str(classes.index(row.cells[target]))
    values = np.empty((len(rows), width))
    for row, out in zip(rows, values, strict=True):
        numbers = [*map(cells.number, row.cells)]
        if len(numbers) != width or None in numbers:
            raise ValueError(f"line {row.line} does not have {width} numbers")
        out[:] = numbers
    return np.delete(values, [target, 0] if has_index else target, 1), values[:, target]


def _check_size(rows: int, features: int) -> None:
    if features > MOST_FEATURES or rows * features > MOST_VALUES:
        raise ValueError(
            f"it has {rows:,} rows of {features:,} features, and the limits are "
            f"{MOST_FEATURES:,} features and {MOST_VALUES:,} values"
        )
