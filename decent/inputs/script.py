"""A script of the user's own, as a configuration names it.

    [script]
    file = "train.py"            # or module = "package.train"
    arguments = ["--epochs", "3"]

A script brings its own model, data and optimizer, so some keys cannot be used with one.
"""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

import msgspec

from decent.errors import ConfigError

IN_WORKER = "DECENT_RUN"
"""the environment variable that tells the program of a worker which run folder it belongs to"""
NOT_FOR_SCRIPTS = ("task", "optimizer", "batch_size", "method", "simulation")
"""keys that describe decent's own training loop"""


class Script(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The program that every worker runs, if `file` or `module` is set."""

    file: str | None = None
    """The Python script that every worker runs. The path is relative to the configuration's
    folder."""
    module: str | None = None
    """A Python module to run instead of a file, as `python -m` does."""
    arguments: tuple[str, ...] = ()
    """Arguments of the script, which it finds in `sys.argv`."""

    def __post_init__(self) -> None:
        if self.file is not None and self.module is not None:
            message = "script.file and script.module are both set"
            raise ConfigError(message, remedy="remove one", key="script.module", value=self.module)
        if self.arguments and not self.is_set:
            raise ConfigError(
                "script.arguments is set, but there is no script",
                remedy="set script.file or script.module",
                key="script.arguments",
                value=self.arguments,
            )

    @property
    def is_set(self) -> bool:
        """Whether there is a script."""
        return self.file is not None or self.module is not None

    @property
    def words(self) -> list[str]:
        """The script and its arguments as they are written after `decent launch`."""
        if self.file is not None:
            return [self.file, *self.arguments]
        if self.module is not None:
            return ["-m", self.module, *self.arguments]
        return []

    @property
    def name(self) -> str:
        """The name of a run of this script."""
        if self.file:
            return Path(self.file).stem
        return (self.module or "").rpartition(".")[2]

    def check(self) -> None:
        """Raise ConfigError if the file or module does not exist. Nothing is imported."""
        if self.file is not None and not Path(self.file).is_file():
            raise ConfigError(f"{self.file}: no such file", remedy="check the path of the script")
        package = (self.module or "").partition(".")[0]
        if package and PathFinder.find_spec(package, [str(Path.cwd()), *sys.path]) is None:
            remedy = "start decent in the folder that contains it, or install it"
            raise ConfigError(f"-m {self.module}: no module {package!r}", remedy=remedy)


NONE = Script()


def with_steps_unknown(tables: dict[str, Any]) -> dict[str, Any]:
    """Return the tables of a configuration, with `steps = 0` (unknown) for a script without steps.

    Raises ConfigError for keys that cannot be used with a script.
    """
    if not _names_script(tables.get("script")):
        return tables
    for key in NOT_FOR_SCRIPTS:
        if key in tables:
            remedy = f"remove {key}, or pass the value to the script as an argument"
            message = f"{key} has no effect on a script"
            raise ConfigError(message, remedy=remedy, key=key, value=tables[key])
    return {"steps": 0, **tables}


def without_unused_tables(tables: dict[str, Any]) -> dict[str, Any]:
    """Return those tables of a complete configuration that have an effect."""
    unused = NOT_FOR_SCRIPTS if _names_script(tables["script"]) else ("script",)
    return {key: value for key, value in tables.items() if key not in unused}


def _names_script(table: Any) -> bool:
    """Return whether the table `script` of a configuration names a file or a module."""
    return isinstance(table, dict) and bool(table.get("file") or table.get("module"))
