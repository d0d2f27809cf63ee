"""Record which files a script writes, so that the summary can say where its results are.

A file is seen before it changes, so its earlier version can be kept (`files.earlier_files`).
"""

import inspect
import json
import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial, reduce, wraps
from glob import glob
from pathlib import Path
from types import ModuleType
from typing import Any

from decent.files.earlier_files import EarlierFiles
from decent.files.hidden import written_files
from decent.runtime.shared.imports import after_import
from decent.runtime.world import here
from decent.system.files import NO_LINKS
from decent.user_scripts.files import FUNCTIONS, SHELL_WORD, untranslated

MOST = 100_000
"""files that are noted"""
COMMANDS = {"os.system": 0, "subprocess.Popen": 1}
"""the events that start a command, and its place among their arguments"""
Note = Callable[[Any], None]


def log_written_files(run: Path, notes: Path) -> None:
    """Append the path of each file that this process writes from now on to the file `notes`.

    A log outside the folder `run` gets a second line, with the size that it had.
    """
    try:
        descriptor = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND | NO_LINKS, 0o666)
    except OSError:
        return
    seen: set[str] = set()
    logs: set[str] = set()
    earlier = EarlierFiles(run)
    here().on_own_gossip.append(earlier.release)  # such a script restores its past by itself
    own_folder = f"{run.absolute()}{os.sep}"

    def keep(name: Any) -> None:
        if isinstance(name, str | bytes | os.PathLike):
            path = os.path.abspath(os.fsdecode(name))
            if not path.startswith(own_folder):
                with untranslated():
                    for file in earlier.keep(Path(path)):
                        note(file)

    def note(name: Any, appends: bool = False) -> None:
        if isinstance(name, str | bytes | os.PathLike) and len(seen) < MOST:
            with suppress(OSError):  # the script must not fail for our notes
                path = os.path.abspath(os.fsdecode(name))
                if path not in seen:
                    seen.add(path)
                    os.write(descriptor, f"{json.dumps(path)}\n".encode())
                if appends and path not in logs and not path.startswith(f"{run}{os.sep}"):
                    logs.add(path)
                    size = os.path.getsize(path) if os.path.exists(path) else 0
                    os.write(descriptor, f"{json.dumps([path, size])}\n".encode())

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            if not (isinstance(arguments[0], str) and os.path.isdir(arguments[0])):
                keep(arguments[0])
            if arguments[2] & (os.O_WRONLY | os.O_CREAT):
                note(arguments[0], appends=bool(arguments[2] & os.O_APPEND))
        elif event in ("os.remove", "os.truncate", "shutil.rmtree"):
            keep(arguments[0])
        elif event == "os.mkdir":
            note(arguments[0])
        elif event in COMMANDS and (now := earlier.protection) and now.since_ns:
            for path in _files_in(arguments[COMMANDS[event]], run):
                keep(path)
        elif event == "os.rename":
            keep(arguments[0])
            keep(arguments[1])
            note(arguments[1])
            note(os.path.join(os.fsdecode(arguments[1]), "**"))  # if it is a folder

    sys.addaudithook(on_event)
    compiled = FUNCTIONS.keys() - sys.stdlib_module_names  # Python has no events for these
    after_import(compiled, partial(_watch_library, keep, note))


def _files_in(command: Any, run: Path) -> list[Path]:
    """Return the files that a command names, and the script's files in the folders it names."""
    parts = command if isinstance(command, list | tuple) else [command]
    words = [word for part in parts for word in SHELL_WORD.findall(os.fsdecode(part))]
    unquoted = [word.strip("\"'") for word in words]
    patterns = [word.rpartition("=")[2] for word in unquoted]  # `--out=best.pt` names best.pt
    paths = {Path(os.path.abspath(path)) for each in patterns for path in glob(each)}
    folders = paths - {Path.cwd(), *Path.cwd().parents}
    inside = [each for each in written_files(run) if not folders.isdisjoint(each.parents)]
    return [*filter(Path.is_file, paths), *inside]


def _watch_library(keep: Note, note: Note, module: ModuleType) -> None:
    for row in FUNCTIONS[module.__name__].split():
        dotted, *parameters, use = re.findall(r"[\w.]+", row)
        *owners, name = dotted.split(".")
        if use in ("write", "open"):
            with suppress(AttributeError, TypeError):  # on this system, or in this version
                owner = reduce(getattr, owners, module)
                _watch_function(keep, note, owner, name, parameters, has_mode=use == "open")


def _watch_function(
    keep: Note, note: Note, owner: Any, name: str, parameters: list[str], has_mode: bool
) -> None:
    """Note the file that a function gets as the last of these `parameters`, if it changes it."""
    original = getattr(owner, name)

    @wraps(original, updated=())
    def watched(*arguments: Any, **options: Any) -> Any:
        path = (dict(zip(parameters, arguments, strict=False)) | options).get(parameters[-1])
        texts = {each for each in (*arguments, *options.values()) if type(each) is str}
        if not has_mode or texts & {"w", "a", "r+"}:
            keep(path)
        before = _changed_at(path)
        result = original(*arguments, **options)
        if _changed_at(path) != before:
            note(path)
        return result

    if inspect.ismodule(owner):  # so that pickle finds it
        watched.__module__ = owner.__name__
    setattr(owner, name, watched)


def _changed_at(path: Any) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError, TypeError, ValueError:
        return None
