"""Images from data sets of Hugging Face's `datasets`: saved in a folder, copied from the hub, or
downloaded by name.

Images are taken from the first column of images. Labels are taken from the first column of class
labels, or else from a column `label`. Captions are taken from `text`, or a similar column.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from decent.errors import TaskError
from decent.experts.data.decoding import ImageFile
from decent.experts.data.metadata import cell_as_caption, find_captions
from decent.extras import import_extra

PREFIX = "datasets:"
OPTIONS = ("split", "text")
SAVED = ("state.json", "dataset_dict.json")
"""files in a folder that `save_to_disk` has written"""
LABEL = "label"


def is_data_set(folder: Path) -> bool:
    """Return whether `folder` has a data set that was saved, or copied from the hub."""
    saved = any((folder / name).is_file() for name in SAVED)
    return saved or next(folder.rglob("*.parquet"), None) is not None


def read_data_set(path: str, split: str = "train", text: str = "") -> Iterator[ImageFile]:
    """Yield the images of the data set at `path`, which is a folder or a name.

    Raises MissingExtra if `datasets` is not installed, and TaskError if there are no images.
    """
    library = import_extra("datasets", f"{PREFIX}{path}")
    with TaskError.about(f"{PREFIX}{path}", remedy="give a data set with images"):
        saved = any(Path(path, name).is_file() for name in SAVED)
        data: Any = library.load_from_disk(path) if saved else library.load_dataset(path)
        if isinstance(data, dict):
            if split not in data:
                raise TaskError(
                    f"{PREFIX}{path} has no split {split!r}",
                    remedy=f"choose one of {', '.join(data)}",
                )
            data = data[split]
        kinds = {type(kind).__name__: name for name, kind in reversed(data.features.items())}
        image = kinds.get("Image")
        if image is None:
            columns = ", ".join(data.features)
            raise TaskError(f"{PREFIX}{path} has no column of images, only {columns}")
        label = kinds.get("ClassLabel", LABEL if LABEL in data.features else None)
        if text not in ("", "text", *data.features):
            message = f"{PREFIX}{path} has no column {text!r}"
            raise TaskError(message, remedy=f"choose one of {', '.join(data.features)}")
        text = text if text in data.features else find_captions(data.features) or ""
        data = data.cast_column(image, library.Image(decode=False))
    name_of = getattr(data.features.get(label), "int2str", str)
    for number, row in enumerate(data):
        file = row[image]["bytes"] or Path(row[image]["path"])
        name = "" if label is None or row[label] is None else name_of(row[label])
        yield ImageFile(f"{path}/{number}", file, name, cell_as_caption(row.get(text)))
