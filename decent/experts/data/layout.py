"""Finds out what the files of an image collection mean: which are images, and the class, the
caption and the part (training or test) of each. No file is opened here.

    photos/train/cat/1.jpg      an image to train on, of the class "cat"
    photos/train/cat/1.txt      its caption; also 1.caption, or a line in metadata.jsonl or .csv
    photos/test/cat/2.jpg       an image for the test

Folders are classes if every image is in one. Folders that hold everything, those of cameras, and
the names of parts (train, test, validation and the like) are not. Paths use "/".
"""

import posixpath
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decent.experts.data import metadata
from decent.files import text_files
from decent.files.text_files import FOR_TEST, FOR_TRAINING
from decent.inputs.tables.notes import Notes

SUFFIXES = (
    *(".apng", ".avif", ".bmp", ".dib", ".gif", ".heic", ".heif", ".ico", ".j2k", ".jfif", ".jp2"),
    *(".jpe", ".jpeg", ".jpg", ".pbm", ".pgm", ".png", ".pnm", ".ppm", ".psd", ".sgi", ".tga"),
    *(".tif", ".tiff", ".webp"),
)
"""of files that are images"""
CAPTIONS = (".txt", ".caption")
LABEL = ".cls"
SHOWN = 5
"""names that a remark lists"""
OF_SYSTEMS = (
    *("__macosx", "@eadir", "$recycle.bin", "system volume information", "lost+found"),
    *("thumbs.db", "ehthumbs.db", "desktop.ini"),
)
"""files and folders that operating systems and file servers create"""
OF_CAMERAS = re.compile(r"DCIM|Camera( Roll)?|[1-9]\d\d(?=\d*[A-Z_])[A-Z0-9_]{5}")
"""such as DCIM/100CANON, by the rules for cameras (DCF)"""
KINDS_OF_MASKS = (
    "seg|segmentation|masks?|masklabel|condlabel|matte|alpha|trimap|depth|normals?|edges?|canny|"
    "pose|gt|label"
)
MASKS = re.compile(rf"[._ -]({KINDS_OF_MASKS})(?:_\d)?$|(?<![^/])({KINDS_OF_MASKS})[_-]")
"""the part of a stem like 1.seg, 1_mask or mask_1, whose files describe the image 1.png"""
IMAGE_FOLDERS = {"images", "image", "img", "imgs", "jpegimages", "rgb"}
MASK_FOLDERS = {
    *("masks", "mask", "annotations", "segmentation", "segmentations", "segmentationclass", "gt"),
    *("segmentationobject", "labels", "ground_truth", "alpha", "depth", "conditioning_images"),
}
"""next to a folder of images, images of the same names that describe them"""


class AnnotatedImage(NamedTuple):
    """An image's path in a data set, with its label, caption and split."""

    path: str
    label: str = ""
    """empty if it has no class"""
    text: str = ""
    """its caption"""
    test: bool = False


@dataclass
class ImageCollection:
    """The images of a collection in the order of their paths, and remarks for the user."""

    images: list[AnnotatedImage] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


def is_hidden(path: str) -> bool:
    """Return whether `path` is hidden, or belongs to an operating system."""
    parts = path.split("/")
    return any(part.startswith(".") or part.lower() in OF_SYSTEMS for part in parts)


def is_annotation_file(path: str) -> bool:
    """Return whether `path` names a caption, label or metadata file."""
    return posixpath.basename(path) in metadata.FILES or path.lower().endswith((*CAPTIONS, LABEL))


def annotate_images(
    paths: Iterable[str], texts: Mapping[str, bytes], shards: bool = False
) -> ImageCollection:
    """Find the images among `paths`, with their labels, captions and splits.

    `texts` has the contents of all text files.

    With `shards`, the first part of each path is the name of a tar file.
    """
    found = ImageCollection()
    files = sorted(path for path in paths if not is_hidden(path))
    images = _image_files(files)
    own = _CaptionsAndLabels(texts, images, found)
    used = {*images, *own.used}
    _note_ignored_files([path for path in files if path not in used], found)
    folders = [path.split("/")[:-1] for path in images]
    tests = [False] * len(images)
    if shards:
        names = [re.split(r"[^a-z]", folder.pop(0).lower())[0] for folder in folders]
        tests = _test_folders(names) or tests
    labels, in_folders = _labels_and_splits(folders)
    if in_folders:
        tests = in_folders
    given = [own.label(path) for path in images]
    _note_odd_labels(images, given, found)
    if all(given):
        labels = given
    elif any(labels):
        names = [*dict.fromkeys(labels)]
        listed = ", ".join(names[:SHOWN]) + (", …" if len(names) > SHOWN else "")
        found.remarks.append(f"the folders are {len(names):,} classes: {listed}")
    for path, label, test in zip(images, labels, tests, strict=True):
        found.images.append(AnnotatedImage(path, label, own.caption(path), test))
    if any(tests):
        found.remarks.append(
            f"{sum(tests):,} of {len(images):,} images are in folders for a test, and are not "
            "trained on"
        )
    return found


def _image_files(files: Sequence[str]) -> list[str]:
    """Return the files that are images by their names; without any, those without a suffix."""
    images = [path for path in files if _suffix(path) in SUFFIXES]
    if not images:
        return [path for path in files if not _suffix(path)]
    stems = {_stem(path).lower() for path in images}
    return [path for path in images if not _is_mask(_stem(path).lower(), stems)]


def _is_mask(stem: str, stems: set[str]) -> bool:
    """Return whether `stem` names a mask or depth map of another image in `stems` (lower case)."""
    if any(stem[: each.start()] + stem[each.end() :] in stems for each in MASKS.finditer(stem)):
        return True
    parts = MASKS.sub("", stem, 1).split("/")
    for place, part in enumerate(parts[:-1]):
        if part in MASK_FOLDERS:
            return any(
                "/".join([*parts[:place], name, *parts[place + 1 :]]) in stems
                for name in IMAGE_FOLDERS
            )
    return False


def _note_ignored_files(others: Sequence[str], collection: ImageCollection) -> None:
    if not others:
        return
    kinds = Counter(_suffix(path) or "without a suffix" for path in others)
    listed = ", ".join(f"{count:,} {kind}" for kind, count in kinds.most_common(SHOWN))
    collection.remarks.append(f"ignored {len(others):,} files that are not images: {listed}")


def _note_odd_labels(
    images: Sequence[str], labels: Sequence[str], collection: ImageCollection
) -> None:
    """Add a note for the user if some images lack a label, or two labels look alike."""
    if any(labels) and not all(labels):
        collection.remarks.append(
            f"ignored all given labels, because {labels.count(''):,} images have none, such as "
            f"{images[labels.index('')]}"
        )
        return
    spellings: dict[str, str] = {}
    for label in dict.fromkeys(labels):
        plain = unicodedata.normalize("NFKC", label).casefold().rstrip(".,;")
        other = spellings.setdefault(plain, label)
        if other != label:
            collection.remarks.append(f"the labels {other!r} and {label!r} are two classes")
            return


# folders


def _labels_and_splits(folders: Sequence[Sequence[str]]) -> tuple[list[str], list[bool]]:
    """Infer from its folders each image's label, and whether it is in the test split.

    The second list is empty if the folders name no splits.
    """
    rest = [list(folder) for folder in folders]
    tests: list[bool] = []
    while rest and all(rest):
        names = {folder[0] for folder in rest}
        parts = [] if tests else _test_folders([folder[0].lower() for folder in rest])
        if parts:
            tests = parts
        elif len(names) > 1 and not all(OF_CAMERAS.fullmatch(name) for name in names):
            break
        rest = [folder[1:] for folder in rest]
    if not rest or not all(rest):
        return [""] * len(folders), tests
    if not tests and all(len(folder) > 1 for folder in rest):  # cat/train, cat/test, dog/train, …
        tests = _test_folders([folder[1].lower() for folder in rest])
    return [folder[0] for folder in rest], tests


def _test_folders(names: Sequence[str]) -> list[bool]:
    """Return whether each folder name means a test split; empty unless they are split names."""
    if not FOR_TRAINING & {*names} or not {*names} <= FOR_TRAINING | FOR_TEST:
        return []
    return [name in FOR_TEST for name in names]


# captions and labels


class _CaptionsAndLabels:
    """Finds captions and labels of `images` in the contents of text files."""

    def __init__(
        self, texts: Mapping[str, bytes], images: Sequence[str], found: ImageCollection
    ) -> None:
        stems = {_stem(path) for path in images}
        self._captions: dict[str, str] = {}  # by the stem of the image
        self._labels: dict[str, str] = {}
        self._rows: dict[str, dict[str, Any]] = {}  # by the image's path
        self.used: set[str] = set()
        for path in sorted(texts, key=lambda path: (_suffix(path) != CAPTIONS[0], path)):
            is_table = posixpath.basename(path) in metadata.FILES
            if not is_table and _stem(path) not in stems:
                continue
            text = text_files.normalise_text(text_files.decode(texts[path], path))
            if is_table:
                notes = Notes()
                self._rows |= metadata.read(path, text, notes)
                if notes.counts:
                    found.remarks.append(f"{path} has {notes.describe()}")
            elif _suffix(path) == LABEL:
                self._labels[_stem(path)] = text.strip()
            else:
                self._captions.setdefault(_stem(path), text.strip())
            self.used.add(path)
        columns = {name: None for row in self._rows.values() for name in row}
        used = {*metadata.NAMES, "label", *map(metadata.find_captions, self._rows.values())}
        if others := [name for name in columns if name not in used]:
            found.remarks.append(f"ignored these columns of the metadata: {', '.join(others)}")
        missing = sorted(self._rows.keys() - {*images})
        if missing:
            found.remarks.append(
                f"the metadata describe {len(missing):,} images that are not there, such as "
                f"{missing[0]}"
            )

    def caption(self, path: str) -> str:
        """Return the caption of an image; empty if it has none."""
        own = self._captions.get(_stem(path))
        row = self._rows.get(path, {})
        return own or metadata.cell_as_caption(row.get(metadata.find_captions(row) or ""))

    def label(self, path: str) -> str:
        """Return the label that a file or the metadata give an image; empty if there is none."""
        row = self._rows.get(path, {})
        return self._labels.get(_stem(path)) or metadata.cell_as_label(row.get("label"))


def _suffix(path: str) -> str:
    return posixpath.splitext(path)[1].lower()


def _stem(path: str) -> str:
    return posixpath.splitext(path)[0]
