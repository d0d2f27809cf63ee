"""The archives of files that releases wrote: `COMMIT.tar.xz` beside this file.

    python tests/formats/archives.py FOLDER/COMMIT    packs that folder
    tar -tf tests/formats/COMMIT.tar.xz               lists an archive; -xf unpacks it as COMMIT/

An archive holds only names and contents, so the same files give the same archive.
"""

import io
import lzma
import sys
import tarfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

HERE = Path(__file__).parent


def path_of(release: str) -> Path:
    """Return the archive of a release."""
    return HERE / f"{release}.tar.xz"


@cache
def read(release: str) -> Mapping[str, bytes]:
    """Return the content of each file of a release, by its path below the release's folder."""
    files = {}
    with tarfile.open(path_of(release)) as archive:
        for member in archive:
            file = archive.extractfile(member)
            assert file is not None, f"{member.name} is no file"
            files[member.name.removeprefix(f"{release}/")] = file.read()
    return files


def names(release: str) -> list[str]:
    """Return the files and folders at the top of a release's folder."""
    return sorted({path.partition("/")[0] for path in read(release)})


def unpack(release: str, parent: Path) -> Path:
    """Write the folder of a release in `parent`, and return it."""
    for name, content in read(release).items():
        file = parent / release / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return parent / release


def as_tar(release: str, files: Mapping[str, bytes]) -> bytes:
    """Return the uncompressed archive of these files: sorted, and without times and owners."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, content in sorted(files.items()):
            member = tarfile.TarInfo(f"{release}/{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def pack(folder: Path) -> Path:
    """Write the archive of the release whose commit is the name of `folder`, and return it."""
    found = [path for path in folder.rglob("*") if path.is_file()]
    files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in found}
    archive = path_of(folder.name)
    archive.write_bytes(lzma.compress(as_tar(folder.name, files), preset=6 | lzma.PRESET_EXTREME))
    return archive


if __name__ == "__main__":
    if len(sys.argv) != 2 or not any(Path(sys.argv[1]).glob("*")):
        sys.exit(f"give the folder with the files of a release\n\n{__doc__}")
    print(pack(Path(sys.argv[1]).resolve()))
