"""A merge refuses models whose configurations give the same weights another meaning."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from cli.conftest import decent
from safetensors.torch import save_file

from decent.errors import ConfigError, ModelError
from decent.merge import get
from decent.merge_files.file_merge import merge_files, merge_models
from decent.merge_files.folder_merge import merge_folders

Settings = dict[str, Any]
LLAMA = {"model_type": "llama", "hidden_size": 32, "num_attention_heads": 2}
UNET = {"_class_name": "UNet2DModel"}
DDPM = {"_class_name": "DDPMScheduler"}
CONFIG = "config.json"
SCHEDULER = "scheduler/scheduler_config.json"


def rope(theta: float) -> Settings:
    return LLAMA | {"rope_parameters": {"rope_type": "default", "rope_theta": theta}}


def labels(*names: str) -> Settings:
    return {"id2label": dict(enumerate(names))}


DIFFERENT: list[tuple[str, Any, Any, str]] = [
    (CONFIG, LLAMA, LLAMA | {"num_attention_heads": 4}, "num_attention_heads (2 and 4)"),
    (CONFIG, rope(1e4), rope(1e6), "rope_parameters.rope_theta"),
    (CONFIG, LLAMA | {"rope_theta": 1e4}, rope(1e6), "rope_theta"),
    (CONFIG, LLAMA, LLAMA | {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}, "rope"),
    (CONFIG, LLAMA, LLAMA | {"hidden_act": "gelu"}, '("silu" and "gelu")'),
    (CONFIG, LLAMA | {"sliding_window": 8}, LLAMA, "sliding_window"),
    (CONFIG, {"model_type": "bert"}, {"model_type": "bert", "is_decoder": True}, "is_decoder"),
    (CONFIG, {"model_type": "own"}, {"model_type": "own", "causal": False}, "causal"),
    (CONFIG, {"text_config": {"heads": 2}}, {"text_config": {"heads": 4}}, "text_config.heads"),
    (CONFIG, {"token_dropout": True}, {"token_dropout": False}, "token_dropout"),
    (CONFIG, {"moe": {"top_k": 1}}, {"moe": {"top_k": 2}}, "moe.top_k"),
    (CONFIG, {"problem_type": "regression"}, {"problem_type": "other"}, "problem_type"),
    (CONFIG, labels("crane", "crane", "a"), labels("crane", "crane", "b"), "label 'a'"),
    (CONFIG, LLAMA, "{ damaged", "config.json"),
    (CONFIG, UNET, UNET | {"flip_sin_to_cos": False}, "flip_sin_to_cos"),
    ("preprocessor_config.json", {"image_mean": [0.5]}, {"image_mean": [0.4]}, "image_mean"),
    ("vocab.txt", "a\nb\n", "a\nc\n", "different vocabularies"),
    ("modules.json", [{"path": ""}], [{"path": ""}, {"path": "2_Normalize"}], "2_Normalize"),
    ("pooling/config.json", {"pooling_mode": "cls"}, {"pooling_mode": "mean"}, "pooling_mode"),
    ("tokenizer/vocab.json", {"<cat>": 0}, {"<dog>": 0}, "different vocabularies"),
    (SCHEDULER, DDPM, DDPM | {"prediction_type": "v_prediction"}, "prediction_type"),
    (SCHEDULER, DDPM, {"_class_name": "FlowMatchEulerDiscreteScheduler"}, "beta"),
]
HARMLESS: list[tuple[str, Any, Any]] = [
    (CONFIG, LLAMA, LLAMA | {"attention_dropout": 0.1, "initializer_range": 1.0}),
    (CONFIG, LLAMA, LLAMA | {"use_cache": False, "pad_token_id": 0, "eos_token_id": [2, 3]}),
    (CONFIG, LLAMA, LLAMA | {"temperature": 0.6, "top_k": 5, "do_sample": True}),
    (CONFIG, LLAMA, LLAMA | {"_name_or_path": "x", "transformers_version": "4.1", "dtype": "a"}),
    (CONFIG, LLAMA, LLAMA | {"mlp_bias": False, "head_dim": 16, "problem_type": "regression"}),
    (CONFIG, LLAMA | {"rope_theta": 1e6, "rope_scaling": None}, rope(1e6)),
    (CONFIG, {"text_config": {"dropout": 0.0}}, {"text_config": {"dropout": 0.1}}),
    (CONFIG, UNET, UNET | {"flip_sin_to_cos": True, "_diffusers_version": "0.1"}),
    ("generation_config.json", {"top_k": 1}, {"top_k": 2}),
    ("tokenizer_config.json", {"padding_side": "left"}, {"padding_side": "right"}),
    (SCHEDULER, DDPM, {"_class_name": "PNDMScheduler", "steps_offset": 1}),
]


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def model(folder: str, file: str, content: Any, name: str = "model.safetensors") -> Path:
    """Write a model with one further file, perhaps of a module. Return the file of its weights."""
    path = Path(folder, file)
    path.parent.mkdir(parents=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    Path(folder, "model_index.json").write_text(json.dumps({path.parent.name: []}))
    save_file({"w": torch.ones(2)}, Path(folder, name))
    return Path(folder, name)


@pytest.mark.parametrize(("file", "one", "two", "said"), DIFFERENT)
def test_another_meaning_is_refused(file: str, one: Any, two: Any, said: str) -> None:
    paths = [model("one", file, one), model("two", file, two)]
    done = decent("merge", "one", "two", "-o", "both")
    assert said in " ".join(done.stderr.split())
    assert (done.exit_code, Path("both").exists()) == (2, False)
    if "/" not in file:
        with pytest.raises(ModelError):
            merge_files(paths[::-1], Path("both"))
    if "--same config" in done.stderr:
        assert decent("merge", "one", "two", "-o", "both", "--same", "config").exit_code == 0


@pytest.mark.parametrize(("file", "one", "two"), HARMLESS)
def test_the_same_meaning_is_merged(file: str, one: Any, two: Any) -> None:
    model("one", file, one)
    model("two", file, two)
    done = decent("merge", "one", "two", "-o", "both")
    assert (done.exit_code, done.stderr) == (0, "")


@pytest.mark.parametrize(("one", "two"), [(rope(1e4), rope(1e6)), (labels("a"), labels("b"))])
def test_every_model_that_counts_is_compared(one: Settings, two: Settings) -> None:
    bare = model("bare", "notes.txt", "")
    first = model("one", CONFIG, LLAMA | one)
    second = model("two", CONFIG, LLAMA | two, "best.safetensors")
    with pytest.raises(ModelError, match="two"):
        merge_files([bare, first, second], Path("out"))
    with pytest.raises(ModelError, match="two"):
        merge_files([first, first], Path("out"), operator=get("ties"), base=second)
    merge_files([first, second], Path("out"), [1, 0])


def test_a_model_of_weight_0_does_not_give_its_configuration() -> None:
    for name, theta in (("one", 1e4), ("two", 1e6), ("three", 1e6)):
        model(name, CONFIG, rope(theta))
    assert decent("merge", "one", "two", "three", "--weights", "0,1,1", "-o", "all").exit_code == 0
    assert json.loads(Path("all", CONFIG).read_text()) == rope(1e6)


def test_a_refused_merge_deletes_no_file_of_the_output_folder() -> None:
    folders = [model(name, CONFIG, {"heads": name}).parent for name in ("one", "two")]
    with pytest.raises(ConfigError, match="not empty"):
        merge_folders(folders, folders[0], None, lambda files, out, _: merge_models(files, out))
    assert Path("one/model.safetensors").exists()
