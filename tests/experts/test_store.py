"""The folder of an ensemble: networks are stored unchanged, and files that do not match refused."""

import json
from pathlib import Path

import msgspec
import pytest
import torch

from decent.errors import DamagedFile, ModelError, TaskError
from decent.experts.folder import manifest, partition, store
from decent.experts.folder.store import NetworkRecord
from decent.experts.model import settings
from decent.experts.model.flow import AsVelocity, Prediction
from decent.files import digests

OPTIONS = {"width": 8, "depth": 1}
EXPERT = NetworkRecord(network="mlp", shape=(6,), options=OPTIONS, steps=10, seed=3, loss=0.5)
ROUTER = NetworkRecord(network="mlp", shape=(6,), options=OPTIONS, outputs=3)


def put(folder: Path, record: NetworkRecord, seed: int = 0) -> NetworkRecord:
    """An untrained module of that kind, its weights drawn."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        module = record.build()
        for parameter in module.parameters():
            torch.nn.init.normal_(parameter, std=0.1)
    return store.save(folder, module, record)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    overrides = [
        "data.source=digits", "data.latent=pca:6", "partition.experts=3", "partition.fine=12",
        "partition.features=latent",
    ]  # fmt: skip
    partition.partition(settings.load(None, overrides), tmp_path)
    for k in range(3):
        put(tmp_path / store.expert_name(k), EXPERT, seed=k)
    put(tmp_path / store.ROUTER, ROUTER)
    return tmp_path


def test_a_network_is_stored_unchanged(tmp_path: Path) -> None:
    saved = put(tmp_path / "m", EXPERT)
    before = torch.get_rng_state()
    module, record = store.load(tmp_path / "m", digest=saved.digest)
    assert torch.equal(torch.get_rng_state(), before)
    assert record == saved == msgspec.structs.replace(EXPERT, digest=saved.digest)
    assert not module.training
    assert {put(tmp_path / "n", EXPERT).digest for _ in range(8)} == {saved.digest}
    x, t = torch.randn(4, 6), torch.rand(4)
    torch.testing.assert_close(store.load(tmp_path / "n")[0](x, t), module(x, t), rtol=0, atol=0)


@pytest.mark.parametrize("lazy", [False, True])
def test_an_opened_ensemble_has_the_stored_experts(home: Path, lazy: bool) -> None:
    pipeline = store.open_pipeline(home, lazy=lazy)
    assert pipeline.pi == pipeline.manifest.pi
    x, t = torch.randn(5, 6), torch.rand(5)
    with torch.no_grad():
        answer = pipeline.ensemble("full")(x, t)
        weights = pipeline.router(x, t).softmax(1)
        each = [store.load(home / store.expert_name(k))[0](x, t) for k in range(3)]
    expected = sum(weights[:, k, None] * each[k] for k in range(3))
    torch.testing.assert_close(answer, expected)
    assert pipeline.ensemble().strategy.routed


def test_other_predictions_become_velocities(home: Path) -> None:
    put(home / "expert_1", msgspec.structs.replace(EXPERT, prediction=Prediction("noise")))
    experts = store.open_pipeline(home).experts
    assert [isinstance(each, AsVelocity) for each in experts] == [False, True, False]


def test_an_ensemble_without_a_router(home: Path) -> None:
    for path in (home / "router").iterdir():
        path.unlink()
    pipeline = store.open_pipeline(home)
    assert pipeline.router is None
    assert pipeline.ensemble("ancestral").experts


def test_an_expert_can_be_missing_until_it_is_needed(home: Path) -> None:
    """Without its tensors, or altogether; it is missed when it is used."""
    (home / "expert_0" / store.WEIGHTS).unlink()
    (home / "expert_1" / store.CONFIG).unlink()
    pipeline = store.open_pipeline(home, lazy=True)
    assert "expert_0" in pipeline.records
    assert pipeline.classes == 0
    x, t = torch.randn(2, 6), torch.rand(2)
    for k in (0, 1):
        with pytest.raises(ModelError, match=f"expert_{k}/.*No such file"):
            pipeline.experts[k](x, t)
    with torch.no_grad():
        assert pipeline.experts[2](x, t).shape == (2, 6)


def test_trained_networks_are_listed(home: Path) -> None:
    (home / "expert_1" / store.CONFIG).unlink()
    found = store.trained_networks(home, 3)
    assert list(found) == ["expert_0", "expert_2", "router"]
    assert found["expert_0"].loss == 0.5


def test_ensembles_that_do_not_fit_are_refused(home: Path) -> None:
    replace = msgspec.structs.replace
    for name, record, said in (
        ("router", replace(ROUTER, outputs=4), "outputs 4, not 3"),
        ("router", replace(ROUTER, outputs=None), "outputs None"),
        ("router", replace(ROUTER, shape=(7,)), r"samples of \[7\], not \[6\]"),
        ("expert_1", replace(EXPERT, shape=(7,)), r"expert_1 has samples of \[7\]"),
        ("expert_1", replace(EXPERT, outputs=3), "expert_1 has outputs 3, not None"),
        ("expert_1", replace(EXPERT, classes=2), "classes 2, not 0"),
        ("router", replace(ROUTER, classes=2), "classes 2"),
    ):
        put(home / name, record)
        with pytest.raises(ModelError, match=said):
            store.open_pipeline(home)
        put(home / name, ROUTER if name == "router" else EXPERT)
    (home / "expert_2" / store.CONFIG).unlink()
    with pytest.raises(ModelError, match=r"no expert_2.*decent experts train"):
        store.open_pipeline(home)


def test_networks_of_another_ensemble_are_refused(home: Path, tmp_path: Path) -> None:
    """Of another cluster, or of another partition of the same data: they would answer as well."""
    (home / "expert_0").rename(home / "x")
    (home / "expert_1").rename(home / "expert_0")
    (home / "x").rename(home / "expert_1")
    with pytest.raises(ModelError, match=r"trained as expert_1 of .*not expert_0 of"):
        store.open_pipeline(home)
    for k in (0, 1):
        put(home / store.expert_name(k), EXPERT)
    (home / manifest.FILE).unlink()
    overrides = ["data.source=digits", "data.latent=pca:6", "partition.experts=3"]
    partition.partition(settings.load(None, [*overrides, "partition.method=random"]), home)
    with pytest.raises(ModelError, match="trained as"):
        store.open_pipeline(home)


@pytest.mark.parametrize("options", [{"width": 10**9}, {"width": 10**18}, {"depth": 10**30}])
def test_sizes_beyond_all_memory_are_refused(home: Path, options: dict[str, int]) -> None:
    config = home / "expert_0" / store.CONFIG
    config.write_text(json.dumps(json.loads(config.read_text()) | {"options": options}))
    digests.remove_with_digest(digests.digest_path(config))
    with pytest.raises(ModelError, match="network 'mlp': ") as caught:
        store.load(home / "expert_0")
    assert "\n" not in str(caught.value)


def test_damaged_files_are_refused(home: Path) -> None:
    folder = home / "expert_0"
    weights, config = folder / store.WEIGHTS, folder / store.CONFIG
    whole, text = weights.read_bytes(), config.read_text()
    for damaged in (whole[:-1], whole[:-1] + bytes([whole[-1] ^ 1]), b""):
        weights.write_bytes(damaged)
        with pytest.raises(ModelError, match=r"digest.*Copy the folder again"):
            store.load(folder)
    weights.unlink()
    with pytest.raises(ModelError, match="No such file"):
        store.load(folder)
    weights.write_bytes(whole)
    for broken, said in (
        ("{", "config.json"), ("[]", "config.json"), ('{"network": "mlp"}', "shape"),
        (text.replace('"steps"', '"stesp"'), "stesp"),
    ):  # fmt: skip
        config.write_text(broken)
        with pytest.raises(DamagedFile, match="was changed after it was written"):
            store.load(folder)
        digests.write_digest(config)
        with pytest.raises((ModelError, DamagedFile), match=said):
            store.load(folder)
    config.write_text(text.replace('"width": 8', '"width": 9'))
    digests.write_digest(config)
    with pytest.raises(ModelError, match="size mismatch"):
        store.load(folder)
    config.write_text(text)
    digests.write_digest(config)
    store.load(folder)
    with pytest.raises(ModelError, match="not 0123"):
        store.load(folder, digest="0123")


def test_a_file_that_changes_before_it_is_loaded_is_refused(home: Path) -> None:
    pipeline = store.open_pipeline(home, lazy=True)
    put(home / "expert_0", EXPERT, seed=77)
    with pytest.raises(ModelError, match="digest"), torch.no_grad():
        pipeline.ensemble("full")(torch.randn(2, 6), torch.rand(2))


def test_other_folders_are_refused(tmp_path: Path) -> None:
    with pytest.raises(TaskError, match="decent experts partition"):
        store.open_pipeline(tmp_path)
    with pytest.raises(ModelError, match="folder that decent has written"):
        store.load(tmp_path)


@pytest.mark.parametrize("name", ["expert_0", "router", "latent"])
def test_diffusers_does_not_load_a_network_with_random_weights(home: Path, name: str) -> None:
    diffusers = pytest.importorskip("diffusers")
    for kind in (diffusers.UNet2DModel, diffusers.AutoencoderKL):
        with pytest.raises(OSError, match="decent experts export"):
            kind.from_pretrained(home / name)
