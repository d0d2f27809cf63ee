"""Thread-safe access to the environment variables, for runs that are launched in parallel."""

import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

lock = threading.RLock()
"""Hold it around `temporarily` to keep the variables out of other threads' copies."""


def copy() -> dict[str, str]:
    with lock:
        return dict(os.environ)


@contextmanager
def temporarily(variables: Mapping[str, str]) -> Iterator[None]:
    """Set these variables during the block, and leave all others as they are."""
    with lock:
        before = {name: os.environ[name] for name in variables if name in os.environ}
        os.environ.update(variables)
    try:
        yield
    finally:
        with lock:
            for name in variables.keys() - before.keys():
                os.environ.pop(name, None)
            os.environ.update(before)
