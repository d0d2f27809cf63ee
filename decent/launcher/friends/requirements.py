"""Lists and checks the libraries and the data that a run needs on each machine.

The machine that invites lists them. One that joins compares the list with what it has, before any
of the code runs, and without importing anything.
"""

import ast
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import msgspec
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from decent.config import Config
from decent.errors import ConfigError
from decent.extras import EXTRAS
from decent.inputs.script import SUFFIXES, option_values
from decent.launcher.agreement import must_match_on_all_machines
from decent.launcher.friends.project import ProjectFiles, is_hidden
from decent.runtime.shared.project import parse_source
from decent.system import shell

PIN = re.compile(r"[A-Za-z0-9][\w.-]*==[0-9][\w.!]*", re.ASCII)
"""a requirement that is safe to print in a command"""
SETTING = re.compile(r"""[:=] *["']?([^\s"',#]+)""")
"""a value in a file of YAML, TOML or JSON"""
NOT_DATA = {"", ".", "..", "runs"}
PUBLIC_CHANNEL = re.compile(r"/(conda-forge|pkgs/main|pytorch|nvidia|huggingface)/[^/]+/[^/]+$")
"""matches the URL of a conda package that anybody can install"""


class RequiredLibrary(msgspec.Struct, frozen=True):
    """A top-level `module`, with its distribution and version if a package index has it.

    One that is not `required` is imported only in a function, under a condition, or by another
    library if it is there.
    """

    module: str
    required: bool
    distribution: str = ""
    version: str = ""

    @property
    def pin(self) -> str:
        """The pip requirement NAME==VERSION; empty if the name or version is unknown or invalid."""
        pin = f"{self.distribution}=={self.version}"
        return pin if is_version_pin(pin) else ""


class RequiredDataPath(msgspec.Struct, frozen=True):
    """A data path that the script uses on the inviting machine.

    `option` is the script's option that overrides the path, such as --data.
    """

    path: str
    option: str = ""


class Requirements(msgspec.Struct, frozen=True):
    """The libraries and the data of a run."""

    libraries: list[RequiredLibrary] = []
    data: list[RequiredDataPath] = []
    settings: dict[str, str] = {}
    """the task's options that each machine sets for itself, such as {"data": "texts/"}"""
    needs_settings: bool = False
    """whether the task cannot run without them"""
    versions: list[str] = []
    """NAME==VERSION of what the libraries depend on"""

    @classmethod
    def of(cls, config: Config, project: ProjectFiles) -> Requirements:
        """Collect the libraries and data paths that the run uses on this machine."""
        is_finetune = not config.script.is_set and config.task.name == "finetune"
        required = project.certain_imports.libraries | {"torch"}
        if is_finetune:
            required.update(EXTRAS["finetune"])
        named = (required | project.imports.libraries) - {"decent"}
        libraries = [*_describe_libraries(sorted(filter(_is_installed, named)), required)]
        libraries += _libraries_beyond_dependencies(project.libraries - named, libraries)
        needed = _with_dependencies(each.distribution for each in libraries) - _own_dependencies()
        data = [*_find_data(project.files, config.script.arguments)]
        for file in project.left_out:
            name = data_name(file, project.files)
            if name and not any(Path(name).is_relative_to(each.path) for each in data):
                data.append(RequiredDataPath(name))
        options = {} if config.script.is_set else config.task.options
        own = [
            k for k, v in options.items() if not must_match_on_all_machines(f"task.options.{k}", v)
        ]
        return cls(
            libraries=libraries,
            data=[*dict.fromkeys(data)],
            settings={name: str(options[name]) for name in own if options[name]},
            needs_settings=is_finetune or project.is_private,
            versions=sorted(
                f"{name}=={_version_of(name)}" for name in needed if _is_from_package_index(name)
            ),
        )

    def without_paths(self) -> Requirements:
        """Return the requirements without the paths of this machine, for other sites."""
        return msgspec.structs.replace(self, data=[], settings=dict.fromkeys(self.settings, ""))

    def missing_from_index(self) -> list[RequiredLibrary]:
        """Return the libraries that this machine lacks, and that pip can install."""
        return [each for each in self.libraries if each.pin and not _is_installed(each.module)]

    def other_versions(self) -> list[RequiredLibrary]:
        """Return the libraries of which this machine has another version, apart from torch."""
        return [
            each for each in self.libraries if _has_other_version(each) and each.module != "torch"
        ]

    def check(self, arguments: Sequence[str], settings: Sequence[str]) -> list[str]:
        """Return warnings about what this machine lacks, or has in another version.

        `arguments` are its further ones for the script, and `settings` its KEY=VALUE. Raises
        ConfigError if the run cannot work here.
        """
        missing = [each for each in self.libraries if not _is_installed(each.module)]
        if any(each.required for each in missing):
            raise ConfigError(
                f"this run imports {_module_names(missing)}, which this machine lacks",
                remedy=_how_to_install(missing),
            )
        found = []
        if missing:
            found.append(
                f"this run may import {_module_names(missing)}, which this machine lacks; "
                f"{_how_to_install(missing)}"
            )
        other = [
            each for each in self.libraries if each not in missing and _has_other_version(each)
        ]
        if other:
            versions = ", ".join(
                f"{each.distribution} {_version_of(each.distribution)} instead of {each.version}"
                for each in other
            )
            found.append(f"this machine has {versions}. If that fails, {_how_to_install(other)}")
        return [*found, *self._check_data(arguments), *self._check_settings(settings)]

    def _check_data(self, arguments: Sequence[str]) -> Iterator[str]:
        own = dict(option_values(arguments))
        for each in self.data:
            path = own.get(each.option, each.path) if each.option else each.path
            is_remote = path.replace("\\", "/").startswith("//")  # Windows would log in there
            if not (is_remote or os.path.exists(path)):
                remedy = "put your data there"
                if each.option:
                    remedy += f", or name it: decent join CODE -- {each.option} PATH"
                yield f"the script may read {path!r}, which is not in {Path.cwd()}; {remedy}"

    def _check_settings(self, settings: Sequence[str]) -> Iterator[str]:
        given = {each.partition("=")[0].strip().rpartition(".")[2] for each in settings}
        unset = {name: value for name, value in self.settings.items() if name not in given}
        if not unset:
            return
        theirs = ", ".join(f"{k} = {v!r}" if v else f"its own {k}" for k, v in unset.items())
        message = f"the inviting machine has {theirs}, and this machine needs its own path"
        remedy = "add " + " ".join(f"--set {name}=PATH" for name in unset)
        if self.needs_settings:
            raise ConfigError(message, remedy=remedy)
        yield f"{message}; {remedy}"


# libraries


def _is_installed(module: str) -> bool:
    """Return whether a top-level module can be imported."""
    return module in sys.modules or (module.isidentifier() and find_spec(module) is not None)


def _describe_libraries(modules: Sequence[str], required: set[str]) -> Iterator[RequiredLibrary]:
    """Yield a `RequiredLibrary`, with distribution name and version, for each top-level module.

    One that was installed from a folder or a URL gets no name: in an index, that name may belong to
    a stranger.
    """
    by_module: Mapping[str, list[str]] | None = None
    for module in modules:
        names = [module]
        if not _version_of(module):
            by_module = by_module or metadata.packages_distributions()  # takes a second
            names = [*{*by_module.get(module, [])}]
        if len(names) != 1 or not _is_from_package_index(names[0]):
            yield RequiredLibrary(module, module in required)
        else:
            yield RequiredLibrary(module, module in required, names[0], _version_of(names[0]))


def _libraries_beyond_dependencies(
    modules: Collection[str], known: Sequence[RequiredLibrary]
) -> list[RequiredLibrary]:
    """Return the libraries of `modules` that pip would not already install as dependencies."""
    public = sorted(each for each in modules if each[:1] != "_" and _is_installed(each))
    found = {canonicalize_name(e.distribution): e for e in _describe_libraries(public, set())}
    covered = _own_dependencies() | _with_dependencies(each.distribution for each in known)
    for name in found:
        if name not in covered:
            covered |= _with_dependencies([name]) - {name}
    return [library for name, library in found.items() if name and name not in covered]


def _own_dependencies() -> set[str]:
    """Return the distributions that are installed wherever decent is, such as torch."""
    return _with_dependencies(["decent", "torch", "pip", "setuptools"])


def _with_dependencies(distributions: Iterable[str]) -> set[str]:
    """Return these installed packages and their transitive dependencies, without extras."""
    found: set[str] = set()
    left = [*filter(None, distributions)]
    while left:
        name = canonicalize_name(left.pop())
        needs = None if name in found else _dependencies_of(name)
        if needs is not None:
            found.add(name)
            left += needs
    return found


@cache
def _dependencies_of(distribution: str) -> list[str] | None:
    """Return what a distribution needs on this system; None if it is not installed."""
    if not _version_of(distribution):
        return None
    names = []
    for text in metadata.requires(distribution) or ():
        with suppress(InvalidRequirement):
            needed = Requirement(text)
            if needed.marker is None or needed.marker.evaluate({"extra": ""}):
                names.append(needed.name)
    return names


def _is_from_package_index(distribution: str) -> bool:
    found = metadata.distribution(distribution)
    return not found.read_text("direct_url.json") or _is_from_public_channel(found)


def _is_from_public_channel(package: metadata.Distribution) -> bool:
    """Return whether conda has installed `package` from a public channel.

    Its direct_url.json then only names the folder in which it was built.
    """
    if (package.read_text("INSTALLER") or "").strip() != "conda":
        return False
    folder = canonicalize_name(f"/{package.name}-{package.version}.dist-info/")
    for prefix in Path(str(package.locate_file(""))).parents:
        for file in prefix.glob(f"conda-meta/*-{package.version}-*.json"):
            with suppress(OSError, KeyError, msgspec.DecodeError):
                record = msgspec.json.decode(file.read_bytes())
                if folder in canonicalize_name(" ".join(record["files"]).replace("\\", "/")):
                    return bool(PUBLIC_CHANNEL.search(record["url"]))
    return False


def is_version_pin(text: str) -> bool:
    """Return whether `text` is NAME==VERSION, except for "decent": on PyPI that is not ours."""
    return bool(PIN.fullmatch(text)) and not text.lower().startswith("decent==")


def _version_of(distribution: str) -> str:
    """Return an installed version without its build, such as +cpu; empty if there is none."""
    try:
        return metadata.version(distribution).partition("+")[0]
    except metadata.PackageNotFoundError, ValueError:
        return ""


def _has_other_version(library: RequiredLibrary) -> bool:
    """Return whether this machine has another major or minor version of a library."""
    ours = _version_of(library.distribution) if library.pin else ""
    return bool(ours) and ours.split(".")[:2] != library.version.split(".")[:2]


def _module_names(libraries: Sequence[RequiredLibrary]) -> str:
    return ", ".join(each.module for each in libraries)


def _how_to_install(libraries: Sequence[RequiredLibrary]) -> str:
    pins = [*dict.fromkeys(filter(None, (each.pin for each in libraries)))]
    unknown = [each for each in libraries if not each.pin]
    steps = []
    if unknown:
        steps.append(f"ask the person who has invited you for {_module_names(unknown)}")
    if pins:
        steps.append(f"run: {shell.quote(sys.executable, '-m', 'pip', 'install', *pins)}")
    return ", and ".join(steps)


# data


def data_name(file: Path, sources: Collection[str]) -> str | None:
    """Return the outermost folder around a data file that contains none of the `sources`.

    Without such a folder, return the file's own path. Return None for a file in a hidden folder,
    such as a cache.
    """
    if not file.is_relative_to(Path.cwd()):
        return str(file)
    path = file.relative_to(Path.cwd())
    if is_hidden(str(path.parent)) or path.parts[0] in NOT_DATA:
        return None
    for folder in reversed(path.parents[:-1]):
        if not any(Path(each).is_relative_to(folder) for each in sources):
            return folder.as_posix()
    return path.as_posix()


def _find_data(
    sources: Mapping[str, bytes], arguments: Sequence[str]
) -> Iterator[RequiredDataPath]:
    """Yield the strings in the source files and arguments that are paths of local data."""
    given = [RequiredDataPath(value, option) for option, value in option_values(arguments)]
    replaced = {each.option for each in given} - {""}
    written = [
        each
        for name, source in sources.items()
        if name.endswith(SUFFIXES)
        for each in _string_literals_in(parse_source(source, name))
        if each.option not in replaced
    ]
    written += [
        RequiredDataPath(value)
        for name, source in sources.items()
        if not name.endswith(SUFFIXES)
        for value in SETTING.findall(source.decode(errors="replace"))
    ]
    code = {part for name in sources for part in (name, name.partition("/")[0])}
    for each in (*given, *written):
        is_code = Path(each.path).as_posix().strip("/") in code | NOT_DATA
        if not is_code and _has_content(each.path) and not Path.cwd().is_relative_to(each.path):
            yield each


def _string_literals_in(tree: ast.Module) -> Iterator[RequiredDataPath]:
    """Yield each string literal in a module, with the command-line option that defaults to it."""
    options: dict[ast.AST, str] = {}
    for node in ast.walk(tree):  # a call comes before its arguments
        match node:
            case ast.Call(args=[*words], keywords=keywords):
                texts = [str(each.value) for each in words if isinstance(each, ast.Constant)]
                option = next((text for text in texts if text.startswith("--")), "")
                for keyword in keywords:
                    if option and keyword.arg == "default":
                        options |= dict.fromkeys(ast.walk(keyword), option)
            case ast.Constant(value=str(text)):
                yield RequiredDataPath(text, options.get(node, ""))


def _has_content(path: str) -> bool:
    """Return whether `path` is a file, or a folder that is not empty."""
    try:
        return Path(path).is_file() or any(Path(path).iterdir())
    except OSError, ValueError:
        return False
