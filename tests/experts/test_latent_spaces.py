"""An ensemble can use the latent space of another one, and start from its networks."""

import warnings
from pathlib import Path

import numpy as np
import pytest
import torch

from decent.errors import ConfigError, InputWarning
from decent.experts.folder import store
from decent.experts.folder.partition import open_partition, partition
from decent.experts.model import settings
from decent.experts.task import Expert


def divided(folder: Path, *overrides: str, seed: int = 0, size: int = 6) -> Path:
    """A partition of random samples, whose components depend on the `seed`."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(80, size)) * rng.permutation(size)
    np.save(folder.with_suffix(".npy"), x.astype(np.float32))
    own = f"data.source={folder.with_suffix('.npy')}", "partition.experts=1", "partition.fine=4"
    partition(
        settings.load(None, [*own, "data.latent=pca:4", "partition.features=latent", *overrides]),
        folder,
    )
    return folder


def test_samples_are_encoded_by_the_other_ensemble(tmp_path: Path) -> None:
    first = divided(tmp_path / "first")
    second = divided(tmp_path / "second", f"data.latent=ensemble:{first}", seed=1)
    one, two = map(open_partition, (first, second))
    assert one.manifest.encoder == two.manifest.encoder
    rows = two.manifest.training()[:5]
    expected = one.latent.encode(two.data.rows(rows))
    torch.testing.assert_close(two.latents(rows), expected)


def test_a_start_in_another_space_causes_a_warning(tmp_path: Path) -> None:
    first = divided(tmp_path / "first")
    expert = Expert(str(first), 0)
    store.save(first / "expert_0", expert.model(), expert._record)
    start = f"expert.start={first / 'expert_0'}"
    with pytest.warns(InputWarning, match="ensemble:"):
        divided(tmp_path / "second", start, seed=1)
    with warnings.catch_warnings():
        warnings.simplefilter("error", InputWarning)
        divided(tmp_path / "third", start, f"data.latent=ensemble:{first}", seed=1)
        divided(tmp_path / "same", start)


@pytest.mark.parametrize(("place", "said"), [("none", "ensemble"), ("first", "size")])
def test_an_unsuitable_space_is_refused(tmp_path: Path, place: str, said: str) -> None:
    divided(tmp_path / "first")
    with pytest.raises(ConfigError, match=said):
        divided(tmp_path / "second", f"data.latent=ensemble:{tmp_path / place}", size=7)
