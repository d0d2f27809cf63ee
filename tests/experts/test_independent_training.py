"""Networks of an ensemble are trained independently: alone, in parallel, killed, and resumed."""

import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decent import config, launcher
from decent.errors import ConfigError, InputError
from decent.experts import task
from decent.experts.data.sources import Data
from decent.experts.folder import store
from decent.experts.folder.partition import partition
from decent.experts.launch import parallel
from decent.experts.model import settings
from decent.experts.model.records import read_record
from decent.experts.training.evaluation import evaluate, router_report
from decent.learning import Trainer

NAMES = ["expert_0", "expert_1", "expert_2"]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Three experts on points around three places."""
    rng = np.random.default_rng(0)
    x = (
        rng.normal(size=(300, 4)).astype(np.float32)
        + 6 * np.eye(4, dtype=np.float32)[rng.integers(3, size=300)]
    )
    np.save(tmp_path / "x.npy", x)
    chosen = settings.load(None, [
        f"data.source={tmp_path / 'x.npy'}", "data.latent=none", "data.validation=0.2",
        "partition.experts=3", "partition.fine=6", "partition.features=latent",
        "expert.steps=40", "expert.batch_size=8", "router.steps=40", "router.batch_size=16",
        "common.steps=0",
    ])  # fmt: skip
    partition(chosen, tmp_path / "ensemble")
    return tmp_path / "ensemble"


def labelled() -> tuple[np.ndarray, np.ndarray]:
    """Points around two places, 3 to 1, whose labels tell the place but for a fifth of them."""
    rng = np.random.default_rng(1)
    place = (rng.random(800) < 0.25).astype(np.int64)
    labels = np.where(rng.random(800) < 0.2, 1 - place, place)
    x = rng.normal(size=(800, 3)) + 6 * place[:, None]
    return x.astype(np.float32), labels


def lengthen(folder: Path, steps: int) -> None:
    path = folder / settings.FILE
    path.write_text(path.read_text().replace("steps = 40", f"steps = {steps}", 1))


def digests(folder: Path) -> dict[str, str]:
    return {name: record.digest for name, record in store.trained_networks(folder, 3).items()}


def alone(folder: Path, name: str, **options: int) -> store.NetworkRecord:
    """Trained in this process."""
    config = task.training_config(folder, name, **options)
    trainer = Trainer.of(config, 0, 1)
    for _ in range(config.steps):
        trainer.step()
    trainer.keep()
    return read_record(folder / name)


@pytest.mark.real
def test_an_expert_does_not_depend_on_others_in_training(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:  # the data are digested where they were touched alone
        patch.setattr(Data, "digest", None)
        for name in reversed(NAMES):
            alone(folder, name)
    expected, records = digests(folder), store.trained_networks(folder, 3)
    assert records["expert_1"].steps == 40
    assert records["expert_1"].multiply_adds
    statuses = parallel.train(folder, NAMES, parallel=2, again=True)
    assert [each["state"] for each in statuses] == ["done"] * 3
    assert digests(folder) == expected
    assert parallel.train(folder, NAMES) == []
    assert not any((folder / "training").iterdir())


@pytest.mark.long
@pytest.mark.real
def test_a_killed_training_resumes_and_does_not_affect_others(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task, "CHECKPOINT_EVERY", 50)
    lengthen(folder, 600)
    killed: list[int] = []

    def kill(statuses: list[dict[str, Any]]) -> None:
        for each in statuses:
            if each["name"] == "expert_1" and each["step"] > 100 and not killed:
                killed.append(each["pid"])
                os.kill(each["pid"], signal.SIGKILL)

    statuses = {each["name"]: each for each in parallel.train(folder, NAMES[:2], 2, on_status=kill)}
    assert killed
    assert statuses["expert_1"]["state"] == "failed"
    assert "SIGKILL" in statuses["expert_1"]["what"]
    assert sorted(digests(folder)) == ["expert_0"]
    begun: list[int] = []
    parallel.train(folder, NAMES[:2], on_status=lambda told: begun.append(told[0]["step"]))
    assert min(step for step in begun if step) > 50
    resumed = digests(folder)
    alone(folder, "expert_1")
    assert digests(folder) == resumed


@pytest.mark.long
@pytest.mark.real
def test_experts_trained_by_launch_are_the_same(folder: Path, tmp_path: Path) -> None:
    """As many as experts; one that is killed goes on by itself, and nobody else notices."""
    lengthen(folder, 500)
    victim, killed, seen = 1, [], []

    def act(statuses: list[dict[str, Any]]) -> None:
        seen.append([each["pid"] for each in statuses])
        if not killed and statuses[victim]["step"] > 100:
            killed.append(statuses[victim]["pid"])
            os.kill(statuses[victim]["pid"], signal.SIGKILL)

    chosen = config.load(None, [
        "task.name=decent.experts.task:Expert", f"task.folder={folder}", "workers=3", "steps=500",
        "batch_size=8", "schedule=never", "merge=apart", "runtime.restarts=1",
        "runtime.checkpoint_every=50", "seed=5",
    ])  # fmt: skip
    outcome = launcher.launch(chosen, tmp_path / "run", on_status=act)
    assert outcome["faults"] == []
    assert [each["worker"] for each in outcome["restarts"]] == [victim]
    assert [len({pids[me] for pids in seen}) for me in range(3)] == [
        1 + (me == victim) for me in range(3)
    ]
    taken = [each["checkpoints"]["taken"] for each in outcome["results"]]
    assert [count < 10 for count in taken] == [me == victim for me in range(3)]
    assert outcome["merged"] == {}
    assert all(each["metrics"]["loss"] > 0 for each in outcome["results"])
    launched = digests(folder)
    for name in NAMES:
        alone(folder, name)
    assert digests(folder) == launched


@pytest.mark.real
def test_invalid_input_is_reported(folder: Path) -> None:
    path = folder / settings.FILE
    path.write_text(path.read_text().replace('start = ""', 'start = "nowhere"', 1))
    with pytest.raises(InputError, match="nowhere"):
        parallel.train(folder, NAMES[:1])
    with pytest.raises(ConfigError, match="expert_3"):
        alone(folder, "expert_3")


@pytest.mark.long(unless=["True"])
@pytest.mark.parametrize("balanced", [False, True])
def test_router_and_student_are_trained_and_evaluated(folder: Path, balanced: bool) -> None:
    path = folder / settings.FILE
    path.write_text(
        path.read_text().replace("balanced = false", f"balanced = {str(balanced).lower()}")
    )
    for name in (*NAMES, "router", "dense", "student"):
        alone(folder, name)
    report = router_report(folder)
    assert len(report["rows"]) == 10
    assert report["rows"][0]["accuracy"] > 0.9
    assert read_record(folder / "router").outputs == 3
    found = evaluate(folder, ["full", "top_k:1"])
    assert [row["name"] for row in found["rows"]] == ["dense", "student", "full", "top_k:1"]
    assert [row["active"] for row in found["rows"]] == [1, 1, 3, 1]
    assert found["rows"][0]["difference"] is None
    assert alone(folder, "router", from_experts=60).outputs == 3


def test_experts_can_start_from_common_weights(folder: Path) -> None:
    alone(folder, "expert_0")
    path = folder / settings.FILE
    started = folder / "expert_0"
    path.write_text(path.read_text().replace('start = ""', f'start = "{started}"', 1))
    first, second = (
        Trainer.of(task.training_config(folder, name), 0, 1).model
        for name in ("expert_1", "expert_2")
    )
    common = store.load(started)[0].state_dict()
    for module in (first, second):
        assert all(torch.equal(module.state_dict()[name], common[name]) for name in common)


def test_a_router_with_labels_needs_no_data(tmp_path: Path) -> None:
    """Near t = 1 it knows p(k | c) of the data, though it has seen the experts' samples alone."""
    chosen = settings.load(None, [
        f"data.source={__file__}:labelled", "data.latent=none", "data.conditional=true",
        "partition.experts=2", "partition.fine=4", "partition.features=latent",
        "partition.balance=inf", "expert.steps=30", "router.steps=300", "router.ema=0.95",
        "common.steps=0",
    ])  # fmt: skip
    found = partition(chosen, tmp_path / "ensemble")
    for name in NAMES[:2]:
        alone(tmp_path / "ensemble", name)
    record = alone(tmp_path / "ensemble", "router", from_experts=3000)
    assert (record.classes, record.outputs) == (2, 2)
    router = store.load(tmp_path / "ensemble" / "router")[0]
    counts = torch.tensor(found.label_counts).double()
    noise = torch.randn(4096, 3, generator=torch.Generator().manual_seed(0))
    for c, expected in [(-1, counts.sum(1)), (0, counts[:, 0]), (1, counts[:, 1])]:
        with torch.no_grad():
            logits = router(noise, torch.full((4096,), 0.999), torch.full((4096,), c))
        mean = logits.double().softmax(1).mean(0)
        torch.testing.assert_close(mean, expected / expected.sum(), atol=0.08, rtol=0)


def test_a_manifest_without_counts_is_refused(folder: Path) -> None:
    for name in NAMES:
        alone(folder, name)
    path = folder / settings.FILE
    path.write_text(path.read_text().replace("conditional = false", "conditional = true"))
    with pytest.raises(ConfigError, match="no label_counts"):
        Trainer.of(task.training_config(folder, "router", from_experts=10), 0, 1)
