"""Writes the latents of all samples to the ensemble's folder, where training reads them.

    latents.npy           [n, *Z]
    test_latents.npy      [m, *Z], if there are test samples
    varied_latents.npy    [n, V, *Z], if images are mirrored or cropped (see `variation`)

With `data.latent = "none"` nothing is written: a latent is then the sample divided by a constant,
and is computed when it is needed.
"""

from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from decent.experts.data import cache
from decent.experts.data.cache import Rows, RowsRecord
from decent.experts.data.decoding import Tell
from decent.experts.data.sources import Data
from decent.experts.encoding import variation
from decent.experts.encoding.autoencoder import Autoencoder
from decent.experts.encoding.latent import Latent
from decent.experts.model.settings import Settings

LATENTS = "latents.npy"
TESTS = "test_latents.npy"
VARIED = "varied_latents.npy"
BATCH = 64
"""images that are encoded together"""


def write_latents(
    settings: Settings, data: Data, encoder: Latent, digest: str, folder: Path, tell: Tell
) -> Rows | None:
    """Encode all samples, cache their latents in `folder`, and return the training latents.

    Return None if the settings use no latent space.

    `digest` is that of the `encoder`.
    """
    table = settings.data
    if table.latent == "none":
        return None
    size = BATCH if isinstance(encoder, Autoencoder) else data.batch_size
    parts = [(LATENTS, data, encoder.encode)]
    if data.test is not None:
        parts.append((TESTS, data.test, encoder.encode))
    if variation.has_augmentation(table):
        parts.append((VARIED, data, partial(_encode_augmentations, settings, encoder)))
    stored = []
    for name, part, encode in parts:
        tell(f"encoding {part.name}")
        pin = RowsRecord(data=part.digest, encoder=digest, rows=len(part))
        stored.append(
            cache.compute_rows(folder / name, encode, part.rows, pin, size, "encoding", tell)
        )
    return stored[0]


def _encode_augmentations(settings: Settings, encoder: Latent, x: Tensor) -> Tensor:
    """Return the latents [N, V, *Z] of V augmentations of each image in x [N, C, H, W]."""
    versions = variation.fixed_augmentations(x, settings.data)
    return torch.stack([encoder.encode(each) for each in versions.unbind(1)], 1)
