"""Refuse a pickled object with the bytecode of another Python, which would crash this one.

`decent.config.objects` stores an object next to a file that loads it. A class or function that
cannot be imported, as from a notebook, is pickled as bytecode, and that cannot be upgraded.
"""

import re
import sys
from pathlib import Path

from decent.errors import ConfigError

STANDARD_LIBRARY = re.compile(rb"_sys\.path \+= .*python(\d)(\d+)t?\.zip")
"""The loader repeats `sys.path`, in which this entry has the version of Python on every system."""


def check_bytecode(loader: Path) -> None:
    """Raise ConfigError if the Python file `loader` would unpickle another Python's bytecode."""
    pickled = loader.with_suffix(".pickle")
    found = STANDARD_LIBRARY.search(loader.read_bytes()) if pickled.is_file() else None
    if found is None or b"CodeType" not in pickled.read_bytes():
        return
    major, minor = map(int, found.groups())
    if (major, minor) != sys.version_info[:2]:
        raise ConfigError(
            f"{loader.stem} is stored as code of Python {major}.{minor}, which cannot run here",
            remedy=f"replace the text of {loader} with the definition of {loader.stem}",
        )
