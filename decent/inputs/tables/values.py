"""Interpret the cells of a table: names of columns, numbers, gaps, yes and no, and lists."""

import ast
import json
import math
import re
from functools import lru_cache
from typing import Any

NUMBER = re.compile(r"[+-]?(?:\d++(?:[.,]\d*+)?|[.,]\d++)(?:e[+-]?\d++)?", re.IGNORECASE)
GAPS = frozenset(("nan", "NaN", "<NA>", "#N/A"))
"""what pandas and spreadsheets write for a missing value"""
MAYBE_GAPS = frozenset(("NA", "N/A", "n/a", "NULL", "null", "None", "\\N"))
"""what other programs write for one, but people also write as text"""
ALL_GAPS = GAPS | MAYBE_GAPS
TOTALS = ("total", "totals", "grand total", "sum", "mean", "average")
"""names of a row that sums up the others"""
NO = ("false", "f", "no", "n", "off", "falsch", "faux", "falso", "onwaar", "ложь")
YES = ("true", "t", "yes", "y", "on", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar")
FLAGS = dict.fromkeys(NO, False) | dict.fromkeys((*YES, "истина"), True)
"""spreadsheets write these words in the user's language"""
ERROR = re.compile(r"#(?:N/A|[A-Z/0]+[!?])")
"""a spreadsheet's error, such as #DIV/0!"""
NUMPY = re.compile(
    r"""(?P<text>'(?:[^'\\]++|\\.)*+'|"(?:[^"\\]++|\\.)*+")
      | (?P<space>(?<=[\w.'")\]}])\s++(?=[\w'"\[{-]))
      | (?P<nan>\bnan\b)
      | \bnp\.(?P<flag>True|False)_
      | \b(?:array|np\.\w+)(?=\() | ,\s*+dtype=[^)]*+""",
    re.VERBOSE,
)
"""a string, or a part of a value that numpy prints otherwise than Python"""


@lru_cache(maxsize=1024)
def column_name(written: Any) -> str:
    """Return the name of a column in lower case, with underscores between its words.

    It is "" for a column without a name, also after pandas has read and saved it.
    """
    name = re.sub(r"[\s-]+", "_", str(written).strip().strip('"').strip().lower())
    return "" if re.fullmatch(r"unnamed:_[\d.]+", name) else name


@lru_cache(maxsize=1024)
def number(cell: str) -> float | None:
    """Return the number in a cell, with a decimal point or comma, or None if it holds none."""
    if NUMBER.fullmatch(cell):
        return float(cell.replace(",", "."))
    return {"true": 1.0, "false": 0.0}.get(cell.lower())


def is_word(cell: str) -> bool:
    """Return whether a cell is neither blank nor a number."""
    return bool(cell) and number(cell) is None


def is_gap(cell: str) -> bool:
    """Return whether a cell in a table of numbers stands for a missing value."""
    return cell in ALL_GAPS or cell in ("", "?", "-")


def is_missing(value: Any) -> bool:
    """Return whether a value is None or NaN, which pandas puts in the gaps of a table."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def is_blank(value: Any) -> bool:
    """Return whether a value is missing, or is a text without anything but spaces."""
    return not value or value.isspace() if isinstance(value, str) else is_missing(value)


def as_flag(value: Any) -> bool | None:
    """Return the meaning of a value such as 0, "1.0", "FALSE" or "yes"; None if it is another."""
    if isinstance(value, str):
        word = value.strip().strip("'\"").lower()
        value = FLAGS.get(word, number(word))
    return bool(value) if value in (0, 1) else None


def as_structure(value: Any) -> Any:
    """Parse a text that holds JSON, or a list or dictionary as pandas writes it into a cell.

    Anything else is returned as it is. No code is run.
    """
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value)
    except ValueError, RecursionError:
        if not value.lstrip().startswith(("[", "{")):
            return value
    try:
        parsed = ast.literal_eval(NUMPY.sub(_as_python, value.strip()))
        # Through JSON, tuples become lists, and what is no data, such as "...", is refused.
        return json.loads(json.dumps(parsed)) if isinstance(parsed, list | dict) else value
    except ValueError, TypeError, SyntaxError, RecursionError, MemoryError:
        return value


def _as_python(found: re.Match[str]) -> str:
    """Rewrite a match of `NUMPY`. Without commas, Python would read ['a' 'b'] as ['ab']."""
    if found["space"]:
        return ","
    return "None" if found["nan"] else found["text"] or found["flag"] or ""
