"""The task `finetune` with a small language model."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decent import config
from decent.errors import MissingExtra, TaskError
from decent.learning import Trainer
from decent.learning.task import built_in_tasks, load
from decent.model.devices import find_devices
from decent.model.vector import learnable
from decent.runtime import world
from decent.runtime.world import World
from decent.tasks.finetune import task as module
from decent.tasks.finetune.task import Finetune

Rows = list[dict[str, Any]]


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two sources: questions and answers, and plain texts."""
    folder = tmp_path_factory.mktemp("texts")
    sums: Rows = [{"prompt": f"{k} + 1?", "completion": str(k + 1)} for k in range(100)]
    (folder / "sums.jsonl").write_text("\n".join(map(json.dumps, sums)))
    (folder / "notes").mkdir()
    for k in range(60):
        (folder / "notes" / f"{k}.txt").write_text(f"The cat {k} sat on the mat. " * (1 + k % 5))
    return folder


def make(base: Path, texts: Path, **options: Any) -> Finetune:
    given = {"context": 64, "held_out": 0.2} | options
    task = load("finetune", model=str(base), data=str(texts), **given)
    assert isinstance(task, Finetune)
    return task


def test_only_the_adapter_learns(base: Path, texts: Path) -> None:
    task = make(base, texts, lora={"rank": 3}, lr=0.01)
    trainer = Trainer(task, 0, 2, 0, 4)
    frozen = {n: p.clone() for n, p in trainer.model.named_parameters() if not p.requires_grad}
    parameters = learnable(trainer.model)
    assert all("lora_" in name for name in parameters)
    assert {min(each.shape) for each in parameters.values()} == {3}
    before = trainer.evaluate()["loss"]
    for _ in range(30):
        trainer.step()
    assert trainer.evaluate()["loss"] < before - 0.1
    after = dict(trainer.model.named_parameters())
    assert all(torch.equal(after[name], value) for name, value in frozen.items())


def test_a_base_in_bfloat16_has_an_adapter_in_float32(
    base: Path, texts: Path, tmp_path: Path
) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoModelForCausalLM.from_pretrained(base).bfloat16().save_pretrained(tmp_path)
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path)
    trainer = Trainer(make(tmp_path, texts), 0, 1, 0, 2)
    kinds = {each.requires_grad: each.dtype for each in trainer.model.parameters()}
    assert kinds == {True: torch.float32, False: torch.bfloat16}
    assert np.isfinite(trainer.step())


def test_packed_texts_do_not_see_each_other(base: Path, texts: Path) -> None:
    packed = make(base, texts)
    alone = make(base, texts)
    model = packed.model()
    tokens = [tokens for _, tokens in packed._tested]
    total, count = packed._test(model, tokens)
    parts = [alone._test(model, [each]) for each in tokens]
    assert count == sum(number for _, number in parts)
    assert total == pytest.approx(sum(loss for loss, _ in parts), rel=1e-4)


@pytest.mark.parametrize("sharding", ["documents", "sources"])
def test_workers_divide_the_texts_of_their_machine(
    base: Path, texts: Path, sharding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tokens_of(worker: int, workers: int) -> int:
        return int((task.data(worker, workers).tensors[0] > 0).sum())

    task = make(base, texts, sharding=sharding)
    whole = tokens_of(0, 1)
    shares = [tokens_of(worker, 2) for worker in range(2)]
    assert sum(shares) == whole
    model = task.model()
    tests = [task.held_out_loss(model, worker, 2) for worker in range(2)]
    loss = sum(total for total, _ in tests) / sum(count for _, count in tests)
    assert task.evaluate(model)["loss"] == pytest.approx(loss, rel=1e-4)

    monkeypatch.setattr(world, "_current", World(me=3, n=6, here=(3, 5)))
    assert [tokens_of(3, 6), tokens_of(5, 6)] == shares


def test_the_included_configuration_uses_any_device() -> None:
    devices = find_devices(config.load("finetune").runtime.device)
    assert devices
    assert (devices == ["cpu"]) != torch.accelerator.is_available()


def test_the_task_is_listed_with_its_options() -> None:
    [entry] = [each for each in built_in_tasks() if each.name == "finetune"]
    assert entry.status == "ready"
    assert entry.options["lora.rank"] == 8
    assert entry.options["model"] == ""


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ({"model": ""}, "--set model=PATH"),
        ({"data": ""}, "--set data=PATH"),
        ({"model": "missing/model/folder"}, "missing/model/folder"),
        ({"model": "./missing"}, "missing"),
        ({"model": "missing/model"}, "missing/model"),
        ({"model": "{texts}"}, "tokenizer"),
        ({"data": "missing"}, "missing"),
        ({"lora": {"rank": 0}}, "lora.rank"),
        ({"lora": {"rnk": 1}}, "lora.rank"),
        ({"lora": {"targets": "none"}}, "lora.targets"),
        ({"sharding": "texts"}, "documents"),
    ],
)
def test_wrong_options_are_explained(
    base: Path, texts: Path, options: dict[str, Any], part: str
) -> None:
    if "model" in options:
        options = {"model": options["model"].format(texts=texts)}
    given = {"model": str(base), "data": str(texts)} | options
    with pytest.raises(TaskError, match=part):
        Trainer(load("finetune", **given), 0, 1, 0, 2)


def test_missing_packages_are_named(
    base: Path, texts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "peft", None)
    with pytest.raises(MissingExtra, match="pip install peft transformers"):
        make(base, texts)
    monkeypatch.setattr(module, "find_spec", lambda name: None)
    assert Finetune.status() != "ready"
