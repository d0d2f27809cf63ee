"""Images are mirrored and cropped in training, whatever the latent space."""

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from decent.errors import ConfigError
from decent.experts.encoding.variation import VERSIONS, augment_images, fixed_augmentations
from decent.experts.folder.partition import Partition, open_partition, partition
from decent.experts.model import settings
from decent.experts.model.settings import DataTable
from decent.experts.task import Expert


def images(count: int = 40, side: int = 8) -> Tensor:
    return torch.rand(count, 3, side, side, generator=torch.Generator().manual_seed(0)) * 2 - 1


def test_mirrored_images_are_exact() -> None:
    x = images()
    stored = fixed_augmentations(x, DataTable(flip=True))
    torch.testing.assert_close(stored[:, 0], x)
    torch.testing.assert_close(stored[:, 1], x.flip(3))
    is_mirrored = (augment_images(x, DataTable(flip=True)) - x).abs().amax((1, 2, 3)) > 0.1
    assert 5 < int(is_mirrored.sum()) < 35


@given(crop=st.floats(0.1, 1), seed=st.integers(0, 100))
def test_a_crop_is_a_part_of_the_image(crop: float, seed: int) -> None:
    """In a ramp, the values of a crop say where it was cut out."""
    torch.manual_seed(seed)
    ramp = torch.linspace(-1, 1, 64).expand(5, 1, 64, 64)
    across, down = (augment_images(x, DataTable(crop=crop)) for x in (ramp, ramp.mT))
    for cut in (across, down):
        spans = cut.amax((1, 2, 3)) - cut.amin((1, 2, 3))
        assert (spans >= 2 * crop - 0.1).all()
        assert (spans <= 2.001).all()
    torch.testing.assert_close(across[:, :, :1].expand_as(across), across)


def divided(folder: Path, *overrides: str) -> Partition:
    np.savez(folder / "images.npz", x=((images(200) + 1) * 127.5).byte().numpy())
    given = [f"data.source={folder / 'images.npz'}", "partition.experts=1", "partition.fine=4"]
    partition(settings.load(None, [*given, *overrides]), folder / "ensemble")
    return open_partition(folder / "ensemble")


@pytest.mark.parametrize("latent", ["none", "pca:20"])
@pytest.mark.parametrize("crop", [1.0, 0.8])
def test_experts_are_trained_on_versions(tmp_path: Path, latent: str, crop: float) -> None:
    made = divided(tmp_path, f"data.latent={latent}", "data.flip=true", f"data.crop={crop}")
    rows = torch.zeros(300, dtype=torch.int64)
    first = int(made.manifest.indices(0)[0])
    drawn = Expert(str(made.folder), 0).data(0, 1).tensors[0][rows]
    different = len(drawn.flatten(1).round(decimals=4).unique(dim=0))
    expected = {1.0: 2, 0.8: VERSIONS if latent != "none" else 300}[crop]
    assert different == expected
    if crop == 1:
        both = made.data.rows([first, first])
        both[1] = both[1].flip(2)
        for each in made.latent.encode(both):
            assert (drawn - each).flatten(1).abs().amax(1).min() < 1e-4


def test_other_data_cannot_be_mirrored(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.random.default_rng(0).normal(size=(50, 7)).astype(np.float32))
    with pytest.raises(ConfigError, match="flip"):
        partition(
            settings.load(tmp_path / "x.npy", ["data.flip=true", "data.latent=none"]),
            tmp_path / "ensemble",
        )
