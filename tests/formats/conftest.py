"""Copies of the files that releases wrote, for tests to work in."""

import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from decent.files import digests
from formats import RELEASES, archives

Stored = Callable[[str, str], Path]


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the files of each release in a subfolder. No test may write to it."""
    folder = tmp_path_factory.mktemp("releases")
    for release in RELEASES:
        archives.unpack(release, folder)
    return folder


@pytest.fixture
def stored(unpacked: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stored:
    """A function that copies a file or folder of a release into the current folder, a new one."""
    monkeypatch.chdir(tmp_path)

    def copy(release: str, name: str) -> Path:
        source = unpacked / release / name
        copy_to = shutil.copytree if source.is_dir() else shutil.copy
        return Path(copy_to(source, tmp_path / name))

    return copy


def relocate(folder: Path) -> None:
    """Change the paths in a copied folder from /home/user to the folder that now contains it."""
    files = [*folder.rglob("*.json"), *folder.rglob("*.toml")]
    replace_text(files, "/home/user", folder.parent.as_posix())


def replace_text(files: Iterable[Path], old: str, new: str) -> None:
    """Replace a text in these files, and renew the digests of those that have one."""
    for file in files:
        text = file.read_text()
        if old in text:
            file.write_text(text.replace(old, new))
            if digests.digest_path(file).exists():
                digests.write_digest(file)
