"""Finds schedules, tasks, configurations, topologies and the like by their names:

    NAME                        one that comes with decent
    path/to/file.toml           a file of the user's own
    package.module:attribute    an object of the user's own, also as path/to/file.py:attribute

`make_by_name` finds objects, `find_file` finds files. The files that come with decent are in
`launch/` and `topologies/`: next to the package in a source checkout, and in `decent/_share/` of an
installed wheel.
"""

import importlib
import importlib.util
import inspect
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from decent.compat.objects import check_bytecode
from decent.errors import InputError, did_you_mean
from decent.inputs import trust
from decent.inputs.trust import is_import_path

FORMS = "package.module:attribute or path/to/file.py:attribute"


class _LoadedFile(NamedTuple):
    """A user's Python file that has run: its content at that time, and the resulting module."""

    source: bytes
    module: ModuleType


_loaded_files: dict[Path, _LoadedFile] = {}
_loading = threading.RLock()  # a file may load another one


def make_by_name(
    kind: str,
    name: str,
    built_in: Mapping[str, Any],
    options: Mapping[str, Any],
    error: type[InputError],
    required: Sequence[str] = (),
    functions: bool = True,
) -> Any:
    """Create a built-in or user-defined component by name; `kind` is "schedule" or the like.

    `built_in` has the built-in ones, as objects or as references to them. Classes are called with
    `options`; so are functions if `functions` is true, unless they have all attributes in
    `required`.

    Raises `error` for an unknown name, for an option that does not exist or has another type, and
    for an object that lacks an attribute in `required`.
    """
    if name not in built_in and not is_import_path(name):
        remedy = did_you_mean(name, built_in, f"choose one of {', '.join(built_in)}, or {FORMS}")
        raise error(f"there is no {kind} {name!r}", remedy=remedy)
    found = built_in.get(name, name)
    if isinstance(found, str):
        found = load_object(found, error, kind)
    makes = functions and callable(found) and (not required or _missing_attributes(found, required))
    if makes or isinstance(found, type):
        found = _call_with_checked_options(f"{kind} {name!r}", found, options, error)
    elif options:
        given = ", ".join(map(repr, options))
        raise error(f"{kind} {name!r} is an instance, so it takes no options (got {given})")
    missing = _missing_attributes(found, required)
    if missing:
        remedy = (
            f"a {kind} has {', '.join(required)}; a class or function that returns one also works"
        )
        raise error(f"{kind} {name!r} has no {', '.join(missing)}", remedy=remedy)
    return found


def _missing_attributes(value: Any, required: Sequence[str]) -> list[str]:
    """Return the attributes in `required` that `value` does not have."""
    return [each for each in required if not hasattr(value, each)]


def load_object(reference: str, error: type[InputError], kind: str = "") -> Any:
    """Import the object `module:attribute` or `file.py:attribute`, and mark it as trusted.

    Raises `error` if it cannot be loaded.
    """
    module, _, attribute = reference.rpartition(":")
    if module.endswith(".py"):
        check_bytecode(Path(module))
    try:
        found = getattr(_import_module_or_file(module), attribute)
    except Exception as cause:
        raise error(
            f"{kind} {reference!r} cannot be loaded ({type(cause).__name__}: {cause})".strip(),
            remedy=f"write it as {FORMS}",
        ) from cause
    trust.add_trusted(reference)
    return found


def _import_module_or_file(name: str) -> ModuleType:
    """Import the module `name`, or the file if it ends in .py.

    A file runs once in a process, and again whenever its content has changed.
    """
    if not name.endswith(".py"):
        if str(Path.cwd()) not in sys.path and "" not in sys.path:
            sys.path.insert(0, str(Path.cwd()))  # as `python -m` would
        return importlib.import_module(name)
    path = Path(name).resolve()
    if not path.is_file():
        raise FileNotFoundError(f"no file {path}")
    with _loading:
        source = path.read_bytes()
        if path not in _loaded_files or _loaded_files[path].source != source:
            _loaded_files[path] = _LoadedFile(source, _run_file(path, source))
        return _loaded_files[path].module


def provide(path: Path, attribute: str, value: Any) -> None:
    """Let a file stand for an object that this process has already, without running the file."""
    module = ModuleType(path.stem)
    setattr(module, attribute, value)
    with _loading:
        _loaded_files[path.resolve()] = _LoadedFile(path.read_bytes(), module)


def _run_file(path: Path, source: bytes) -> ModuleType:
    """Run the `source` of a file as a new module, under a name that no other module has."""
    name = f"decent_plugin_{path.stem}"
    number = 1
    while name in sys.modules:
        number += 1
        name = f"decent_plugin_{path.stem}_{number}"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        # Python's cache of bytecode would miss an edit of the same size within the same second.
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module


def _call_with_checked_options(
    which: str, maker: Any, options: Mapping[str, Any], error: type[InputError]
) -> Any:
    """Return `maker(**options)`; first check that it has these options, and their types."""
    parameters = inspect.signature(maker).parameters
    free = any(known.kind is known.VAR_KEYWORD for known in parameters.values())
    for key, value in options.items():
        if key not in parameters and not free:
            options_are = "remove it"
            if parameters:
                options_are = f"its options are {', '.join(parameters)}"
            remedy = did_you_mean(key, parameters, options_are)
            raise error(f"{which} has no option {key!r}", remedy=remedy, key=key, value=value)
        if key in parameters and not _matches_option_type(value, parameters[key]):
            kind = type(parameters[key].default).__name__
            message = f"{which}: option {key} = {value!r} is not of type {kind}"
            raise error(message, key=key, value=value)
    try:
        inspect.signature(maker).bind(**options)
    except TypeError as cause:
        raise error(f"{which}: {cause}", remedy="add it as an option") from cause
    return maker(**options)


def _matches_option_type(value: Any, option: inspect.Parameter) -> bool:
    """Return whether `value` has a valid type for the parameter `option`, judged by its default.

    A dict is also valid if the parameter is annotated as a Mapping, and likewise a bool.
    """
    default = option.default
    if isinstance(value, Mapping) and "Mapping" in str(option.annotation):
        return True
    if isinstance(value, bool) and "bool" in str(option.annotation):
        return True
    if isinstance(default, float):
        return isinstance(value, (int, float)) and not isinstance(value, bool)
    if isinstance(default, (bool, int, str)):
        return type(value) is type(default)
    return True


# files


def find_file(
    kind: str, name: str | Path, folder: str, error: type[InputError], others: Iterable[str] = ()
) -> Path:
    """Resolve `name` to a file that comes with decent in `folder`, or to a path of the user's.

    It is one of those in `folder`, which comes with decent, or `name` is a path itself, which need
    not exist. Raises `error` for an unknown name; its text also lists `others`.
    """
    included = included_files(folder)
    if str(name) in included:
        return included[str(name)]
    path = Path(name)
    if path.suffix or path.name != str(name) or path.exists():
        return path
    known = [*others, *included]
    remedy = did_you_mean(str(name), known, f"choose one of {', '.join(known)}, or a file")
    raise error(f"there is no {kind} {str(name)!r}", remedy=remedy)


def included_files(folder: str) -> dict[str, Path]:
    """Return the files NAME.toml that come with decent in `folder`, by name."""
    return {path.stem: path for path in sorted(included_folder(folder).glob("*.toml"))}


def included_folder(folder: str) -> Path:
    """Return the path of a `folder` that comes with decent."""
    package = Path(__file__).resolve().parents[1]
    homes = [package / "_share" / folder, package.parent / folder]
    for path in homes:
        if path.is_dir():
            return path
    raise InputError(
        f"the folder {folder}/, which comes with decent, is missing: neither {homes[0]} nor "
        f"{homes[1]} exists",
        remedy="install decent again from its repository",
    )
