"""Lists the data files that `--send` transfers to other machines, and validates their paths."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Annotated

import msgspec

from decent.errors import ConfigError, DamagedFile
from decent.files import text_files
from decent.files.run_folder import RunFolder
from decent.inputs import credentials
from decent.inputs.script import option_values
from decent.launcher.friends.project import SETTINGS, check_no_secret, is_hidden
from decent.system import LINUX, WINDOWS

Size = Annotated[int, msgspec.Meta(ge=0, le=2**60)]
OUTSIDE = "_data"
"""the folder in which others receive data from outside the current one"""
CHECKED_BYTES = 1 << 16
"""A text file up to this size is checked for secrets."""
CHECKED_BY_NAMES = (*SETTINGS, ".sh", ".env")
CODE = ".py", ".pyc", ".pyw", ".so", ".pyd"
"""Such files are never data: a friend has to see them before they can be imported."""
_RUN = RunFolder(Path())
KEYS_OF_RUNS = _RUN.invitation.name, _RUN.relays.name, _RUN.secret.name, _RUN.keyring.name
NOT_ON_WINDOWS = re.compile(
    r'.*[<>:"|?*].*|.*[. ]|(?:con|prn|aux|nul|conin\$|conout\$|(?:com|lpt)[0-9¹²³]) *(?:\..*)?',
    re.IGNORECASE,
)


class DataFile(msgspec.Struct, frozen=True, array_like=True):
    """A data file to transfer. `name` is its path on the receiving machine."""

    name: str
    size: Size
    changed_s: Annotated[int, msgspec.Meta(ge=0, le=2**33)]


class SentPath(msgspec.Struct, frozen=True):
    """A file or folder that is given with `--send`, and its number of `files` and `size` in bytes.

    `name` is its path on other machines. `option` is the script's option that has it as its value,
    such as --data.
    """

    name: str
    files: Size
    size: Size
    option: str = ""

    def __str__(self) -> str:
        count = f"{self.files:,} files, " if self.files > 1 else ""
        return f"{text_files.make_printable(self.name)} ({count}{format_size(self.size)})"

    def contains(self, name: str) -> bool:
        """Return whether the path `name` is the file that is sent, or inside the sent folder."""
        return name == self.name or name.startswith(f"{self.name}/")


class OutgoingFiles:
    """The data files that `--send` offers to other machines: those below `paths`.

    Raises ConfigError if a path cannot be sent, or a file has a secret.
    """

    def __init__(self, paths: Iterable[Path], arguments: Sequence[str] = ()) -> None:
        self.shipments: list[SentPath] = []
        self.files: list[DataFile] = []
        self.sources: list[str] = []
        """where each of the files is on this machine"""
        self.code: list[Path] = []
        """Python files below the paths, which are sent as source files"""
        self.left_out: list[str] = []
        """hidden files, links that lead elsewhere, and the like"""
        self._names: dict[Path, str] = {}
        roots = sorted({Path(os.path.abspath(each)) for each in paths})
        for root in roots:
            if self.path_at_receiver(root) is None:
                self._add_path(root, arguments)
        self.listing = msgspec.msgpack.encode(self.files)

    @property
    def digest(self) -> str:
        """The digest of the list of files, or an empty text if no files are sent."""
        return digest_of_listing(self.listing) if self.files else ""

    def path_at_receiver(self, path: str | Path) -> str | None:
        """Return the path that a sent file or folder has on receiving machines; None if unsent."""
        absolute = Path(os.path.abspath(path))
        for root, name in self._names.items():
            if absolute.is_relative_to(root):
                return (name / PurePosixPath(*absolute.relative_to(root).parts)).as_posix()
        return None

    def _add_path(self, root: Path, arguments: Sequence[str]) -> None:
        shown = os.path.relpath(root) if root.is_relative_to(Path.cwd()) else root
        if not root.exists():
            raise ConfigError(f"--send {shown}: no such file or folder", remedy="check the path")
        if Path.cwd().is_relative_to(root.resolve()):
            raise ConfigError(
                f"--send {shown} would send everything in {root}",
                remedy="name the files and folders with the data. The code is sent anyway",
            )
        name = f"{OUTSIDE}/{len(self._names)}/{root.name}"
        if root.is_relative_to(Path.cwd()):
            name = root.relative_to(Path.cwd()).as_posix()
        self._names[root] = name
        first = len(self.files)
        for source in self._walk(root, root.resolve()):
            if source.suffix == ".py" and source.resolve().is_relative_to(Path.cwd()):
                self.code.append(source)
            elif source.suffix.lower() in CODE:
                self.left_out.append(str(self.path_at_receiver(source)))
            else:
                self._add_file(source)
        added = self.files[first:]
        if not added and any(each.is_relative_to(root) for each in self.code):
            return
        if not added:
            raise ConfigError(f"--send {shown} has no file to send", remedy="check the path")
        values = option_values(arguments)
        option = next((key for key, value in values if self.path_at_receiver(value) == name), "")
        self.shipments.append(SentPath(name, len(added), sum(each.size for each in added), option))

    def _walk(self, path: Path, root: Path) -> Iterator[Path]:
        if path.is_file():
            yield path
            return
        if not path.is_dir():
            self.left_out.append(str(self.path_at_receiver(path)))
            return
        for each in sorted(path.iterdir()):
            is_bad_link = each.is_symlink() and not (
                each.is_file() and each.resolve().is_relative_to(root)
            )
            if is_bad_link or is_hidden(each.name) or each.name in KEYS_OF_RUNS:
                self.left_out.append(str(self.path_at_receiver(each)))
            else:
                yield from self._walk(each, root)

    def _add_file(self, source: Path) -> None:
        name = str(self.path_at_receiver(source))
        if not is_valid_name(name):
            raise ConfigError(f"the file name {name!r} cannot be sent", remedy="rename the file")
        status = source.stat()
        with source.open("rb") as file:  # so a file that cannot be read is an error at once
            content = file.read() if status.st_size <= CHECKED_BYTES else b""
        if content and text_files.is_text(content):
            text = text_files.searchable(content)
            if source.name.endswith(CHECKED_BY_NAMES):
                check_no_secret(source, text, credentials.find_secrets(text))
            else:
                check_no_secret(source, text, credentials.find_tokens_by_pattern(text))
        self.files.append(DataFile(name, status.st_size, min(max(0, int(status.st_mtime)), 2**33)))
        self.sources.append(str(source))


def digest_of_listing(listing: bytes) -> str:
    return hashlib.sha256(listing).hexdigest()


def is_valid_name(name: str) -> bool:
    """Return whether a path stays inside a folder, on every system."""
    parts = name.split("/")
    has_drive = re.match(r"[A-Za-z]:", name)
    is_plain = all(part not in ("", ".", "..") and "\\" not in part for part in parts)
    return is_plain and not has_drive and not re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", name)


def check_names(names: Iterable[str], on_windows: bool = WINDOWS, has_cases: bool = LINUX) -> None:
    """Raise DamagedFile if received file names are unsafe, or collide on this file system.

    `has_cases` says whether the file system is case-sensitive.
    """
    files: set[str] = set()
    folders: set[str] = set()
    remedy = "ask the person who has invited you to rename it"
    for name in names:
        if not is_valid_name(name):
            raise DamagedFile(f"this run sends a file with an invalid path, {name!r}")
        if on_windows and any(map(NOT_ON_WINDOWS.fullmatch, name.split("/"))):
            raise DamagedFile(f"this run sends {name!r}, a name that Windows forbids", "", remedy)
        key = name if has_cases else name.casefold()
        parents = {key[: found.start()] for found in re.finditer("/", key)}
        if key in files or key in folders or not parents.isdisjoint(files):
            raise DamagedFile(
                f"this run sends two files whose paths collide at {name!r}", "", remedy
            )
        files.add(key)
        folders |= parents


def received_file_path(folder: Path, name: str) -> Path:
    """Return the path of a received file in `folder`. Raises DamagedFile if it has a symlink."""
    path = folder
    for part in name.split("/"):
        path = path / part
        if path.is_symlink():
            raise DamagedFile(f"cannot write {name!r}: {path} is a symlink", remedy="remove it")
    return path


def format_size(size: float) -> str:
    """Return a number of bytes for people, such as "1.5 GB"."""
    for unit, name in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if size >= unit:
            return f"{size / unit:.1f} {name}"
    return f"{size:.0f} bytes"
