"""Writes samples as a picture or as tensors, with a JSON file that says how they were drawn.

A picture is a grid of images, as PNG. A .safetensors file contains `x` [N, *S], `labels` [N] if
there are any, and the content of the JSON file in its header.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from io import BytesIO
from pathlib import Path
from typing import Any

import torch
from PIL import Image, ImageOps
from safetensors import torch as safetensors
from torch import Tensor
from torch.nn.functional import pad

from decent import compat
from decent.errors import ConfigError, did_you_mean
from decent.files.outputs import check_file, explaining_write_errors
from decent.files.text_files import find_name
from decent.files.writing import replacing_atomically, write_atomic, write_stored
from decent.model.model_file import sort_header

SUFFIXES = (".png", ".safetensors")
GAP = 1
"""pixels between images"""
SEEN = 56
"""smallest height in pixels at which an image is written"""


def check(path: Path, shape: Sequence[int]) -> None:
    """Check that samples of `shape` can be written to `path`. Raises ConfigError if not."""
    if path.suffix not in SUFFIXES:
        raise ConfigError(
            f"-o {path}: samples cannot be written to this kind of file",
            remedy=f"give a file that ends in {' or '.join(SUFFIXES)}",
        )
    if path.suffix == ".png":
        grid(torch.zeros(1, *shape))
    notes = path.with_suffix(".json")
    for each in (path, notes):
        check_file(each, replace=True)
    with explaining_write_errors(notes):
        if notes.is_file() and not re.search(rb'"ensemble":.*"seed":', notes.read_bytes(), re.S):
            message = f"-o {path} would also replace {notes}, which describes no earlier samples"
            raise ConfigError(message, remedy="give another file name with -o")


def labels(label: str | None, count: int, known: Mapping[str, int]) -> Tensor | None:
    """Return a class for each of `count` samples, or None if `label` is None.

    `label` is a name in `known`, or "all" for each class in turn. Raises ConfigError for others.
    """
    if label is None:
        return None
    if label == "all" and known:
        return torch.tensor([*known.values()])[torch.arange(count) % len(known)]
    label = find_name(find_name(label, known), known, any_case=True)
    if label not in known:
        raise ConfigError(
            f"--label {label} is not a class of this ensemble: {_list_valid_labels([*known])}",
            remedy=did_you_mean(label, known),
        )
    return torch.full((count,), known[label])


def _list_valid_labels(known: list[str]) -> str:
    if not known:
        return "it was trained without labels"
    if len(known) > 2 and known == [str(k) for k in range(len(known))]:
        return f"choose 0 to {known[-1]}, or all"
    return f"choose {', '.join(known)}, or all"


def write(path: Path, x: Tensor, metadata: dict[str, Any], labels: Tensor | None = None) -> None:
    """Write the samples x [N, *S] to `path`, and `metadata` next to it as JSON."""
    with explaining_write_errors(path):
        if path.suffix == ".png":
            save(x, path)
        else:
            tensors = {"x": x.contiguous().cpu()}
            if labels is not None:
                tensors["labels"] = labels.cpu()
            texts = {"samples": json.dumps(metadata), **compat.METADATA}
            with replacing_atomically(path) as temporary:
                safetensors.save_file(tensors, temporary, texts)
                sort_header(temporary)
        write_stored(path.with_suffix(".json"), metadata)


def are_images(shape: Sequence[int]) -> bool:
    """Return whether samples of `shape` are images: [H, W], or [1 or 3, H, W]."""
    return len(shape) == 2 or (len(shape) == 3 and shape[0] in (1, 3))


def grid(x: Tensor, columns: int | None = None) -> Tensor:
    """Arrange images [N, (C,) H, W] in [−1, 1] in a grid of bytes [H', W', C], with C 1 or 3.

    The grid is nearly square unless `columns` is given. Values outside of [−1, 1] are clipped.
    Raises ConfigError for other shapes.
    """
    if len(x) == 0 or not are_images(x.shape[1:]):
        raise ConfigError(
            f"samples {tuple(x.shape)} are not images [N, H, W] or [N, 1 or 3, H, W]",
            remedy="write them to a .safetensors file",
        )
    x = x[:, None] if x.dim() == 3 else x
    across = columns or math.ceil(math.sqrt(len(x)))
    down = math.ceil(len(x) / across)
    pixels = ((x.float().clamp(-1, 1) + 1) * 127.5).round().byte().cpu()
    page = pad(pixels, (0, GAP, 0, GAP, 0, 0, 0, across * down - len(x)), value=255)
    page = page.reshape(down, across, *page.shape[1:]).permute(0, 3, 1, 4, 2)
    return page.flatten(0, 1).flatten(1, 2)[:-GAP, :-GAP]


def save(x: Tensor, path: Path, columns: int | None = None) -> None:
    """Write the grid of `x` to `path` as PNG, completely or not at all."""
    write_atomic(path, grid_as_png(x, columns))


def grid_as_png(x: Tensor, columns: int | None = None, smallest: int = SEEN) -> bytes:
    """Return the grid of `x` as PNG.

    Images whose height is below `smallest` pixels are enlarged by a whole number.
    """

    page = grid(x, columns).numpy()
    image = Image.fromarray(page[..., 0] if page.shape[-1] == 1 else page)
    image = ImageOps.scale(image, math.ceil(smallest / x.shape[-2]), Image.Resampling.NEAREST)
    data = BytesIO()
    image.save(data, format="PNG")
    return data.getvalue()
