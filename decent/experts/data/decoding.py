"""Decodes images into an archive of bytes, which `sources` maps into memory.

    photos/cat/1.jpg, photos/dog/old/2.png, …    →    x uint8 [n, 3, H, W], labels [n], names, texts

Every image is converted to red, green and blue as a viewer shows it: rotated upright, and on white
where it is transparent. Files that cannot be decoded are counted and reported, with the reason. The
images come from a folder, from `archives` (zip and tar files) or from `hub`.
"""

import os
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from io import BytesIO
from itertools import batched
from math import inf
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image as pillow
from PIL import ImageOps, UnidentifiedImageError

from decent import compat
from decent.errors import TaskError
from decent.experts.data import layout
from decent.files import text_files
from decent.files.writing import replacing_atomically

FILE = "images.npz"
BATCH = 64
"""images that are decoded together"""
NAMED = 3
"""number of skipped files that are named"""
TEXT_BYTES = 1 << 26
"""larger files are not read as captions"""
HEIF = (".heic", ".heif")
Image = NDArray[np.uint8]
"""[3, H, W]"""
Fit = int | Callable[[int, int], tuple[int, int]]
"""the side of a square, or a function from an image's width and height to the new ones"""
Tell = Callable[..., object]
"""is called with a message about the progress, or with one that stays visible (`lasting`)"""


class ImageFile(NamedTuple):
    """A file that should be an image."""

    name: str
    file: Path | bytes | Callable[[], bytes]
    label: str = ""
    """empty if there is no label"""
    text: str = ""
    """the caption"""
    test: bool = False
    """for the test, not for training"""


def ignore_message(text: str, lasting: bool = False) -> None:
    """Ignore a message."""


def write_image_archive(
    items: Iterable[ImageFile],
    source: str,
    out: Path,
    tell: Tell = ignore_message,
    begin: Callable[[tuple[int, ...]], object] = lambda shape: None,
    captions: bool = False,
    size: int = 0,
) -> None:
    """Decode the images `items`, and write them atomically to the archive `out`.

    `source` names them in messages.

    With a `size`, images are scaled to that height and width, and the longer side is cut off
    equally at both ends. `begin` is called with the shape of the first image, before the others are
    decoded.

    Raises TaskError if there are no images, if their sizes differ and no `size` is given, and if
    `captions` are required but one is missing.
    """
    if size < 0:
        raise TaskError(f"data.options.size = {size} is not a number of pixels")
    out.parent.mkdir(parents=True, exist_ok=True)
    shape: tuple[int, ...] = ()
    with TemporaryFile(dir=out.parent) as train_file, TemporaryFile(dir=out.parent) as test_file:
        train = _DecodedSplit(train_file)
        test = _DecodedSplit(test_file)
        for item, image in decode_all(items, source, size, tell):
            if not shape:
                shape = image.shape
                begin(shape)
            _check_image(item, image.shape, shape, captions)
            (test if item.test else train).add(item, image)
        arrays = {"x": train.pixels(shape), **_label_arrays(train.items, test.items)}
        if test.items:
            arrays["test_x"] = test.pixels(shape)
        if captions:
            arrays["texts"] = np.array([item.text.encode() for item in train.items])
        with replacing_atomically(out) as temporary, temporary.open("wb") as archive:
            np.savez(archive, **compat.add_format_number(arrays))


class _DecodedSplit:
    """The decoded images of the training or test split. Their pixels are in `file`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.items: list[ImageFile] = []

    def add(self, item: ImageFile, image: Image) -> None:
        self.items.append(item._replace(file=b""))
        self._file.write(image.data)

    def pixels(self, shape: tuple[int, ...]) -> NDArray[np.uint8]:
        """Return all images [n, *shape], mapped into memory."""
        self._file.flush()
        return np.memmap(self._file, np.uint8, "r", shape=(len(self.items), *shape))


def _label_arrays(train: Sequence[ImageFile], test: Sequence[ImageFile]) -> dict[str, Any]:
    """Return `labels` [n], their `names`, and `test_labels`; nothing if an image has no label."""
    given = [item.label for item in (*train, *test)]
    if "" in given:
        return {}
    # numbers by their value, then words
    names = sorted({*given}, key=lambda name: (int(name) if name.isdecimal() else inf, name))
    numbers = {name: number for number, name in enumerate(names)}
    labels = np.array([numbers[name] for name in given])
    found: dict[str, Any] = {"labels": labels[: len(train)], "names": np.array(names)}
    if test:
        found["test_labels"] = labels[len(train) :]
    return found


def _check_image(
    item: ImageFile, size: tuple[int, ...], expected: tuple[int, ...], captions: bool
) -> None:
    if captions and not item.text and not item.test:
        caption = Path(item.name).with_suffix(".txt")
        raise TaskError(
            f"{item.name} has no caption",
            remedy=f"write one to {caption} or to metadata.jsonl, name the column of a data set "
            "with data.options.text, or leave out data.text",
        )
    if size != expected:
        (height, width), (high, wide) = size[1:], expected[1:]
        raise TaskError(
            f"{item.name} has {width} × {height} pixels, but others have {wide} × {high}",
            remedy="scale all to one size, such as --set data.options.size=32",
        )


# folders


def find_images(folder: Path, tell: Tell = ignore_message) -> list[ImageFile]:
    """Return the images in `folder` and its subfolders, with their labels and captions."""
    files = {
        standard_path(file.relative_to(folder).as_posix()): file for file in visible_files(folder)
    }
    texts = {
        name: file.read_bytes()
        for name, file in files.items()
        if layout.is_annotation_file(name) and file.stat().st_size <= TEXT_BYTES
    }
    found = layout.annotate_images(files, texts)
    for remark in found.remarks:
        tell(remark, lasting=True)
    return [ImageFile(each.path, files[each.path], *each[1:]) for each in found.images]


def visible_files(folder: Path) -> Iterator[Path]:
    """Yield the files in `folder` that are not hidden, each once even if links form a loop."""
    seen = set[tuple[int, int]]()
    for here, folders, names in os.walk(folder, followlinks=True):
        found = os.stat(here)
        if (found.st_dev, found.st_ino) in seen:
            folders.clear()
            continue
        seen.add((found.st_dev, found.st_ino))
        folders[:] = sorted(name for name in folders if not layout.is_hidden(name))
        yield from (Path(here, name) for name in sorted(names) if not layout.is_hidden(name))


def standard_path(name: str) -> str:
    """Normalise a relative path's separators and Unicode form, which differ between systems."""
    return text_files.normalise_text(name.replace("\\", "/")).removeprefix("./")


# decoding


def decode_all(
    items: Iterable[ImageFile], source: str, size: Fit, tell: Tell
) -> Iterator[tuple[ImageFile, Image]]:
    """Decode `items` in threads, and yield each with its pixels. Skip and report unreadable files.

    Raises TaskError at the end if there was no image to train on.
    """
    skipped = dict[str, str]()  # reasons by name
    can_train = False
    whole = f" of {len(items):,}" if isinstance(items, list) else ""
    with suppress(ImportError):  # for the photographs of iPhones
        import pillow_heif

        pillow_heif.register_heif_opener()
    with ThreadPoolExecutor(os.cpu_count()) as pool, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Pillow warns of large images and odd headers

        done = 0
        for some in batched(items, BATCH, strict=False):
            tell(f"reading {source}: {done:,}{whole} images")
            for item, image in zip(some, pool.map(partial(_decode_item, size), some), strict=True):
                if isinstance(image, str):
                    skipped[item.name] = image
                else:
                    can_train |= not item.test
                    yield item, image
            done += len(some)
    if skipped:
        listed = [f"{name} ({why})" for name, why in [*skipped.items()][:NAMED]]
        if len(skipped) > NAMED:
            listed.append("…")
        tell(f"skipped {len(skipped):,} of {done:,} images: {', '.join(listed)}", lasting=True)
    if skipped and not can_train:
        reason, _ = Counter(skipped.values()).most_common(1)[0]
        raise TaskError(f"none of the {len(skipped):,} images in {source} can be read: {reason}")
    if not can_train:
        remedy = "give a folder of images, or of folders with images"
        raise TaskError(f"{source} contains no images", remedy=remedy)


def _decode_item(size: Fit, item: ImageFile) -> Image | str:
    """Decode an item, or return why not: it is no image, damaged, or suspiciously large."""
    try:
        return decode(item.file() if callable(item.file) else item.file, size)
    except Exception as error:  # damaged files make Pillow raise many kinds of errors
        if item.name.lower().endswith(HEIF) and "pillow_heif" not in sys.modules:
            return "HEIC photographs need a package: pip install pillow-heif"
        if isinstance(error, UnidentifiedImageError):
            return "not an image that Pillow knows"
        return " ".join(str(error).split())[:100] or type(error).__name__


def decode(file: Path | bytes, size: Fit = 0) -> Image:
    """Decode the image in `file`; see `write_image_archive` for `size`."""
    with pillow.open(BytesIO(file) if isinstance(file, bytes) else file) as whole:
        if size:
            side = size if isinstance(size, int) else max(size(*whole.size))
            whole.draft(None, (2 * side, 2 * side))  # a smaller JPEG is decoded faster
        image = ImageOps.exif_transpose(whole)
        if image.mode == "F":
            raise ValueError("floating-point images are not supported: their range is unknown")
        if image.mode.startswith("I"):  # 16 bits
            image = pillow.fromarray((np.asarray(image).clip(0, 65535) >> 8).astype(np.uint8))
        image = image.convert("RGBA")
        if size:
            sides = (size, size) if isinstance(size, int) else size(*image.size)
            image = ImageOps.fit(image, sides)
        page = pillow.new("RGBA", image.size, "white")
        shown = pillow.alpha_composite(page, image).convert("RGB")
    return np.ascontiguousarray(np.asarray(shown).transpose(2, 0, 1))
