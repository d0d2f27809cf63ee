"""Collects the source files that an invitation sends: the user's own code, and its settings."""

import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec

from decent.config import Config
from decent.errors import ConfigError
from decent.files import text_files
from decent.inputs import credentials, notebook
from decent.inputs.script import option_values
from decent.launcher.sites.private import is_private
from decent.runtime.shared.project import (
    MOST_IN_FOLDER,
    find_imports,
    package_of_file,
    source_file_of,
)

MAX_BYTES = 4_000_000
"""the limit on the total size of the source files"""
LARGEST_PACKAGE = 2_000_000
"""An editable package with more code is a library, such as a clone of diffusers."""
PACKAGES = "_packages"
"""the folder in which others receive the packages from outside the project"""
SETTINGS = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin")
NEXT_TO_SETTINGS = (*SETTINGS, ".json", ".md", "")
ABOUT_SETTINGS = re.compile(r"conf|cfg|setting|param|option|args", re.IGNORECASE)
START_EACH = "copy the files to all machines and start `decent worker` on each"


class ProjectFiles:
    """The user's source and configuration files that other machines need to run `config`.

    They are in the current folder, or in the script's if that is elsewhere. At first they are the
    modules that import statements name. If the run `is_private`, no file counts as settings.

    All methods raise ConfigError if a file has a secret.
    """

    def __init__(self, config: Config) -> None:
        self.is_private = is_private(config)
        self.files: dict[str, bytes] = {}
        """contents by path in the folder"""
        self.libraries: set[str] = set()
        """the top-level modules of others that the script was seen to import"""
        self.left_out: list[Path] = []
        """files that it was seen to read, and that are not sent"""
        self._folder = Path.cwd()
        self._command = config.script.package if config.script.command else ""
        self._packages: dict[str, Path | None] = {}  # on the import path, by name; None: a library
        self._large: list[Path] = []  # packages of the user's own that count as libraries
        if config.script.file is not None:
            script = Path(config.script.file).resolve()
            if not script.is_relative_to(self._folder):
                self._folder = script.parent
            self.add(Path(config.script.file))
        self.imports = find_imports(config, self._import_root_of)
        self.certain_imports = find_imports(config, self._import_root_of, always=True)
        for file in self.imports.own.values():
            self.add(file)

    def add(self, file: Path) -> str:
        """Add a file to be sent, and return its path relative to the project's folder.

        Raises ConfigError if the file is outside that folder.
        """
        name = self._path_in_project(file)
        if name is None:
            raise ConfigError(
                f"this run needs {file.resolve()}, but --invite sends only files in {self._folder}",
                remedy=f"copy it into that folder, or {START_EACH}",
            )
        if name not in self.files:
            self.files[name] = file.read_bytes()
            if notebook.is_notebook(file):
                self.files[name] = notebook.only_code(self.files[name], str(file))
            self._check_size()
            _check_source_has_no_secret(file, self.files[name])
        return name

    def _path_in_project(self, file: Path) -> str | None:
        path = Path(os.path.abspath(file))
        if not path.is_relative_to(self._folder):
            path = path.resolve()
        if path.resolve().is_relative_to(self._folder):
            return path.relative_to(self._folder).as_posix()
        for package in filter(None, self._packages.values()):
            if path.is_relative_to(package) and not package.is_relative_to(self._folder):
                return f"{PACKAGES}/{path.relative_to(package.parent).as_posix()}"
        return None

    def _check_size(self) -> None:
        size = sum(map(len, self.files.values()))
        if size > MAX_BYTES:
            largest = max(self.files, key=lambda name: len(self.files[name]))
            raise ConfigError(
                f"the source files of this run have more than the {MAX_BYTES / 1e6:g} MB that an "
                f"invitation sends. The largest is {largest}",
                remedy="keep data in other files, and name those with --send",
            )

    # packages on the import path

    @property
    def import_path(self) -> list[str]:
        """The project's folders that receiving machines have to add to `sys.path`."""
        homes = [each.parent for each in filter(None, self._packages.values())]
        for entry in (Path(each).resolve() for each in sys.path):
            if entry.is_relative_to(self._folder) and package_of_file(f"{entry}/any") is None:
                homes.append(entry)
        names = [self._path_in_project(home) or PACKAGES for home in homes]
        used = [
            name for name in names if any(Path(each).is_relative_to(name) for each in self.files)
        ]
        return [*dict.fromkeys(used)]

    def _import_root_of(self, name: str) -> Path | None:
        """Return the folder from which Python imports a top-level module of the user's own."""
        if name not in self._packages:
            package = _find_package(name)
            if package is not None and (name == self._command or _is_large_or_compiled(package)):
                self._large.append(package)
                package = None
            self._packages[name] = package
        package = self._packages[name]
        return None if package is None else package.parent

    # what the script was seen to read

    def add_opened(self, paths: Iterable[str]) -> None:
        """Add the code and the settings among the files that the script has opened."""
        for path in map(source_file_of, paths):
            library = package_of_file(path)
            file = Path(path).resolve()
            if library is not None:
                self.libraries.add(library)
            elif file.is_file():
                if file.suffix == ".py" and not file.is_relative_to(self._folder):
                    self._import_root_of(_top_level_name(file))
                if not any(map(file.is_relative_to, self._large)):
                    self._add_if_source(Path(path))

    def _add_if_source(self, file: Path) -> None:
        name = self._path_in_project(file)
        if name is not None and not is_hidden(name) and self._is_source(file, name):
            self.add(file)
        elif name not in self.files and (name or file.is_relative_to(Path.cwd())):
            self.left_out.append(file)

    def _is_source(self, file: Path, name: str) -> bool:
        """Return whether a file is code or configuration. Files next to data, such as labels or a
        model's description, count as data."""
        if file.suffix == ".py" or self.is_private:
            return file.suffix == ".py"
        if file.suffix == ".json":
            is_named = "/" not in name or ABOUT_SETTINGS.search(name)
            if not (is_named and _looks_like_config_file(file)):
                return False
        elif file.suffix not in SETTINGS or file.stat().st_size > MAX_BYTES / 10:
            return False
        kinds = [each.suffix for each in file.parent.iterdir() if each.is_file()]
        if "/" not in name or ".py" in kinds:
            return True
        is_few = len(kinds) < MOST_IN_FOLDER or bool(ABOUT_SETTINGS.search(name))
        return is_few and all(each in NEXT_TO_SETTINGS for each in kinds)


def _check_source_has_no_secret(file: Path, data: bytes) -> None:
    if notebook.is_notebook(file):
        for cell in notebook.parse_cells(data, str(file)):
            place = file.with_name(f"{file.name}, cell {cell.number}")
            secrets = credentials.find_secrets_in_cell(
                cell.source, notebook.is_shell_cell(cell.source)
            )
            check_no_secret(place, cell.source, secrets)
    else:
        text = text_files.searchable(data)
        check_no_secret(file, text, credentials.find_secrets(text, is_code=file.suffix == ".py"))


def check_no_secret(file: Path, text: str, secrets: Iterator[credentials.Secret]) -> None:
    """Raise ConfigError if there are `secrets` in the `text` of a file that would be sent."""
    found = credentials.first_line_with_secret(secrets, text)
    if found is not None:
        line, what = found
        shown = file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file
        raise ConfigError(
            f"{shown}, line {line}, has {what}, and the invitation would send it to others",
            remedy="remove it, and use an environment variable such as HF_TOKEN. If anybody may "
            f'know it, add the comment "{credentials.ALLOWED}" to that line',
        )


def is_hidden(name: str) -> bool:
    """Return whether a relative path is, or is in, a hidden file or Python's cache."""
    return any(part.startswith(".") or part == "__pycache__" for part in Path(name).parts)


def settings_files(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the arguments of a script that name a file with its settings, and not with its data."""
    for option, value in option_values(arguments):
        file = Path(value)
        if not os.path.isfile(file):
            continue
        may_be_settings = file.suffix == ".json" and ("config" in option or not option)
        if file.suffix in (*SETTINGS, ".py") or (may_be_settings and _looks_like_config_file(file)):
            yield value


def _looks_like_config_file(file: Path) -> bool:
    """Return whether a JSON file looks like a configuration: a small object without long lists."""
    if file.stat().st_size >= 20_000:
        return False
    text = text_files.searchable(file.read_bytes())
    try:
        values = msgspec.json.decode(text, type=dict[str, Any]).values()
    except msgspec.DecodeError:
        return False
    return not any(isinstance(each, list) and len(str(each)) > 500 for each in values)


def _find_package(name: str) -> Path | None:
    """Return the file or folder of a top-level module; None if it is missing, or a library's."""
    if name in sys.stdlib_module_names or not name.isidentifier():
        return None
    with suppress(ImportError, ValueError):
        spec = find_spec(name)
        places = [*(spec.submodule_search_locations or [spec.origin or ""])] if spec else []
        if places and places[0] and package_of_file(os.path.join(places[0], "")) is None:
            return Path(places[0]).resolve()
    return None


def _is_large_or_compiled(package: Path) -> bool:
    """Return whether a package is too large to be sent, or has compiled parts."""
    if package.is_file():
        return package.suffix != ".py"
    if not (package / "__init__.py").is_file():  # any folder can be imported, also one of data
        return False
    files = [*package.rglob("*")]
    size = sum(each.stat().st_size for each in files if each.suffix == ".py" and each.is_file())
    return size > LARGEST_PACKAGE or any(each.suffix in (".so", ".pyd") for each in files)


def _top_level_name(file: Path) -> str:
    """Return the name of the outermost package around a module, or else its own."""
    while (file.parent / "__init__.py").is_file() and file.parent != file:
        file = file.parent
    return file.stem
