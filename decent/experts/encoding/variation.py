"""Mirrors and crops images at random, so that networks see more than one version of each.

Encoding is slow. So if latents are stored, there are also stored versions of them, and each batch
has one of them. Otherwise each batch has new versions.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

from decent.errors import ConfigError
from decent.experts.model.settings import DataTable
from decent.experts.output.picture_grid import are_images

VERSIONS = 8
"""stored versions of each image with random crops; mirrored images alone have 2"""


def check_augmentation(table: DataTable, shape: tuple[int, ...]) -> None:
    """Raise ConfigError if samples of `shape` are to be mirrored or cropped but are not images."""
    if has_augmentation(table) and not are_images(shape):
        raise ConfigError(
            f"data.flip and data.crop need images, but the samples have the shape {list(shape)}",
            remedy="leave them out",
        )


def has_augmentation(table: DataTable) -> bool:
    """Return whether images are mirrored or cropped."""
    return table.flip or table.crop < 1


def augment_images(x: Tensor, table: DataTable) -> Tensor:
    """Mirror and crop each image of x [N, C, H, W] at random, by torch's global generator."""
    is_mirrored = torch.rand(len(x)) < 0.5 if table.flip else torch.zeros(len(x), dtype=torch.bool)
    return _mirror_and_crop(x, is_mirrored, table.crop)


def fixed_augmentations(x: Tensor, table: DataTable) -> Tensor:
    """Return V deterministic augmentations [N, V, C, H, W] of the images x [N, C, H, W].

    Half of them are mirrored, if images are mirrored at all.
    """
    count = VERSIONS if table.crop < 1 else 2
    is_mirrored = (torch.arange(len(x) * count) % 2 == 1) & table.flip
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        changed = _mirror_and_crop(x.repeat_interleave(count, 0), is_mirrored, table.crop)
    return changed.view(len(x), count, *x.shape[1:])


def _mirror_and_crop(x: Tensor, is_mirrored: Tensor, smallest: float) -> Tensor:
    """Mirror some of the images x [N, C, H, W], and crop all at random.

    Crops have the shape of the image, and at least the part `smallest` of its height and width.
    They are scaled to the size of the image.
    """
    size = 1 - (1 - smallest) * torch.rand(len(x))
    centre = (1 - size) * (2 * torch.rand(2, len(x)) - 1)  # the image reaches from −1 to 1
    window = torch.zeros(len(x), 2, 3)
    window[:, 0, 0] = torch.where(is_mirrored, -size, size)
    window[:, 1, 1] = size
    window[:, :, 2] = centre.T
    grid = F.affine_grid(window, [*x.shape], align_corners=False)
    return F.grid_sample(x, grid, padding_mode="border", align_corners=False)
