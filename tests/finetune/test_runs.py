"""Complete runs that fine-tune the small language model."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
from launcher.averaging import check_run_folder

import decent
from decent.files.records import HeldOut
from decent.files.run_folder import RunFolder
from decent.learning.task import load, option_names
from decent.observe.adapter import code_to_load

pytestmark = pytest.mark.usefixtures("preloaded")

TASK = option_names("finetune")


@pytest.fixture
def settings(base: Path, tmp_path: Path) -> dict[str, Any]:
    """Settings of a short run of two workers, each with a kind of texts of its own."""
    texts = tmp_path / "texts"
    texts.mkdir()
    for name, answer in (("letters", "a b c"), ("numbers", "1 2 3")):
        rows = [{"prompt": f"{name} {k}?", "completion": f"{answer} {k}"} for k in range(60)]
        (texts / f"{name}.jsonl").write_text("\n".join([*map(json.dumps, rows), "{"]))
    return {
        "model": str(base),
        "data": str(texts),
        "sharding": "sources",
        "held_out": 0.2,
        "context": 64,
        "lr": 0.01,
        "steps": 20,
        "workers": 2,
        "topology.rate": 0.2,
    }


def check_comparison(held_out: HeldOut | None) -> None:
    """The workers' own models are best on their own texts, and all are better than before."""
    assert held_out is not None
    names = ["initial", "worker 0", "worker 1", "merged"]
    assert [each["model"] for each in held_out["models"]] == names
    counts = held_out["predictions"]
    initial, first, second, merged = held_out["models"]
    for each in held_out["models"]:
        own = each["of_workers"]
        mean = sum((own[me] or 0) * count for me, count in counts.items()) / sum(counts.values())
        assert each["loss"] == pytest.approx(mean, rel=1e-4)
    assert (merged["loss"] or 9) < (initial["loss"] or 0)
    assert (first["of_workers"]["0"] or 9) < (second["of_workers"]["0"] or 0)
    assert (second["of_workers"]["1"] or 9) < (first["of_workers"]["1"] or 0)


@pytest.mark.real
def test_workers_train_one_adapter_on_texts_of_their_own(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    result = decent.run("finetune", tmp_path / "run", settings=settings)
    assert result.ok, result.summary["faults"]
    check_run_folder("pairs", result.folder)
    held_out = result.summary["held_out"]
    check_comparison(held_out)
    assert held_out is not None
    assert result.summary["merged"] == {"loss": held_out["models"][-1]["loss"]}
    assert any("not JSON" in notice for notice in result.summary["notices"])
    names: dict[str, Any] = {}
    exec(code_to_load(result.folder), names)
    task = load("finetune", **{key: value for key, value in settings.items() if key in TASK})
    loss = task.evaluate(names["model"])["loss"]
    assert loss == pytest.approx(held_out["models"][-1]["loss"], rel=1e-3)
    for me in range(2):
        own = json.loads(RunFolder(result.folder).worker(me).result.read_text())
        assert own["held_out"] == held_out


@pytest.mark.long
@pytest.mark.real
def test_by_default_all_workers_average_their_adapters(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    del settings["topology.rate"]
    # At the rate of the short runs, the loss rises again within 100 steps, also with one worker.
    longer = {"steps": 100, "lr": 0.003}
    result = decent.run("finetune", tmp_path / "run", settings=settings | longer)
    assert result.ok, result.summary["faults"]
    check_run_folder("all", result.folder)
    held_out = result.summary["held_out"]
    assert held_out is not None
    initial, *_, merged = (each["of_workers"] for each in held_out["models"])
    assert all((merged[me] or 9) < (initial[me] or 0) for me in "01")


@pytest.mark.long
@pytest.mark.real
def test_a_complete_model_is_trained_for_epochs_and_opens_with_its_tokenizer(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    from transformers import AutoTokenizer

    recipe = {"optimizer.warmup": 2, "optimizer.decay": 0.5, "optimizer.micro_batch": 2}
    settings |= {"full": True, "epochs": 3, "lr": 0.003, "sharding": "documents"}
    result = decent.run("finetune", tmp_path / "run", settings=settings | recipe)
    assert result.ok, result.summary["faults"]
    task = load("finetune", **{key: value for key, value in settings.items() if key in TASK})
    with pytest.warns(decent.errors.InputWarning):
        windows = len(task.data(0, 2))  # type: ignore[arg-type]
    assert result.summary["workers"][0]["steps"] == math.ceil(3 * windows / 4)
    names: dict[str, Any] = {}
    exec(code_to_load(result.folder), names)
    loss = task.evaluate(names["model"])["loss"]
    assert loss == pytest.approx(result.summary["merged"]["loss"], rel=1e-3)
    assert AutoTokenizer.from_pretrained(result.folder / "pretrained").chat_template
    answers = json.loads((result.folder / "answers.json").read_text())["answers"]
    assert len(answers) == 3
    assert any(each["base"] != each["result"] for each in answers)


def test_a_simulation_compares_the_same_models(settings: dict[str, Any], tmp_path: Path) -> None:
    with pytest.warns(decent.errors.InputWarning):
        result = decent.run("finetune", tmp_path / "run", settings=settings, simulate=True)
    assert result.ok
    check_comparison(result.summary["held_out"])


def test_the_code_that_loads_an_adapter(base: Path, tmp_path: Path) -> None:
    import peft
    from transformers import AutoModelForCausalLM

    assert code_to_load(tmp_path) == ""
    config = peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM")
    peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), config).save_pretrained(
        tmp_path
    )
    names: dict[str, Any] = {}
    exec(code_to_load(tmp_path), names)
    assert isinstance(names["model"], peft.PeftModel)
