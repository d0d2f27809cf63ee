"""Images in zip files, and in tar files of any layout, such as those of webdataset.

    shard-000.tar:  000.png  000.cls  000.txt  001.jpg  …

What the files mean is found out by `layout`. The images are read one after the other, so all of
them together may be larger than the memory.
"""

import tarfile
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from decent.errors import TaskError
from decent.experts.data import layout
from decent.experts.data.decoding import ImageFile, Tell, ignore_message, standard_path

ZIP = ".zip"
TAR = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
TAR_BLOCK_BYTES = 512
"""bytes of a block of a tar file"""


def is_archive(path: Path) -> bool:
    """Return whether `path` is the name of a zip or tar file."""
    return path.name.lower().endswith((ZIP, *TAR))


def find_archives(folder: Path) -> list[Path]:
    """Return the zip and tar files in `folder`, sorted by name."""
    return sorted(path for path in folder.iterdir() if is_archive(path) and path.is_file())


def read_archives(paths: Sequence[Path], tell: Tell = ignore_message) -> Iterable[ImageFile]:
    """Return the images in one zip file, or in one or more tar files."""
    with TaskError.about(paths[0], remedy="copy or download the file again"):
        if paths[0].name.lower().endswith(ZIP):
            if len(paths) > 1:
                tell(
                    f"only {paths[0].name} is read, of {len(paths)} archives in this folder. "
                    "Unpack them to use all",
                    lasting=True,
                )
            return _images_in_zip(paths[0], tell)
    return _images_in_tars(paths, tell)


def _images_in_zip(path: Path, tell: Tell) -> list[ImageFile]:
    whole = zipfile.ZipFile(path)
    members = {standard_path(each.filename): each for each in whole.infolist() if not each.is_dir()}
    texts = {
        name: whole.read(each) for name, each in members.items() if layout.is_annotation_file(name)
    }
    found = layout.annotate_images(members, texts)
    for remark in found.remarks:
        tell(remark, lasting=True)
    return [
        ImageFile(each.path, partial(whole.read, members[each.path]), *each[1:])
        for each in found.images
    ]


def _images_in_tars(shards: Sequence[Path], tell: Tell) -> Iterator[ImageFile]:
    """Read the names and texts in all `shards`, then yield the images one after the other."""
    names = list[str]()
    texts = dict[str, bytes]()
    for shard in shards:
        with TaskError.about(shard, remedy="copy or download the tar file again"):
            for name, read in _archive_files(shard):
                names.append(name)
                if layout.is_annotation_file(name):
                    texts[name] = read()
    found = layout.annotate_images(names, texts, shards=True)
    for remark in found.remarks:
        tell(remark, lasting=True)
    images = {each.path: each for each in found.images}
    for shard in shards:
        for name, read in _archive_files(shard):
            if name in images:
                yield ImageFile(name, read(), *images[name][1:])


def _archive_files(shard: Path) -> Iterator[tuple[str, Callable[[], bytes]]]:
    """Yield the path of each file in `shard`, as SHARD/NAME, and a function that reads the file.

    Raises ValueError if the tar file is incomplete.
    """
    with tarfile.open(shard) as tar:
        for member in tar:
            if member.isfile():
                file = tar.extractfile(member)
                assert file is not None
                yield f"{shard.name}/{standard_path(member.name)}", file.read
        assert tar.fileobj is not None
        tar.fileobj.seek(tar.offset)
        if (
            len(tar.fileobj.read(TAR_BLOCK_BYTES)) < TAR_BLOCK_BYTES
        ):  # tarfile takes a cut file for a complete one
            raise ValueError("unexpected end of data")
