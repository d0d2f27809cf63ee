"""The latent space keeps distances up to one scale, has unit mean square, and is reproducible."""

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.decomposition import PCA

from decent.errors import ConfigError, ModelError, TaskError
from decent.experts.data import sources
from decent.experts.data.sources import Data
from decent.experts.encoding import latent
from decent.experts.folder import store

DIGITS = sources.load("digits")
ALL = DIGITS.rows(slice(None))


@pytest.mark.parametrize("text", ["none", "pca:1", "pca:20", "pca:64"])
def test_latents_have_unit_mean_square_and_keep_the_variance(text: str) -> None:
    made = latent.fit_latent_space(text, DIGITS)
    z = made.encode(ALL)
    assert z.shape[1:] == made.shape
    assert float(z.double().square().mean()) == pytest.approx(1, rel=1e-5)
    torch.testing.assert_close(made.encode(made.decode(z)), z, rtol=1e-4, atol=1e-5)


def test_the_components_equal_an_exact_decomposition() -> None:
    made = latent.fit_latent_space("pca:10", DIGITS)
    oracle = PCA(10, svd_solver="full").fit(ALL.flatten(1).double().numpy())
    products = np.abs(np.sum(oracle.components_ * made.basis.double().numpy().T, 1))
    np.testing.assert_allclose(products, 1, atol=1e-5)
    lost = (made.decode(made.encode(ALL)) - ALL).double().square().sum()
    kept = 1 - lost / (ALL - ALL.mean(0)).double().square().sum()
    assert float(kept) == pytest.approx(oracle.explained_variance_ratio_.sum(), abs=1e-5)


def test_randomised_components_are_the_exact_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    exact = latent.fit_latent_space("pca:8", DIGITS)
    monkeypatch.setattr(latent, "EXACT", 10)
    torch.testing.assert_close(
        latent.fit_latent_space("pca:8", DIGITS).basis, exact.basis, rtol=0, atol=2e-3
    )


@settings(max_examples=20, deadline=None)
@given(st.integers(1, 5), st.floats(0.01, 100), st.integers(0, 2**31))
def test_scale_and_sign_of_the_data_do_not_matter(size: int, factor: float, seed: int) -> None:
    x = torch.from_numpy(np.random.default_rng(seed).standard_normal((40, 5))) * torch.arange(1, 6)
    one, other = (
        latent.fit_latent_space(f"pca:{size}", x),
        latent.fit_latent_space(f"pca:{size}", x * factor),
    )
    torch.testing.assert_close(
        other.encode((x * factor).float()), one.encode(x.float()), rtol=1e-3, atol=1e-4
    )
    largest = one.basis.abs().argmax(0)
    assert (one.basis[largest, torch.arange(size)] > 0).all()


def test_memory_mapped_data_gives_the_same_latents(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", ALL.numpy())
    mapped = latent.fit_latent_space("pca:5", sources.load(str(tmp_path / "x.npy")))
    assert torch.equal(mapped.basis, latent.fit_latent_space("pca:5", DIGITS).basis)


def test_large_samples_are_encoded_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = latent.fit_latent_space("pca:5", DIGITS)
    monkeypatch.setattr(sources, "MAX_BATCH_VALUES", 100 * 64)
    assert [len(batch) for batch in DIGITS.statistics_batches()] == [100] * 14
    torch.testing.assert_close(latent.fit_latent_space("pca:5", DIGITS).basis, whole.basis)


@pytest.mark.parametrize("text", ["none", "pca:6"])
def test_a_latent_space_is_stored_and_loaded(tmp_path: Path, text: str) -> None:
    made = latent.fit_latent_space(text, DIGITS)
    store.save_latent(tmp_path, made)
    again = store.load_latent(tmp_path)
    assert (again.kind, again.shape) == (text, made.shape)
    assert torch.equal(again.encode(ALL), made.encode(ALL))
    path = tmp_path / store.WEIGHTS
    path.write_bytes(path.read_bytes()[:-1] + b"\x55")
    with pytest.raises(ModelError, match="digest"):
        store.load_latent(tmp_path)


@pytest.mark.parametrize("text", ["pca", "pca:0", "pca:-3", "vae", "pca:1.5", ""])
def test_unknown_names_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="pca:64"):
        latent.fit_latent_space(text, DIGITS)


def test_what_cannot_be_fitted_or_encoded_is_refused() -> None:
    with pytest.raises(ConfigError, match="at most 64 components"):
        latent.fit_latent_space("pca:65", DIGITS)
    with pytest.raises(ConfigError, match="at most 3 components"):
        latent.fit_latent_space("pca:4", ALL[:3])
    for text in ("pca:2", "none"):
        with pytest.raises(TaskError, match="the same"):
            latent.fit_latent_space(text, torch.zeros(9, 5))
    with pytest.raises(TaskError, match="NaN"):
        latent.fit_latent_space("pca:2", Data(np.full((9, 5), np.nan)))
    made = latent.fit_latent_space("pca:2", DIGITS)
    with pytest.raises(ModelError, match="samples of shape"):
        made.encode(torch.zeros(3, 8, 8))
    with pytest.raises(ModelError, match="latents of shape"):
        made.decode(torch.zeros(3, 3))


def test_a_missing_folder_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="No such file"):
        store.load_latent(tmp_path)


def test_the_kept_variance_is_that_of_the_leading_components() -> None:
    rng = np.random.default_rng(0)
    deviations = np.array([4.0, 3.0, 2.0, 1.0])
    x = torch.from_numpy((rng.normal(size=(5000, 4)) * deviations + 7).astype(np.float32))
    shares = np.cumsum(deviations**2) / np.sum(deviations**2)
    for size, share in enumerate(shares, start=1):
        space = latent.fit_latent_space(f"pca:{size}", x)
        assert latent.explained_variance(space, sources.convert_to_data(x)) == pytest.approx(
            share, abs=0.02
        )
