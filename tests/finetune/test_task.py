"""The task `finetune` with a small language model."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decent import config
from decent.errors import InputWarning, MissingExtra, TaskError
from decent.learning import Trainer
from decent.learning.task import built_in_tasks, load
from decent.model.devices import find_devices
from decent.model.vector import learnable_parameters
from decent.runtime import world
from decent.runtime.world import World
from decent.tasks.finetune import packing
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
    parameters = learnable_parameters(trainer.model)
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
    tokens = [tokens for _, tokens in packed._test_samples]
    total, count = packed._summed_test_loss(model, tokens)
    parts = [alone._summed_test_loss(model, [each]) for each in tokens]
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


def save_model(folder: Path, base: Path, kind: str, **sizes: Any) -> Path:
    """Save a small model of another architecture, with the tokenizer of `base`."""
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.save_pretrained(folder)
    sizes |= {"vocab_size": len(tokenizer), "hidden_size": 32, "num_hidden_layers": 2}
    settings = AutoConfig.for_model(kind, initializer_range=0.3, **sizes)
    AutoModelForCausalLM.from_config(settings).save_pretrained(folder)
    return folder


HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 32}


@pytest.mark.long(unless=["bloom-sizes3-False"])
@pytest.mark.parametrize(
    ("kind", "sizes", "packs"),
    [
        ("qwen2", HEADS, True),
        ("lfm2", HEADS | {"layer_types": ["conv", "full_attention"]}, False),
        ("mamba", {}, False),
        ("bloom", {"n_head": 2}, False),
    ],
)
def test_the_loss_is_that_of_each_text_alone(
    base: Path, texts: Path, tmp_path: Path, kind: str, sizes: dict[str, Any], packs: bool
) -> None:
    task = make(save_model(tmp_path, base, kind, **sizes), texts, full=True, context=256)
    model = task.model().eval()
    total = count = 0
    for _, (ids, counted) in task._test_samples:
        given = torch.from_numpy(ids).long()[None]
        labels = given.masked_fill(~torch.from_numpy(counted), -100)
        total += model(input_ids=given, labels=labels).loss.item() * counted[1:].sum()
        count += counted[1:].sum()
    assert task.evaluate(model)["loss"] == pytest.approx(total / count, rel=1e-4)
    assert task._can_pack_texts == packs


@pytest.mark.parametrize("option", ["load_in_4bit", "gradient_checkpointing"])
def test_options_that_save_memory_train_alike(base: Path, texts: Path, option: str) -> None:
    def train(**options: bool) -> tuple[float, int, int]:
        """Return the loss, and the bytes of the model and of a step's activations."""
        trainer = Trainer(make(base, texts, lr=0.01, **options), 0, 1, 0, 4)
        kept = []
        with torch.autograd.graph.saved_tensors_hooks(lambda x: kept.append(x) or x, lambda x: x):
            trainer.step()
        for _ in range(9):
            trainer.step()
        weights = sum(each.nbytes for each in trainer.model.parameters())
        return trainer.evaluate()["loss"], weights, sum(each.nbytes for each in kept)

    loss, weights, activations = train()
    with torch.compiler.set_stance("force_eager"):  # bitsandbytes would compile for half a minute
        own_loss, own_weights, own_activations = train(**{option: True})
    assert own_loss == pytest.approx(loss, rel=0.02)
    assert own_weights < weights if option == "load_in_4bit" else own_activations < activations


def test_of_large_data_only_what_the_run_needs_is_prepared(
    base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rows are mostly a column that is ignored, so the first estimate is too small."""
    monkeypatch.setattr(packing, "BATCH_TOKENS", 256)
    lines = [json.dumps({"text": f"cat {k}", "more": "x" * 500}) for k in range(10_000)]
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    task = make(base, tmp_path, test_tokens=100)
    task.expect_samples(20)
    with pytest.warns(InputWarning, match="'more'"):
        shares = [task.data(worker, 2).tensors[0] for worker in range(2)]
    assert all(20 <= len(each) < 30 for each in shares)
    one, other = ({*re.findall(r"\d+", task._tokenizer.decode(x.flatten()))} for x in shares)
    assert not one & other
    assert max(map(int, one)) > 9000
