"""Data sources: shapes and ranges, memory-mapped files, and digests of the content."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

from decent.errors import TaskError
from decent.experts.data import sources
from decent.experts.data.sources import Data
from decent.tasks.classification import DEBIAN

X = np.random.default_rng(0).standard_normal((50, 3, 2)).astype(np.float32)
LABELS = np.arange(50) % 4


def pair() -> tuple[np.ndarray, np.ndarray]:
    return X, LABELS


def nothing() -> str:
    return "no data"


def test_digits() -> None:
    data = sources.load("digits")
    assert data.x.shape == (1400, 1, 8, 8)
    assert (float(data.x.min()), float(data.x.max())) == (-1, 1)
    assert (data.shape, data.classes) == ((1, 8, 8), 10)
    assert data.test is not None
    assert len(data.test) == 397
    assert data.digest == sources.load("digits").digest != data.test.digest


@pytest.mark.skipif(not DEBIAN.is_dir(), reason="dataset-fashion-mnist is not installed")
def test_fashion_mnist() -> None:
    data = sources.load("fashion-mnist")
    assert data.x.shape == (60_000, 1, 28, 28)
    assert (float(data.x.min()), float(data.x.max())) == (-1, 1)
    assert data.test is not None
    assert data.test.x.shape == (10_000, 1, 28, 28)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_archives_are_read_unchanged(tmp_path: Path, save: object) -> None:
    save(tmp_path / "a.npz", x=X, labels=LABELS, test_x=X[:5], test_labels=LABELS[:5])
    data = sources.load(str(tmp_path / "a.npz"))
    torch.testing.assert_close(data.rows(slice(None)), torch.from_numpy(X), rtol=0, atol=0)
    assert data.labels.tolist() == LABELS.tolist()
    assert len(data.test) == 5
    assert isinstance(data.x, np.memmap) == (save is np.savez)
    assert data.digest == sources.load(f"{__file__}:pair").digest


def test_files_are_memory_mapped(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    data = sources.load(str(tmp_path / "x.npy"))
    assert isinstance(data.x, np.memmap)
    assert not data.x.flags.writeable
    assert data.digest == sources.convert_to_data(torch.from_numpy(X)).digest
    which = np.array([3, 1, 40])
    assert torch.equal(data.rows(which), torch.from_numpy(X[which]))
    assert torch.equal(data.rows(torch.from_numpy(which)), torch.from_numpy(X[which]))


def test_files_of_one_folder_are_one_array(tmp_path: Path) -> None:
    np.savez(tmp_path / "all.npz", x=X, labels=LABELS)
    whole, parts = sources.load(str(tmp_path / "all.npz")), tmp_path / "parts"
    parts.mkdir()
    np.savez(parts / "a.npz", x=X[:20], labels=LABELS[:20])
    save_file({"x": X[20:30], "labels": LABELS[20:30]}, parts / "b.safetensors")
    np.savez(parts / "c.npz", x=X[30:], labels=LABELS[30:])
    data = sources.load(str(parts))
    assert data.digest == whole.digest
    for rows in (slice(5, 45, 3), np.array([49, 0, 25, 0])):
        assert torch.equal(data.rows(rows), whole.rows(rows))


def test_bytes_become_images_from_minus_1_to_1() -> None:
    data = Data(np.array([[0, 255], [51, 204]], np.uint8))
    torch.testing.assert_close(data.rows(slice(None)), torch.tensor([[-1, 1], [-0.6, 0.6]]))


def test_chunks_are_the_rows_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "MAX_BATCH_ROWS", 20)
    data = Data(X)
    parts = list(data.statistics_batches())
    assert [len(part) for part in parts] == [20, 20, 10]
    assert torch.equal(torch.cat(parts), data.rows(slice(None)))


def test_the_digest_depends_on_every_part() -> None:
    changed = X.copy()
    changed[-1, -1, -1] += 1e-6
    digests = {
        Data(X).digest, Data(changed).digest, Data(X.reshape(50, 6)).digest,
        Data(X, torch.from_numpy(LABELS)).digest, Data(X, torch.from_numpy(3 - LABELS)).digest,
        Data(X.astype(np.float64)).digest,
    }  # fmt: skip
    assert len(digests) == 6


@pytest.mark.parametrize(
    ("x", "labels", "said"),
    [
        (np.zeros(5, np.float32), None, r"\[n, …\]"),
        (np.zeros((0, 3), np.float32), None, "n ≥ 1"),
        (np.zeros((5, 3), np.int64), None, "int64"),
        (X, torch.zeros(49, dtype=torch.int64), r"int64\[49\].*50 samples"),
        (X, torch.zeros(50), "float32"),
        (X, torch.full((50,), -1), "label -1 .*Number the classes"),
    ],
)
def test_invalid_data_is_refused(x: np.ndarray, labels: torch.Tensor, said: str) -> None:
    with pytest.raises(TaskError, match=said):
        Data(x, labels)


@pytest.mark.parametrize("kind", ["<f2", ">f2", "<f4", ">f4", "<f8", ">f8", np.longdouble])
def test_floats_of_any_size_and_order_are_taken(tmp_path: Path, kind: str) -> None:
    np.save(tmp_path / "x.npy", X.astype(np.float16).astype(kind))
    np.savez(tmp_path / "x.npz", x=np.asfortranarray(X.astype(np.float16).astype(kind)))
    for name in ("x.npy", "x.npz"):
        rows = sources.load(str(tmp_path / name)).rows(slice(None))
        assert torch.equal(rows, torch.from_numpy(X.astype(np.float16)).float())


@pytest.mark.parametrize("kind", ["bool", "uint8", ">i4", "int64", "uint64", "float16", ">f8"])
def test_labels_of_any_type_are_taken(tmp_path: Path, kind: str) -> None:
    labels = (LABELS % 2).astype(kind)
    np.savez(tmp_path / "a.npz", x=X, labels=labels)
    for data in (sources.load(str(tmp_path / "a.npz")), sources.convert_to_data((X, labels))):
        assert data.labels is not None
        assert data.labels.tolist() == (LABELS % 2).tolist()


@pytest.mark.parametrize(
    ("labels", "said"),
    [
        (LABELS + 0.7, "label 0.7 "),
        (np.where(LABELS, 1.0, np.nan), "label nan "),
        (np.where(LABELS, 1.0, np.inf), "label inf "),
        (np.full(50, 2**64 - 1, np.uint64), "label 18446744073709551615"),
        (np.full(50, "shirt"), "labels of type <U5.*Number the classes"),
        (LABELS.astype(complex), "labels of type complex128"),
        (np.eye(4)[LABELS], r"int64\[50, 4\]"),
        (LABELS[:, None], r"int64\[50, 1\]"),
    ],
)
def test_invalid_labels_are_refused(tmp_path: Path, labels: np.ndarray, said: str) -> None:
    np.savez(tmp_path / "a.npz", x=X, labels=labels)
    with pytest.raises(TaskError, match=said):
        sources.load(str(tmp_path / "a.npz"))
    with pytest.raises(TaskError, match=said):
        sources.convert_to_data((X, labels))


def test_values_that_are_not_finite_are_refused() -> None:
    x = X.copy()
    x[7, 0, 0] = np.nan
    with pytest.raises(TaskError, match="NaN"):
        list(Data(x).statistics_batches())


def test_unreadable_files_are_refused(tmp_path: Path) -> None:
    (tmp_path / "text.npy").write_text("no array")
    (tmp_path / "text.npz").write_text("no archive")
    np.savez(tmp_path / "other.npz", y=X)
    np.save(tmp_path / "objects.npy", np.array([None]), allow_pickle=True)
    np.savez(tmp_path / "objects.npz", x=np.array([[None]]))
    for name in ("text.npy", "text.npz", "missing.npy", "other.npz", "objects.npy", "objects.npz"):
        with pytest.raises(TaskError, match=name):
            sources.load(str(tmp_path / name))
    (tmp_path / "images").mkdir()
    for name in ("images/a.png", "x.csv"):
        with pytest.raises(TaskError, match=f"no file or folder.*{name}"):
            sources.load(str(tmp_path / name))
        (tmp_path / name).touch()
    for name in ("images", "images/a.png", "x.csv"):
        with pytest.raises(TaskError, match=f"{name}.*npz file"):
            sources.load(str(tmp_path / name))
    for name, said in (("fashion-mnst", "did you mean"), (f"{__file__}:nothing", "a str")):
        with pytest.raises(TaskError, match=f"(?i){said}"):
            sources.load(name)
    with pytest.raises(TaskError, match="no option"):
        sources.load("digits", path="x")


@pytest.mark.parametrize(
    ("shape", "whole"),
    [
        ((4, 8, 8), (5, 4, 8, 8)),
        ((7,), (5, 7)),
        ((1, 4, 8, 8), (5, 4, 8, 8)),
        ((9, 8, 8), (45, 8, 8)),
    ],
)
def test_a_file_may_be_one_sample_or_several(
    tmp_path: Path, shape: tuple[int, ...], whole: tuple[int, ...]
) -> None:
    arrays = np.random.default_rng(0).normal(size=(5, *shape)).astype(np.float32)
    for number, array in enumerate(arrays):
        np.save(tmp_path / f"{number}.npy", array)
    found = sources.load(str(tmp_path)).rows(np.arange(whole[0]))
    assert np.array_equal(found, arrays.reshape(whole))
