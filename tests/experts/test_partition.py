"""A partition has every sample once, assigns new ones by the same rule, and refuses other data."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import Tensor

from decent.errors import (
    ConfigError,
    DamagedFile,
    InputError,
    MissingExtra,
    ModelError,
    TaskError,
)
from decent.experts.data import sources
from decent.experts.encoding import latent
from decent.experts.folder import manifest, partition
from decent.experts.folder.manifest import Manifest
from decent.experts.model import settings
from decent.experts.task import Expert
from decent.experts.training.evaluation import held_out_samples
from decent.files import digests

SMALL = ["data.latent=pca:8", "partition.features=latent", "partition.fine=24"]


def made(folder: Path, *overrides: str) -> Manifest:
    base = ["data.source=digits", "partition.experts=4", *SMALL]
    return partition.partition(settings.load(None, [*base, *overrides]), folder)


def pixels(x: Tensor) -> Tensor:
    return x.flatten(1)[:, 10:20]


def not_finite(x: Tensor) -> Tensor:
    return x.flatten(1) / 0


class Flat(torch.nn.Module):
    """One number for a whole sample: the loss would take it for the velocity of each value."""

    def __init__(self, shape: tuple[int, ...], classes: int, outputs: int | None) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(shape[0], 1)

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None) -> Tensor:
        return self.layer(x)


def one_for_all(x: Tensor) -> np.ndarray:
    return np.zeros((1, 3))


def planted() -> tuple[np.ndarray, np.ndarray]:
    """400 samples, then a near-copy of each of the first 150."""
    draw = np.random.default_rng(5)
    x = draw.standard_normal((400, 6))
    copies = x[:150] + 1e-3 * draw.standard_normal((150, 6))
    return np.concatenate([x, copies]).astype(np.float32), np.arange(550) % 3


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("ensemble")
    made(folder, "data.validation=0.1")
    return folder


def test_every_sample_is_in_one_part_or_held_out(home: Path) -> None:
    read = manifest.read(home)
    parts = [read.indices(k) for k in range(read.experts)]
    everyone = np.concatenate([*parts, read.validation()])
    np.testing.assert_array_equal(np.sort(everyone), np.arange(1400))
    np.testing.assert_array_equal(np.sort(np.concatenate(parts)), read.training())
    assert [len(part) for part in parts] == list(read.sizes)
    labels = sources.load("digits").labels.numpy()
    counted = [tuple(np.bincount(labels[part], minlength=10)) for part in parts]
    assert list(read.label_counts) == counted
    assert sum(read.pi) == pytest.approx(1)
    assert 130 <= read.held_out == len(read.validation()) <= 140
    assert max(read.sizes) <= 1.25 * sum(read.sizes) / 4


def test_new_samples_are_assigned_by_the_same_rule(home: Path) -> None:
    data, read = sources.load("digits"), manifest.read(home)
    for rows in (slice(None), slice(7, 8)):
        found = partition.open_partition(home).assign(data.rows(rows))
        np.testing.assert_array_equal(found, read.clusters()[rows])


@pytest.mark.parametrize("model", ["pca:5", "pca:8", "latent", "pixels", f"{__file__}:pixels"])
def test_every_feature_model_is_restored(tmp_path: Path, model: str) -> None:
    read = made(tmp_path, f"partition.features={model}")
    assert (tmp_path / "features").exists() == (model == "pca:5")
    assert read.features == model
    rows = sources.load("digits").rows(slice(300, 600))
    np.testing.assert_array_equal(
        partition.open_partition(tmp_path).assign(rows), read.clusters()[300:600]
    )


def test_a_partition_is_reproducible(home: Path, tmp_path: Path) -> None:
    again = made(tmp_path / "again", "data.validation=0.1")
    assert again.arrays == manifest.read(home).arrays
    assert made(tmp_path / "other", "data.validation=0.1", "seed=1").arrays != again.arrays
    with pytest.raises(ConfigError, match="partition already"):
        made(tmp_path / "again")


@pytest.mark.parametrize("space", ["none", "pca:3"])
def test_memory_mapped_data_is_read_in_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, space: str
) -> None:
    np.save(tmp_path / "x.npy", np.tile(planted()[0], (20, 1)))
    read, asked = sources.Data.rows, []

    def rows(data: sources.Data, which: slice) -> Tensor:
        asked.append(len(read(data, which)))
        return read(data, which)

    monkeypatch.setattr(sources.Data, "rows", rows)
    made(tmp_path / "out", f"data.source={tmp_path / 'x.npy'}", f"data.latent={space}")
    assert max(asked) == 4096 < 11_000
    asked.clear()
    for which in (0, "router"):
        task = Expert(str(tmp_path / "out"), which)
        assert len(next(task.batches(task.data(0, 1), 64))[0]) == 64
        assert not isinstance(task.data(1, 2).tensors[0], Tensor)
    assert asked == ([64, 64] if space == "none" else [])
    assert [path for path in (tmp_path / "out").iterdir() if path.name.startswith(".")] == []


@pytest.mark.parametrize("method", ["features", "labels", "random"])
def test_duplicates_are_held_out_together(tmp_path: Path, method: str) -> None:
    overrides = ["data.latent=none", f"data.source={__file__}:planted", "data.validation=0.2"]
    read = made(tmp_path, *overrides, f"partition.method={method}", "partition.experts=3")
    held = np.isin(np.arange(550), read.validation())
    np.testing.assert_array_equal(held[:150], held[400:])
    assert 0.15 < held.mean() <= 0.2


def test_partitions_by_labels_and_random_ones(tmp_path: Path) -> None:
    labels = sources.load("digits").labels
    read = made(tmp_path, "partition.method=labels", "partition.experts=10")
    np.testing.assert_array_equal(read.clusters(), labels)
    assert read.features == ""
    x, divided = torch.zeros(2, 1, 8, 8), partition.open_partition(tmp_path)
    assert divided.assign(x, torch.tensor([3, 0])).tolist() == [3, 0]
    assert divided.assign(x) is None
    with pytest.raises(TaskError, match="label 10 "):
        divided.assign(x, torch.tensor([10, 0]))
    chance = made(tmp_path / "chance", "partition.method=random")
    assert chance.sizes == (350,) * 4
    with pytest.raises(ConfigError, match="has 10 labels"):
        made(tmp_path / "labels", "partition.method=labels")


def with_tests() -> sources.Data:
    digits = sources.load("digits")
    assert digits.labels is not None
    return sources.Data(
        digits.x[40:], digits.labels[40:], test=sources.Data(digits.x[:40], digits.labels[:40])
    )


def test_test_data_has_clusters_if_the_method_can_assign_them(tmp_path: Path) -> None:
    source = f"data.source={__file__}:with_tests"
    made(tmp_path / "labels", source, "partition.method=labels", "partition.experts=10")
    made(tmp_path / "random", source, "partition.method=random")
    found = [
        held_out_samples(partition.open_partition(tmp_path / each))[2]
        for each in ("labels", "random")
    ]
    assert torch.equal(found[0], sources.load("digits").labels[:40])
    assert found[1] is None


def test_a_partition_is_opened_with_its_data(home: Path) -> None:
    divided = partition.open_partition(home)
    z = divided.latents(divided.manifest.indices(2))
    assert z.shape == (divided.manifest.sizes[2], 8)
    assert divided.latents(np.arange(0)).shape == (0, 8)
    whole = divided.latents(np.arange(1400)).double()
    assert float(whole.square().mean()) == pytest.approx(1, rel=1e-5)


def test_other_data_is_refused(home: Path, tmp_path: Path) -> None:
    read, data = manifest.read(home), sources.load("digits")
    manifest.check(read, data)
    assert data.test is not None
    with pytest.raises(TaskError, match=r"samples 397.*1400"):
        manifest.check(read, data.test)
    flat = sources.Data(data.x.reshape(len(data), -1), data.labels)
    with pytest.raises(TaskError, match=r"shape \(64,\)"):
        manifest.check(read, flat)
    changed = data.x.copy()
    changed[5, 0, 3, 3] += 0.01
    with pytest.raises(TaskError, match="digest"):
        manifest.check(read, sources.Data(changed, data.labels))


@pytest.mark.parametrize(
    ("overrides", "said"),
    [
        (["partition.experts=1401", "partition.fine=1401"], "1401.*1400 samples"),
        (["partition.fine=1401"], "1401 fine centroids.*1400 samples"),
        (["data.source=mnist"], "data 'mnist'"),
        (["data.latent=vae"], "latent 'vae'"),
        (["data.latent=pca:65"], "at most 64"),
        (["partition.features=dino"], "partition.features = 'dino'"),
        (["partition.features=pca:many"], "pca:many"),
        (["partition.features=nowhere:features"], "nowhere:features"),
        ([f"partition.features={__file__}:SMALL"], "a function of samples"),
        ([f"partition.features={__file__}:not_finite"], "not finite"),
        ([f"partition.features={__file__}:one_for_all"], r"\(1, 3\)"),
        (["expert.network=dti"], "(?i)did you mean dit"),
        (["router.network=dit"], r"'dit'.*\[8\].*data.latent = 'none'"),
        (["expert.options.depht=3"], "(?i)did you mean depth"),
        ([f"expert.network={__file__}:Flat"], r"expert.network = .*\[1, 1\]"),
        (["expert.start=nowhere"], "nowhere"),
        (["expert.times=cosine"], "times = 'cosine'"),
        (["sampling.strategy=best"], "strategy 'best'"),
        (["sampling.guidance=nan"], "guidance = nan"),
    ],
)
def test_impossible_partitions_are_refused(tmp_path: Path, overrides: list[str], said: str) -> None:
    with pytest.raises(InputError, match=said):
        made(tmp_path, *overrides)
    assert not (tmp_path / manifest.FILE).exists()


@pytest.mark.parametrize(
    ("labels", "tests", "said"),
    [
        ([0, 1], [2], "test sample has the label 2"),
        ([0, 2, 5], [1], "test sample has the label 1"),
        ([0, 4_000_000_000], [0], "label 4000000000.*65535"),
    ],
)
def test_labels_must_occur_in_the_training_data(
    tmp_path: Path, labels: list[int], tests: list[int], said: str
) -> None:
    x = planted()[0]
    own = np.resize(labels, len(x))
    np.savez(tmp_path / "x.npz", x=x, labels=own, test_x=x[:1], test_labels=np.array(tests))
    with pytest.raises(TaskError, match=said):
        made(tmp_path / "out", f"data.source={tmp_path / 'x.npz'}", "data.latent=none")


def test_tests_of_another_shape_are_refused(tmp_path: Path) -> None:
    np.savez(tmp_path / "x.npz", x=np.eye(40), test_x=np.eye(3))
    with pytest.raises(TaskError, match=r"\[3\].*\[40\]"):
        made(tmp_path / "out", f"data.source={tmp_path / 'x.npz'}", "data.latent=none")


def test_missing_labels_are_refused(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", planted()[0])
    source = f"data.source={tmp_path / 'x.npy'}"
    for override in ("partition.method=labels", "data.conditional=true"):
        with pytest.raises(ConfigError, match="no labels"):
            made(tmp_path / "out", source, "data.latent=none", override)


def test_no_sample_left_is_refused(tmp_path: Path) -> None:
    overrides = ["data.validation=0.9", "partition.method=random", "partition.experts=550"]
    with pytest.raises(TaskError, match="no sample is left to train expert"):
        made(tmp_path, f"data.source={__file__}:planted", "data.latent=none", *overrides)


def test_a_damaged_or_foreign_folder_is_refused(home: Path, tmp_path: Path) -> None:
    with pytest.raises(TaskError, match="decent experts partition"):
        manifest.read(tmp_path)
    made(tmp_path, "partition.method=random")
    facts = json.loads((tmp_path / manifest.FILE).read_text())
    arrays = (tmp_path / manifest.ARRAYS).read_bytes()
    (tmp_path / manifest.ARRAYS).write_bytes((home / manifest.ARRAYS).read_bytes())
    with pytest.raises(TaskError, match=r"digest.*manifest\.json"):
        manifest.read(tmp_path)
    (tmp_path / manifest.ARRAYS).write_bytes(arrays)
    file = tmp_path / manifest.FILE
    for change, said in (
        ({"extra": 1}, "unknown field"),
        ({"seed": "5"}, "Expected `int`"), ({"shape": [0]}, "shape"), ({"classes": -1}, "classes"),
        ({"label_counts": [[-1]]}, "label_counts"), ({"method": "magic"}, "enum"),
    ):  # fmt: skip
        file.write_text(json.dumps(facts | change))
        with pytest.raises(DamagedFile, match="was changed after it was written"):
            manifest.read(tmp_path)
        digests.write_digest(file)
        with pytest.raises(DamagedFile, match=said):
            manifest.read(tmp_path)
    for nonsense in (b"{", b"\xff\xfe", b"[" * 100_000, b"3"):
        file.write_bytes(nonsense)
        digests.digest_path(file).unlink(missing_ok=True)
        with pytest.raises((DamagedFile, TaskError), match=r"manifest\.json"):
            manifest.read(tmp_path)


def test_features_of_other_kinds_are_refused(home: Path) -> None:
    divided, x = partition.open_partition(home), torch.zeros(3, 1, 8, 8)
    with pytest.raises(TaskError, match="not finite"):
        divided.assign(x / 0)
    with pytest.raises(ModelError, match="samples of shape"):
        divided.assign(torch.zeros(3, 64))
    with pytest.raises(TaskError, match="no expert 4"):
        divided.manifest.indices(4)
    path = home / settings.FILE
    path.write_text(path.read_text().replace('features = "latent"', 'features = "pixels"'))
    with pytest.raises(TaskError, match=r"\(m, 8\)"):
        partition.open_partition(home).assign(x)
    path.write_text(path.read_text().replace('features = "pixels"', 'features = "latent"'))


def test_a_vision_transformer_gets_large_images(monkeypatch: pytest.MonkeyPatch) -> None:
    """FAKE: transformers, with a model whose tokens are the means of the channels."""
    seen = []

    class Net:
        def eval(self) -> Net:
            return self

        def to(self, device: str) -> Net:
            return self

        def __call__(self, pixel_values: Tensor) -> SimpleNamespace:
            seen.append(pixel_values.shape)
            return SimpleNamespace(last_hidden_state=pixel_values.mean((2, 3))[:, None])

    fake = SimpleNamespace(AutoModel=SimpleNamespace(from_pretrained=lambda name: Net()))
    monkeypatch.setitem(sys.modules, "transformers", fake)
    data = sources.load("digits")
    encoder = latent.fit_latent_space("none", data)
    model = latent.make_feature_model("transformers:some/model", encoder, lambda: encoder)
    rows = model(data.rows(slice(0, 70)))
    assert seen == [(64, 3, 224, 224), (6, 3, 224, 224)]
    np.testing.assert_allclose((rows**2).sum(1), 1, rtol=1e-5)
    with pytest.raises(TaskError, match="images"):
        model(torch.zeros(2, 64))


def test_without_transformers_the_error_has_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(MissingExtra, match="pip install accelerate transformers"):
        made(tmp_path, "partition.features=transformers:facebook/dinov2-small")


def test_small_batches_cause_a_warning(tmp_path: Path) -> None:
    said = list[str]()
    chosen = settings.load("digits", [*SMALL, "expert.batch_size=31"])
    partition.partition(chosen, tmp_path, lambda text, lasting=False: said.append(text))
    assert said[0].startswith("expert.batch_size = 31 is small")


def test_it_is_said_if_nothing_can_be_held_out(tmp_path: Path) -> None:
    told = list[str]()
    chosen = settings.load("digits", ["data.validation=0.1", "partition.duplicates=0.99"])
    found = partition.partition(chosen, tmp_path, lambda text, lasting=False: told.append(text))
    assert len(found.validation()) == 0
    assert any("held out" in text for text in told)
