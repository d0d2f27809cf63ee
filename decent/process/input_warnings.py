"""Collect warnings about the user's input, which would otherwise be read only in a worker's log."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from decent.errors import InputWarning


@contextmanager
def collecting_warnings() -> Iterator[list[str]]:
    """Yield a list to which the text of each `InputWarning` in the block is added."""
    texts: list[str] = []
    show = warnings.showwarning

    def collect(message: Warning | str, category: type[Warning], *more: Any, **named: Any) -> None:
        if issubclass(category, InputWarning) and str(message) not in texts:
            texts.append(str(message))
        show(message, category, *more, **named)

    warnings.showwarning = collect
    try:
        yield texts
    finally:
        warnings.showwarning = show
