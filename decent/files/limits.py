"""Limits of the size and nesting of files that people give to decent, and checks of them.

They are far above what a real input needs. Their purpose is that a wrong file, such as a model or a
data set in place of a configuration, is refused before it fills the memory or the stack.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from decent.errors import ConfigError, InputError

MIB = 2**20
MAX_DEPTH = 100
"""levels of tables, lists or XML elements; the outermost one is level 1"""
MAX_DIGITS = 1000
"""decimal digits of a whole number; Python cannot print one with more than 4,300"""


class OverLimit(InputError, ValueError):
    """An input exceeds a limit. The caller adds which input it is, with `naming`."""


@contextmanager
def naming(subject: object) -> Iterator[None]:
    """Re-raise OverLimit in the block as ConfigError, with `subject` before its message."""
    try:
        yield
    except OverLimit as error:
        raise ConfigError(f"{subject}: {error.message}", remedy=error.remedy) from None


def too_deep() -> OverLimit:
    """Return the error for more than `MAX_DEPTH` levels."""
    return OverLimit(f"nested too deep, more than {MAX_DEPTH} levels", remedy="use fewer levels")


def _too_many_digits() -> OverLimit:
    return OverLimit(
        f"a number has more than {MAX_DIGITS:,} digits", remedy="write a smaller number"
    )


def check_size(size: int, max_bytes: int) -> None:
    """Raise OverLimit if a file of `size` bytes has more than `max_bytes`."""
    if size > max_bytes:
        raise OverLimit(
            f"the file is larger than {max_bytes / MIB:g} MiB, the limit for its kind",
            remedy="check that it is the right file",
        )


def parse(loads: Callable[[str], Any], text: str, invalid: type[ValueError]) -> Any:
    """Return `loads(text)`. Raises OverLimit if it is nested too deep or has too long a number.

    `invalid` is what `loads` raises for wrong syntax.
    """
    try:
        value = loads(text)
    except RecursionError:
        raise too_deep() from None
    except invalid:
        raise
    except ValueError:  # from int(), which both parsers call without catching it
        raise _too_many_digits() from None
    check_value(value)
    return value


def parse_json(text: str) -> Any:
    """Parse JSON. Raises ValueError if it is invalid, which is OverLimit beyond the limits."""
    return parse(json.loads, text, json.JSONDecodeError)


def check_value(value: Any, depth: int = 0) -> None:
    """Raise OverLimit if `value`, inside `depth` levels, is too deep or has too long a number."""
    too_large = 10**MAX_DIGITS
    level = [value]
    while level:
        inner: list[Any] = []
        for each in level:
            if isinstance(each, dict | list):
                if depth >= MAX_DEPTH:
                    raise too_deep()
                inner += each.values() if isinstance(each, dict) else each
            elif isinstance(each, int) and abs(each) >= too_large:
                raise _too_many_digits()
        level = inner
        depth += 1
