"""Experts branch from a common model, and baselines get the ensemble's budget."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from cli.conftest import decent
from PIL import Image
from torch.utils.flop_counter import FlopCounterMode

from decent import config, launcher
from decent.errors import InputWarning, ModelError
from decent.experts import task
from decent.experts.folder import store
from decent.experts.folder.partition import open_partition, partition
from decent.experts.model import settings
from decent.experts.model.records import is_trained, read_record
from decent.experts.training import side_by_side
from decent.experts.training.evaluation import evaluate
from decent.learning import Trainer
from experts.conftest import ensemble

SMALL = ["expert.steps=10", "router.steps=5", "partition.experts=2", "partition.fine=4"]
SMALL += ["router.batch_size=32", "sampling.preview_every=0", "sampling.steps=3"]
EXPERTS = ["expert_0", "expert_1"]


def partitioned(folder: Path, *overrides: str) -> Path:
    partition(settings.load("digits", [*SMALL, *overrides]), folder)
    return folder


def trainer_of(folder: Path, name: str) -> Trainer:
    return Trainer.of(task.training_config(folder, name), 0, 1)


def train(folder: Path, name: str, **options: int) -> int:
    """Train a network in this process, and return the FLOPs that torch counts for that."""
    run = task.training_config(folder, name, **options)
    trainer = Trainer.of(run, 0, 1)
    with FlopCounterMode(display=False) as counter:
        trainer.step()
    for _ in range(run.steps - 1):
        trainer.step()
    trainer.keep()
    return counter.get_total_flops() * run.steps


def test_each_expert_starts_with_the_weights_of_the_common_model(tmp_path: Path) -> None:
    folder = partitioned(tmp_path)
    assert trainer_of(folder, "common").samples == sum(open_partition(folder).manifest.sizes)
    train(folder, "common")
    common, record = store.load(folder / "common")
    assert record.steps == 20
    for name in EXPERTS:
        weights = trainer_of(folder, name).model.state_dict()
        torch.testing.assert_close(weights, common.state_dict(), rtol=0, atol=0)
    for name in ("dense", "dense_time"):
        assert not trainer_of(folder, name).model.leave.weight.any()


@pytest.mark.parametrize(
    ("overrides", "steps"),
    [
        ([], 8 * 8000),
        (["common.steps=0"], 0),
        (["expert.start=diffusers:base"], 0),
        (["expert.start=diffusers:base", "common.steps=7"], 7),
    ],
)
def test_the_steps_of_the_common_model(overrides: list[str], steps: int) -> None:
    assert settings.load(None, overrides).common_steps == steps


def test_an_expert_without_its_common_model_says_so(tmp_path: Path) -> None:
    folder = partitioned(tmp_path)
    with pytest.warns(InputWarning, match="--common"):
        train(folder, "expert_0")
    assert read_record(folder / "expert_0").common == ""


@pytest.mark.parametrize("other", ["seed=1", "expert.options.width=32", "data.conditional=true"])
def test_a_common_model_of_another_ensemble_is_refused(tmp_path: Path, other: str) -> None:
    train(partitioned(tmp_path / "theirs", other), "common")
    folder = partitioned(tmp_path / "ours")
    shutil.copytree(tmp_path / "theirs/common", folder / "common")
    with pytest.raises(ModelError, match="--common --again"):
        trainer_of(folder, "expert_0")


def test_a_common_model_that_no_expert_would_use_is_refused(tmp_path: Path) -> None:
    done = decent("experts", "train", partitioned(tmp_path, "common.steps=0"), "--common")
    assert done.exit_code == 2
    assert "[common]" in done.stderr


@pytest.mark.long(unless=["common.steps=0"])
@pytest.mark.parametrize(
    "overrides",
    [
        [],
        ["common.steps=0"],
        ["common.steps=50", "partition.experts=3"],
        ["router.steps=60"],
        ["expert.batch_size=64", "expert.micro_batch=16", "router.options.width=96"],
    ],
    ids=" ".join,
)
def test_baselines_have_the_flops_that_torch_counts(tmp_path: Path, overrides: list[str]) -> None:
    folder = partitioned(tmp_path, *overrides)
    chosen = settings.read_settings(folder)
    planned = task.training_config(folder, "dense")
    assert planned.batch_size == chosen.expert.batch_size
    common = train(folder, "common") if chosen.common_steps else 0
    experts = [train(folder, store.expert_name(k)) for k in range(chosen.partition.experts)]
    router = train(folder, "router")
    assert task.training_config(folder, "dense") == planned
    total = common + sum(experts) + router
    assert train(folder, "dense") == pytest.approx(total, rel=0.03)
    longest = max(common + max(experts), router)
    assert train(folder, "dense_time", batch_size=16) == pytest.approx(longest, rel=0.03)
    rows = evaluate(folder, ["full"])["training"]
    assert rows[0]["flops"] == pytest.approx(total, rel=0.05)
    assert [row["title"] for row in rows[1:]] == ["one model, same FLOPs", "one model, same time"]


@pytest.mark.long(unless=["1-better"])
@pytest.mark.parametrize(("steps", "word"), [(1, "better"), (400, "worse")])
def test_evaluate_says_who_wins_and_names_an_unequal_budget(
    tmp_path: Path, steps: int, word: str
) -> None:
    folder = partitioned(tmp_path, "expert.warmup=0", "expert.ema=0")
    for name in ("common", *EXPERTS, "router"):
        train(folder, name)
    train(folder, "dense", steps=steps)
    text = " ".join(decent("experts", "evaluate", folder, "--drawn", "0").stdout.split())
    assert f"× the FLOPs (dense): its loss is {word} by" in text
    assert "--dense" in text
    assert not (folder / "comparison.png").exists()


def test_panels_have_the_same_noise_and_one_class_in_a_row(tmp_path: Path) -> None:
    folder = ensemble(tmp_path, "data.conditional=true", "data.latent=none", classes=10)
    pipeline = store.open_pipeline(folder)
    models = {
        "noise": lambda x, t, label: torch.zeros_like(x),
        "noise and label": lambda x, t, label: -label.view(-1, 1, 1, 1) * torch.ones_like(x),
    }
    names, panels = side_by_side.draw_panels(open_partition(folder), pipeline, models)
    assert names == [str(k) for k in range(10)]
    labels = (panels["noise and label"] - panels["noise"]).view(10, -1) / pipeline.latent.scale
    torch.testing.assert_close(labels, torch.arange(10.0)[:, None].expand_as(labels))


@pytest.mark.parametrize("name", ["$5 ^^ $6", "猫", "a long caption " * 50, ""])
@pytest.mark.parametrize("shape", [(8, 8), (3, 16, 24)])
def test_any_name_and_image_can_be_drawn(name: str, shape: tuple[int, ...]) -> None:
    images = torch.zeros(side_by_side.COLUMNS, *shape)
    assert side_by_side.panels_as_png([name], {"one": images}).startswith(b"\x89PNG")


@pytest.mark.long
@pytest.mark.real
def test_two_commands_in_one_folder_share_the_common_model(tmp_path: Path) -> None:
    folder = partitioned(tmp_path)
    command = [sys.executable, "-m", "decent", "experts", "train", str(folder), "--expert"]
    processes = [subprocess.Popen([*command, number]) for number in "01"]
    assert [each.wait() for each in processes] == [0, 0]
    records = store.trained_networks(folder, 2)
    assert {records[name].common for name in EXPERTS} == {records["common"].digest}
    assert decent("experts", "train", folder, "--expert", "0", "--again").exit_code == 0
    assert read_record(folder / "common") == records["common"]
    shutil.rmtree(folder / "common")  # as on a machine that has only collected the experts
    assert decent("experts", "train", folder).exit_code == 0
    assert not is_trained(folder, "common")


@pytest.mark.long
@pytest.mark.real
@pytest.mark.parametrize("averaging", ["all", "gossip"])
def test_workers_train_the_common_model_together(tmp_path: Path, averaging: str) -> None:
    folder = partitioned(tmp_path / "ensemble")
    keys = [f"task.folder={folder}", "workers=2", "steps=200", f"averaging={averaging}"]
    assert launcher.launch(config.load("common-model", keys), tmp_path / "run")["faults"] == []
    for name in (*EXPERTS, "router"):
        train(folder, name)
    assert decent("experts", "train", folder, "--dense").exit_code == 0
    report = json.loads(decent("experts", "evaluate", folder, "--drawn", "20", "--json").stdout)
    assert [row["steps"] for row in report["training"]] == [420, 425, 210]
    assert [each["name"] for each in report["comparisons"]] == ["dense", "dense_time"]
    assert report["rows"][-1]["name"] == "ancestral"
    with Image.open(report["picture"]) as picture:
        assert picture.width > 2 * picture.height
