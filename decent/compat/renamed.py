"""Make the old Python names in `decent.compat.aliases` work.

`install` runs when `decent` is imported. It puts a finder in front of Python's own finders. When a
module of decent is imported, the finder looks it up in the tables:

- A module that moved is the new module, also under its old name, and still an attribute of its old
  package.
- A package that was a module has the names of that module.
- A module with old names gets them right after it has run: old names of the module through its
  `__getattr__`, old members of its classes as attributes that lead to the new ones, and old
  arguments through a function around the one that takes the new arguments.
- A module that no longer exists, but has old names, is an empty module with these names.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import FrameType, ModuleType
from typing import Any

from decent.compat import aliases

warned: set[str] = set()
"""the warnings that this process has given"""


def is_new(warning: str) -> bool:
    """Return whether this process gives `warning` for the first time, and remember it."""
    if warning in warned:
        return False
    warned.add(warning)
    return True


def warn(old: str, new: str) -> None:
    """Warn once that `old` is now `new`, at the line of the user's program that uses it.

    A FutureWarning, because Python shows those by default.
    """
    text = f"{old} is now {new}"
    if not is_new(text):
        return
    frame: FrameType = sys._getframe(1)
    while _is_internal_frame(frame) and frame.f_back is not None:
        frame = frame.f_back
    warnings.warn_explicit(text, FutureWarning, frame.f_code.co_filename, frame.f_lineno)


def warn_about_flag(old: str, now: str) -> None:
    """Warn once, on standard error, that a flag or key was renamed or has no effect."""
    if is_new(f"{old} {now}"):
        print(f"decent: warning: {old} {now}", file=sys.stderr, flush=True)


def _is_internal_frame(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package in ("decent", "importlib", "_frozen_importlib")


def with_present_names(function: Callable[..., Any], given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments in `given` under the names that `function` has for them today."""
    if isinstance(function, type):
        function = getattr(function, _constructor_name(function))
    renamed: dict[str, str] = getattr(function, "renamed", {})
    for old in renamed.keys() & given.keys():
        new = renamed[old]
        name = function.__qualname__.removesuffix(".__init__").removesuffix(".__new__")
        if new in given:
            raise TypeError(f"{name}(): {old} is now {new}, so give only one of them")
        warn(f"{name}({old}=…)", f"{name}({new}=…)")
        given = {new if key == old else key: value for key, value in given.items()}
    return given


def _constructor_name(kind: type) -> str:
    """Return the name of the method that takes a class's arguments, `__init__` or `__new__`."""
    return "__new__" if kind.__init__ is object.__init__ else "__init__"  # type: ignore[misc]


class _OldNames:
    """The deprecated aliases of one module: attributes, submodules, class members and arguments."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.modules: dict[str, str] = {}  # that have left this package: name → old full name
        self.former: str | None = None  # the module that this package has replaced
        self.members: dict[str, str] = {}
        self.arguments: dict[str, dict[str, str]] = {}

    def add_to(self, module: ModuleType) -> None:
        """Install the deprecated aliases in `module`, which has just been imported."""
        for member, new in self.members.items():
            owner, _, old = member.rpartition(".")
            setattr(_find_attribute(module, owner), old, _OldMember(member, f"{owner}.{new}"))
        for function, renamed in self.arguments.items():
            _accept_old_arguments(module, function, renamed)
        if self.names or self.modules or self.former:
            self._add_getattr(module)

    def _add_getattr(self, module: ModuleType) -> None:
        own: Callable[[str], Any] | None = getattr(module, "__getattr__", None)

        def resolve_old_name(name: str) -> Any:
            if name in self.names:
                new = self.names[name]
                home, _, there = new.partition(":")
                warn(f"{module.__name__}.{name}", f"{home}.{there}")
                return getattr(import_module(home), there)
            if name in self.modules:
                return import_module(self.modules[name])
            if self.former and not _is_submodule(module, name) and not name.startswith("_"):
                former = import_module(self.former)
                if hasattr(former, name):
                    warn(f"{module.__name__}.{name}", f"{self.former}.{name}")
                    return getattr(former, name)
            if own is not None:
                return own(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        setattr(module, "__getattr__", resolve_old_name)  # noqa: B010


def _is_submodule(package: ModuleType, name: str) -> bool:
    return PathFinder.find_spec(name, package.__path__) is not None


class _OldMember:
    """A descriptor that warns, and forwards a class member's old name to its new one."""

    def __init__(self, old: str, new: str) -> None:
        self._old = old
        self._new = new
        self._name = new.rpartition(".")[2]

    def __get__(self, instance: Any, owner: type) -> Any:
        warn(self._old, self._new)
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance: Any, value: Any) -> None:
        warn(self._old, self._new)
        setattr(instance, self._name, value)


def _find_attribute(module: ModuleType, path: str) -> Any:
    """Return the object at `path` in `module`, such as Class.method."""
    return functools.reduce(getattr, path.split("."), module)


def _accept_old_arguments(module: ModuleType, path: str, renamed: dict[str, str]) -> None:
    """Let the function, method or class at `path` also take the old names of its arguments."""
    found = _find_attribute(module, path)
    if hasattr(found, "__struct_fields__"):
        raise TypeError(f"{path} is a msgspec.Struct, which cannot take old names of arguments")
    if isinstance(found, type):
        path = f"{path}.{_constructor_name(found)}"
    home, _, name = path.rpartition(".")
    owner = _find_attribute(module, home) if home else module
    function = vars(owner).get(name, getattr(owner, name))
    if isinstance(function, (classmethod, staticmethod)):
        setattr(owner, name, type(function)(_with_old_arguments(function.__func__, renamed)))
    else:
        setattr(owner, name, _with_old_arguments(function, renamed))


def _with_old_arguments(
    function: Callable[..., Any], renamed: dict[str, str]
) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **given: Any) -> Any:
        return function(*args, **with_present_names(call, given))

    setattr(call, "renamed", renamed)  # noqa: B010
    return call


# finding modules


def _moved_ancestor(module: str) -> str | None:
    """Return `module` or its nearest parent package that was renamed; None if none was."""
    while module:
        if module in aliases.MODULES:
            return module
        module = module.rpartition(".")[0]
    return None


def _current_module_name(module: str) -> str:
    """Return the present name of `module`."""
    entry = _moved_ancestor(module)
    return module if entry is None else aliases.MODULES[entry] + module[len(entry) :]


def _old_names_by_module() -> dict[str, _OldNames]:
    """Return the old names of each module that has any."""
    found: dict[str, _OldNames] = {}

    def old_names_of(module: str) -> _OldNames:
        return found.setdefault(_current_module_name(module), _OldNames())

    for old, new in aliases.NAMES.items():
        module, _, name = old.partition(":")
        old_names_of(aliases.PACKAGES.get(module, module)).names[name] = new
    for old in aliases.MODULES:
        package, _, name = old.rpartition(".")
        old_names_of(package).modules[name] = old
    for package, former in aliases.PACKAGES.items():
        old_names_of(package).former = former
    for old, new in aliases.MEMBERS.items():
        module, _, member = old.partition(":")
        old_names_of(module).members[member] = new
    for old, new in aliases.ARGUMENTS.items():
        module, _, call = old.partition(":")
        function, _, argument = call.removesuffix(")").partition("(")
        old_names_of(module).arguments.setdefault(function, {})[argument] = new
    return found


class _Finder:
    """Finds the modules of decent that moved, and those that have old names."""

    def __init__(self) -> None:
        self.old = _old_names_by_module()
        self.packages = {
            package
            for module in (*aliases.MODULES, *self.old)
            for package in _parent_packages(module)
        }
        """packages that may no longer exist, while a module inside them has an alias"""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not name.startswith("decent."):
            return None
        loader: Any = _MovedModuleLoader()
        if _moved_ancestor(name) is not None:
            return ModuleSpec(name, loader)
        if name not in self.old and name not in self.packages:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None:
            loader = _EmptyModuleLoader()
            spec = ModuleSpec(name, loader, is_package=True)
        if name in self.old:
            self._add_aliases_after_import(spec, self.old[name])
        return spec

    def _add_aliases_after_import(self, spec: ModuleSpec, old: _OldNames) -> None:
        loader: Any = spec.loader
        run = loader.exec_module

        def exec_and_add_aliases(module: ModuleType) -> None:
            run(module)
            old.add_to(module)

        loader.exec_module = exec_and_add_aliases


def _parent_packages(module: str) -> list[str]:
    """Return the packages that `module` lies in, without decent itself."""
    parts = module.split(".")
    return [".".join(parts[:count]) for count in range(2, len(parts))]


class _MovedModuleLoader:
    """Loads a module that moved."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        entry = _moved_ancestor(module.__name__)
        assert entry is not None
        warn(entry, aliases.MODULES[entry])
        sys.modules[module.__name__] = import_module(_current_module_name(module.__name__))


class _EmptyModuleLoader:
    """Loads an empty stand-in for a removed module, to hold its deprecated aliases."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: ModuleType) -> None:
        """Leave the module empty."""


def install() -> None:
    """Install the import hook that keeps renamed modules, functions and arguments working."""
    finder = _Finder()
    sys.meta_path.insert(0, finder)
    for name, old_names in finder.old.items():
        if name in sys.modules:
            old_names.add_to(sys.modules[name])
