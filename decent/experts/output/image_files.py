"""Writes samples as single images to a folder, as programs that measure image quality read them.

    OUT/00000.png 00001.png …    at their own size
        samples.json             how they are drawn
        metadata.jsonl           the label or text of each image, if there are any

An interrupted call leaves complete images, and the next one draws those that are missing. That is
possible because sample i depends only on the seed and on i.
"""

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from decent.errors import ConfigError
from decent.experts.output import picture_grid
from decent.files.outputs import check_folder, explaining_write_errors
from decent.files.writing import read_stored, write_atomic, write_stored

SETTINGS = "samples.json"
METADATA = "metadata.jsonl"
VALUES = 1 << 20
"""about so many values of latents are drawn at a time by default"""
LARGEST = 512
"""largest default batch"""


def is_folder(out: str) -> bool:
    """Return whether `out`, as a user has written it, names a folder of images and not a file."""
    return out.endswith("/") or Path(out).is_dir() or not Path(out).suffix


def batch_size(shape: Sequence[int]) -> int:
    """Return how many latents of `shape` are drawn at a time by default."""
    return min(max(VALUES // math.prod(shape), 1), LARGEST)


class ImageFolder:
    """The folder `path` for samples that are drawn with `settings`.

    Raises ConfigError if samples of `shape` are no images, if the folder cannot be written, and if
    it has files that are not of these samples.
    """

    def __init__(self, path: Path, shape: Sequence[int], settings: Mapping[str, Any]) -> None:
        self.path = path
        if not picture_grid.are_images(shape):
            raise ConfigError(
                f"samples of the shape {list(shape)} are not images, so they cannot be written to "
                f"the folder {path}",
                remedy="give a .safetensors file with -o",
            )
        wanted = json.loads(json.dumps(settings))  # tuples become lists, as in the file
        known = path / SETTINGS
        if known.is_file():
            self._check_same(read_stored(known, "samples"), wanted)
        check_folder(path, replace=known.is_file())
        with explaining_write_errors(path):
            path.mkdir(parents=True, exist_ok=True)
            write_stored(known, wanted)

    def _check_same(self, before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
        """Raise ConfigError if the folder has samples that were drawn with other settings."""
        changed = [
            f"{key} is now {now.get(key)}, and was {before.get(key)}"
            for key in sorted({*before, *now})
            if before.get(key) != now.get(key)
        ]
        if changed:
            raise ConfigError(
                f"-o {self.path}: this folder has other samples: {'; '.join(changed)}",
                remedy="choose a new or an empty folder for -o",
            )

    def missing(self, count: int) -> list[int]:
        """Return the numbers, below `count`, of the images that are not written yet."""
        written = {file.name for file in self.path.glob("*.png")}
        return [number for number in range(count) if _file_name(number) not in written]

    def write(self, numbers: Sequence[int], x: Tensor) -> None:
        """Write the images x [N, *S] with these numbers."""
        with explaining_write_errors(self.path):
            for number, image in zip(numbers, x, strict=True):
                png = picture_grid.grid_as_png(image[None], smallest=1)
                write_atomic(self.path / _file_name(number), png)

    def write_metadata(self, rows: Sequence[Mapping[str, str]]) -> None:
        """Write metadata.jsonl, with one row such as {"label": "cat"} for each image in order."""
        lines = [
            json.dumps({"file_name": _file_name(number), **row}, ensure_ascii=False) + "\n"
            for number, row in enumerate(rows)
        ]
        with explaining_write_errors(self.path):
            write_atomic(self.path / METADATA, "".join(lines).encode())


def _file_name(number: int) -> str:
    return f"{number:05d}.png"
