"""Track which scripts and plugins the user trusts, so that copied files cannot run code.

A name such as `module:attribute` in a configuration runs code. What the user types is trusted. A
folder may be a copy from anyone, so names read from a folder are imported only if they are built
in, or if the user has named them too (`add_trusted`, `--trust`).
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from decent.errors import UntrustedCode
from decent.system import shell

TRUSTED = "DECENT_TRUST"
"""the environment variable that passes the trusted names to child processes, one per line"""


def is_import_path(name: str) -> bool:
    """Return whether `name` is an import path such as `module:object`, not a built-in name.

    The colon of a drive, as in C:/data, does not count.
    """
    return ":" in re.sub(r"^[A-Za-z]:(?=[\\/])", "", name)


def trusted_names() -> set[str]:
    """Return the names of code to import and of scripts to run that the user trusts."""
    return {*os.environ.get(TRUSTED, "").splitlines()}


def add_trusted(*names: str) -> None:
    """Trust these names from now on, in this process and in those that it starts."""
    os.environ[TRUSTED] = "\n".join(sorted(trusted_names() | {*names}))


def is_trusted(name: str) -> bool:
    """Return whether the user trusts this script, module or reference.

    A file may be spelled in any way: `train.py`, `./train.py` and its absolute path are the same.
    """
    return any(name == trusted or _same_code(name, trusted) for trusted in trusted_names())


def _same_code(first: str, second: str) -> bool:
    """Return whether two names are the same file, or `file.py:attribute` in the same file."""
    first_file, _, first_attribute = first.rpartition(".py:")
    second_file, _, second_attribute = second.rpartition(".py:")
    if first_file and second_file and first_attribute == second_attribute:
        return _same_file(f"{first_file}.py", f"{second_file}.py")
    return first.endswith((".py", ".ipynb")) and _same_file(first, second)


def _same_file(named: str, trusted: str) -> bool:
    try:
        return Path(named).samefile(os.path.expanduser(trusted))
    except OSError, ValueError:
        return False


def check(tables: Any, source: Path) -> None:
    """Raise UntrustedCode if a configuration, read from `source`, refers to untrusted code."""
    unknown = sorted(name for name in _code_references(tables) if not is_trusted(name))
    if unknown:
        refuse_untrusted(unknown[0], source)


def _code_references(value: Any) -> list[str]:
    """Return all strings in nested dicts and lists that look like `module:object`."""
    if isinstance(value, str):
        return [value] if is_import_path(value) else []
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        return [name for each in value for name in _code_references(each)]
    return []


def refuse_untrusted(name: str, source: Path, more: str = "") -> NoReturn:
    """Raise UntrustedCode because a file or folder, `source`, would run the code `name`."""
    raise UntrustedCode(
        f"{source} would run the code {name}{more}, and you have not said that you trust it",
        remedy=f"read that code; to run it, add --trust {shell.quote(name)}",
    )
