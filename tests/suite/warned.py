"""Record the warnings of a piece of code, whatever other tests have left behind."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def recorded_warnings() -> Iterator[list[warnings.WarningMessage]]:
    """Record each warning, except those of the garbage collector, which may run at any time."""
    with warnings.catch_warnings(record=True, action="always") as found:
        warnings.simplefilter("ignore", ResourceWarning)
        yield found
