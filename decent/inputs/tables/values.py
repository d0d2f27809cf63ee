"""Interpret the cells of a table: names of columns, gaps, yes and no, lists and dictionaries."""

from __future__ import annotations

import json
import math
import re
from functools import lru_cache
from typing import Any

NO = {"false", "f", "no", "n", "off", "falsch", "faux", "falso", "onwaar", "ложь"}
YES = {"true", "t", "yes", "y", "on", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar"}
YES |= {"истина"}
"""spreadsheets write these words in the user's language"""
THOUSANDS = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""a number whose mark may separate either thousands or decimals"""
DEEPEST = 100
"""the most levels of a list or dictionary in Python's notation"""
ESCAPE = r"""\\(?:[\\'"abfnrtv]|x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5}|U0010[0-9a-f]{4})"""
TOKEN = re.compile(
    rf"""[\s,]*+(?:
        (?P<text>'(?:[^'\\]++|{ESCAPE})*+'|"(?:[^"\\]++|{ESCAPE})*+")
      | (?P<wrapper>array\(|np\.\w+\()
      | (?P<type>dtype=(?:\w+|'[^']*'))
      | (?P<open>[\[{{(])
      | (?P<close>[]}})])
      | (?P<colon>:)
      | (?P<number>-?\d++(?:\.\d*+)?(?:e[+-]?\d++)?)
      | (?P<word>[\w.]++)
    )""",
    re.VERBOSE,
)
"""a part of a value as Python or numpy prints it; numpy writes no commas between items"""
WORDS = {"True": True, "False": False, "np.True_": True, "np.False_": False}
CLOSING = {"[": "]", "(": ")", "{": "}"}
COLON = object()


@lru_cache(maxsize=1024)
def column_name(written: Any) -> str:
    """Return the name of a column in lower case, with underscores between its words."""
    return re.sub(r"[\s-]+", "_", str(written).strip().strip('"').strip().lower())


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
        if word in NO or word in YES:
            return word in YES
        try:
            value = float(word.replace(",", "."))
        except ValueError:
            return None
    return bool(value) if value in (0, 1) else None


def as_structure(value: Any) -> Any:
    """Parse a text that holds JSON, or a list or dictionary as pandas writes it into a cell.

    Anything else is returned as it is. No code is run.
    """
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        if not value.lstrip().startswith(("[", "{")):
            return value
    try:
        return _parse_python(value.strip())
    except ValueError:
        return value


def _parse_python(text: str) -> Any:
    """Parse a value as Python prints it. Raises ValueError if `text` is something else.

    `ast.literal_eval` would read numpy's ['a' 'b'] as ['ab'], and refuse its nested arrays.
    """
    items: list[Any] = []
    outer: list[tuple[str, list[Any]]] = []  # each open bracket, with the items before it
    place = 0
    while place < len(text):
        token = TOKEN.match(text, place)
        if token is None or len(outer) > DEEPEST:
            raise ValueError("not a value of Python")
        place = token.end()
        kind = str(token.lastgroup)
        if kind in ("open", "wrapper"):
            outer.append((token[kind], items))
            items = []
        elif kind == "close":
            if not outer or CLOSING[outer[-1][0][-1]] != token[kind]:
                raise ValueError("the brackets do not match")
            opening, before = outer.pop()
            before.append(_container(opening, items))
            items = before
        elif kind != "type":
            items.append(_scalar(kind, token[kind]))
    if outer:
        raise ValueError("a bracket is not closed")
    [value] = items
    return value


def _container(opening: str, items: list[Any]) -> Any:
    """Return the value of the items between two brackets."""
    colons = [place for place, each in enumerate(items) if each is COLON]
    if opening == "{":
        keys = items[::3]
        if colons != [*range(1, len(items), 3)] or any(isinstance(k, list | dict) for k in keys):
            raise ValueError("not a dictionary")
        return dict(zip(keys, items[2::3], strict=True))
    if colons:
        raise ValueError("not a list")
    if opening in CLOSING:
        return items
    [wrapped] = items
    return wrapped


def _scalar(kind: str, written: str) -> Any:
    if kind == "colon":
        return COLON
    if kind == "text":
        return written[1:-1].encode("latin-1", "backslashreplace").decode("unicode_escape")
    if kind == "number":
        return int(written) if written.lstrip("-").isdigit() else float(written)
    if written in ("None", "nan"):
        return None
    if written not in WORDS:
        raise ValueError(f"{written} is not a value")
    return WORDS[written]
