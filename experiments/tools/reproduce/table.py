"""Format the table of an experiment, and put it into the README.

A row is a dictionary. All rows have the same keys, which are the headings. Numbers have three
digits, None is a dash, and {"mean": …, "spread": …} is shown as mean ± spread.
"""

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decent.errors import ConfigError

Row = dict[str, Any]
ABSENT = "–"


def format_cell(value: Any) -> str:
    """Return a value as the table shows it."""
    if value is None:
        return ABSENT
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return _format_number(value)
    if isinstance(value, dict):
        return _format_estimate(value["mean"], value["spread"])
    return str(value)


def _format_number(value: float) -> str:
    if math.isnan(value):
        return ABSENT
    if math.isinf(value):
        return "∞"
    if 100 <= abs(value) < 1e9:
        return f"{value:,.0f}"
    return f"{value:.3g}"


def _format_estimate(mean: float, spread: float) -> str:
    """Format "mean ± spread", rounded to the first significant digit of the spread."""
    if spread == 0:
        return _format_number(mean)
    digits = max(0, -math.floor(math.log10(spread)))
    return f"{mean:,.{digits}f} ± {spread:,.{digits}f}"


def is_numeric(rows: Sequence[Row], column: str) -> bool:
    """Return whether a column has only numbers and empty cells."""
    return all(isinstance(row.get(column), (int, float, dict, type(None))) for row in rows)


def markdown(rows: Sequence[Row]) -> str:
    """Return the rows as a Markdown table. Numbers are aligned to the right."""
    if not rows:
        return ""
    columns = list(rows[0])
    lines = [columns, ["--:" if is_numeric(rows, column) else "---" for column in columns]]
    lines += [[format_cell(row.get(column)) for column in columns] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def replace_table(
    page: str, rows: Sequence[Row], path: Path, caption: str = "", marker: str = "measured"
) -> str:
    """Put these rows and their `caption` into the text of a README. `path` is for the error."""
    begin, end = f"<!-- {marker} -->", f"<!-- /{marker} -->"
    pattern = re.compile(f"{re.escape(begin)}.*?{re.escape(end)}", re.S)
    if len(pattern.findall(page)) != 1:
        message = f"{path} has no place for the table"
        raise ConfigError(message, remedy=f"add the lines {begin} and {end} once")
    table = "\n\n".join(filter(None, [begin, markdown(rows), caption, end]))
    return pattern.sub(lambda _: table, page)
