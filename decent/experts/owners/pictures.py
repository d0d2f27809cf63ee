"""Encode training pictures as latents, in aspect-ratio buckets so that little is cropped."""

import math
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from decent.errors import TaskError
from decent.experts.data.decoding import Tell, decode_all, ignore_message
from decent.experts.folder.partition import find_source_images
from decent.experts.owners.base import BasePipeline, Inputs, PictureSize

WIDEST = 2.0
"""the largest ratio of a bucket's sides"""


@dataclass
class SizeBucket:
    """Pictures of one `size`: their latents [C, H, W] and captions."""

    size: PictureSize
    latents: list[Tensor] = field(default_factory=list)
    captions: list[str] = field(default_factory=list)


def bucket_sizes(side: int, multiple: int) -> list[PictureSize]:
    """Return aspect-ratio buckets of up to `side`² pixels, with sides divisible by `multiple`."""
    sizes = set()
    for short in range(multiple, side + 1, multiple):
        long = side**2 // short // multiple * multiple
        if long <= WIDEST * short:
            sizes |= {PictureSize(long, short), PictureSize(short, long)}
    return sorted(sizes | {PictureSize(side, side)})


def nearest_size(sizes: list[PictureSize], width: int, height: int) -> PictureSize:
    """Return the size whose aspect ratio is closest to `width` / `height`."""
    return min(sizes, key=lambda each: abs(math.log(each.width / each.height * height / width)))


def read_pictures(
    source: str, base: BasePipeline, side: int, caption: str, tell: Tell, held_out: bool = False
) -> list[SizeBucket]:
    """Encode the pictures in a folder, an archive or a data set. Those without a caption of their
    own get `caption`. Raises TaskError if there are none.

    If some pictures are set aside for tests, they are left out, or with `held_out` all others are.
    """
    if side % base.size_multiple:
        raise TaskError(
            f"--size {side} is not a multiple of {base.size_multiple}, as {base.name} needs",
            remedy=f"choose {max(1, round(side / base.size_multiple)) * base.size_multiple}",
        )
    name = f"./{source}" if Path(source).is_dir() and "/" not in source else source
    items = find_source_images(name, {}, tell)
    if items is None:
        raise TaskError(f"{source} is not a picture folder or archive", remedy="check the path")
    is_test = held_out and any(
        each.test for each in find_source_images(name, {}, ignore_message) or ()
    )
    chosen = (each._replace(test=False) for each in items if each.test == is_test)
    fit = partial(nearest_size, bucket_sizes(side, base.size_multiple))
    buckets: dict[PictureSize, SizeBucket] = {}
    for item, pixels in decode_all(chosen, source, fit, tell):
        size = PictureSize(pixels.shape[2], pixels.shape[1])
        bucket = buckets.setdefault(size, SizeBucket(size))
        [latent] = base.encode(torch.from_numpy(pixels)[None] / 127.5 - 1)
        bucket.latents.append(latent.half())
        bucket.captions.append(item.text or caption)
    counts = Counter({size: len(each.latents) for size, each in buckets.items()})
    sizes = ", ".join(f"{n} of {size.width} × {size.height}" for size, n in counts.most_common())
    tell(f"pictures: {sizes}", lasting=True)
    return [*buckets.values()]


def encode_captions(
    base: BasePipeline, needed: set[tuple[PictureSize, str]], tell: Tell
) -> dict[tuple[PictureSize, str], Inputs]:
    """Precompute the denoiser's conditioning for each pair of a picture size and a caption."""
    if not base.has_text and any(caption for _, caption in needed):
        tell(f"captions are ignored: {base.name} takes none", lasting=True)
    inputs = {}
    for number, (size, caption) in enumerate(sorted(needed)):
        if base.has_text:
            tell(f"encoding captions: {number} of {len(needed)}")
        inputs[size, caption] = base.conditioning_inputs(caption, size)
    return inputs
