"""The `[script]` table of a configuration: the user's training program and its arguments.

    [script]
    file = "train.py"            # or module = "package.train", or command = "trl"
    arguments = ["--epochs", "3"]

A script brings its own model, data and optimizer, so some keys cannot be used with one.
"""

import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from importlib import metadata
from importlib.machinery import PathFinder
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from decent.errors import ConfigError
from decent.inputs import credentials, notebook

IN_WORKER = "DECENT_RUN"
"""the environment variable that tells the program of a worker which run folder it belongs to"""
DRAWN_SEED = -1
"""the `seed` with which each run gets another (see `RunRecord.seed_for`)"""
NOT_FOR_SCRIPTS = ("task", "optimizer", "batch_size", "method")
"""keys that describe decent's own training loop"""
KINDS = ("file", "module", "command")
SUFFIXES = (".py", notebook.SUFFIX)
"""of the files that can be a script"""
PYTHON = re.compile(r"python[\d.]*")
SETTING = re.compile(r"([\w.+-]+)=(.*)", re.DOTALL)
"""an argument such as --data=photos or data.path=photos"""
LINES_TO_ADD = """\
  gossip = decent.Gossip(model, optimizer)  # before the loop, and import decent
  gossip.step()                             # after optimizer.step()
  gossip.merge()                            # after the loop"""


class Script(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The program that every worker runs, if `file`, `module` or `command` is set."""

    file: str | None = None
    """The Python script or notebook that every worker runs. The path is relative to the
    configuration's folder."""
    module: str | None = None
    """A Python module to run instead of a file, as `python -m` does."""
    command: str | None = None
    """A command of an installed Python package to run instead of a file, such as "trl"."""
    arguments: tuple[str, ...] = ()
    """Arguments of the script, which it finds in `sys.argv`. Each worker has its number in the
    place of {worker}."""

    def __post_init__(self) -> None:
        keys = [f"script.{kind}" for kind in KINDS if getattr(self, kind) is not None]
        if len(keys) > 1:
            message = f"{keys[0]} and {keys[1]} are both set"
            value = self.module or self.command
            raise ConfigError(message, remedy="remove one", key=keys[1], value=value)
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
        return any(getattr(self, kind) is not None for kind in KINDS)

    @property
    def program(self) -> str:
        """The file, module or command."""
        return self.file or self.module or self.command or ""

    @property
    def package(self) -> str:
        """The top-level package of the module or command; empty for a file."""
        module = self.module or ""
        if self.command is not None:
            module = find_command(self.command).module
        return module.partition(".")[0]

    @property
    def words(self) -> list[str]:
        """The script and its arguments as written after `decent launch`, with secrets hidden."""
        arguments = self.without_secrets().arguments
        if self.module is not None:
            return ["-m", self.module, *arguments]
        return [self.program, *arguments] if self.is_set else []

    def arguments_of(self, worker: int) -> list[str]:
        """Return the arguments that a worker's script gets."""
        return [word.replace("{worker}", str(worker)) for word in self.arguments]

    def without_secrets(self) -> Script:
        """Return this script with a placeholder for each token or password in its arguments."""
        hidden = credentials.hide_in_arguments(self.arguments)
        return msgspec.structs.replace(self, arguments=hidden)

    @property
    def name(self) -> str:
        """The name of a run of this script."""
        if self.file:
            return Path(self.file).stem
        return self.program.rpartition(".")[2]

    def check(self) -> None:
        """Raise ConfigError if the program is missing or unusable. Nothing is imported."""
        if self.file is not None and not Path(self.file).is_file():
            raise ConfigError(f"{self.file}: no such file", remedy="check the path of the script")
        if self.file is not None and notebook.is_notebook(self.file):
            notebook.check_notebook(self.file)
        package = self.package
        if self.module and PathFinder.find_spec(package, [str(Path.cwd()), *sys.path]) is None:
            remedy = "start decent in the folder that contains it, or install it"
            raise ConfigError(f"-m {self.module}: no module {package!r}", remedy=remedy)


NONE = Script()


def is_installed_command(word: str) -> bool:
    """Return whether a package in this Python environment has installed this command."""
    return bool(metadata.entry_points(group="console_scripts", name=word))


def command_name(word: str) -> str:
    """Return the name of a command of this environment, which may be given by its path."""
    path = Path(word)
    is_own = path.parent.resolve() == Path(sysconfig.get_path("scripts")).resolve()
    return path.name.removesuffix(".exe") if is_own else word


def find_command(name: str) -> metadata.EntryPoint:
    """Return the entry point of an installed console script, or raise ConfigError."""
    for entry in metadata.entry_points(group="console_scripts", name=name):
        return entry
    elsewhere = shutil.which(name)
    if elsewhere is not None:
        raise ConfigError(
            f"{elsewhere} is not a command of a Python package in {sys.prefix}",
            remedy="install decent in the environment of that command, and start it from there. "
            "In place of a shell script, launch the Python script that it starts",
        )
    raise ConfigError(
        f"{name} is neither a configuration nor an installed command",
        remedy=f"check the name, or install its package in {sys.prefix}",
    )


def option_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield (option, value) for the words of a command line. A value may have no option."""
    for before, word in pairwise(["", *arguments]):
        setting = SETTING.fullmatch(word)
        if setting is not None:
            yield setting[1], setting[2]
        elif not word.startswith("-"):
            yield (before if before.startswith("-") and "=" not in before else ""), word


def replace_argument_values(arguments: Sequence[str], values: Mapping[str, str]) -> list[str]:
    """Replace argument values in a command line; `values` maps old ones to new ones."""
    changed = []
    for word in arguments:
        setting = SETTING.fullmatch(word)
        old = word if setting is None else setting[2]
        changed.append(word.removesuffix(old) + values.get(old, old))
    return changed


def with_defaults_of_script(tables: dict[str, Any]) -> dict[str, Any]:
    """Default `steps` to 0 (unknown), and `seed` to a drawn one, if `tables` run a script.

    Raises ConfigError for keys that cannot be used with a script.
    """
    if not _names_script(tables.get("script")):
        return tables
    for key in NOT_FOR_SCRIPTS:
        if key in tables:
            remedy = f"remove {key}, or pass the value to the script as an argument"
            message = f"{key} has no effect on a script"
            raise ConfigError(message, remedy=remedy, key=key, value=tables[key])
    seed = os.environ.get("DECENT_SEED") or DRAWN_SEED
    return {"steps": 0, "seed": int(seed) if str(seed).isdecimal() else seed, **tables}


def without_unused_tables(tables: dict[str, Any]) -> dict[str, Any]:
    """Drop the task's keys from a script's configuration, or `[script]` from a task's."""
    unused = NOT_FOR_SCRIPTS if _names_script(tables["script"]) else ("script",)
    return {key: value for key, value in tables.items() if key not in unused}


def _names_script(table: Any) -> bool:
    return isinstance(table, dict) and any(table.get(kind) for kind in KINDS)
