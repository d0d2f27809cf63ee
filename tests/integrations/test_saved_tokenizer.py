"""`pretrained/` has the model's tokenizer or processor, and never one that may be another's."""

import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from launcher.conftest import job as job
from launcher.jobs import Job, config
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    AutoTokenizer,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    Trainer,
    TrainingArguments,
    ViTConfig,
    ViTForImageClassification,
    ViTImageProcessor,
    pipeline,
)

from decent.learning.result import save_merged_model

WORDS = 64
Script = Callable[[Path], tuple[Any, ...]]
"""returns its model, and then the other objects that it still has"""


@pytest.fixture(autouse=True)
def _hide_objects_of_other_tests() -> None:
    gc.collect()
    gc.freeze()


def words(letter: str = "w", size: int = WORDS) -> Any:
    known = {f"{letter}{row}": row for row in range(size)}
    inner = Tokenizer(models.WordLevel(known, unk_token=f"{letter}0"))
    inner.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=inner)


def gpt(rows: int = WORDS) -> Any:
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 32}
    return GPT2LMHeadModel(GPT2Config(vocab_size=rows, bos_token_id=0, eos_token_id=0, **sizes))


def loaded(folder: Path, letter: str = "w") -> Any:
    gpt().save_pretrained(folder)
    words(letter).save_pretrained(folder)
    return GPT2LMHeadModel.from_pretrained(folder)


def trainer(folder: Path, model: Any, tokenizer: Any) -> tuple[Any, ...]:
    arguments = TrainingArguments(str(folder), report_to=[], use_cpu=True)
    return model, Trainer(model, arguments, processing_class=tokenizer)


def extended(folder: Path) -> tuple[Any, ...]:
    model = loaded(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(["new"])
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    return model, tokenizer


def with_teacher(folder: Path, *names: str) -> tuple[Any, ...]:
    both = loaded(folder / "student"), loaded(folder / "teacher", letter="t")
    return *both, *(AutoTokenizer.from_pretrained(folder / name) for name in names)


SCRIPTS: dict[str, tuple[Script, str | None]] = {
    "trainer": (lambda at: (*trainer(at, gpt(), words()), words("x")), "w63"),
    "trainer of another model": (lambda at: (gpt(99), trainer(at, gpt(), words())), None),
    "plain loop": (lambda at: (gpt(), words(), words()), "w63"),
    "padded rows": (lambda at: (gpt(WORDS + 2), words()), "w63"),
    "two tokenizers": (lambda at: (gpt(), words(), words("x")), None),
    "too many tokens": (lambda at: (gpt(), words(size=WORDS + 1)), None),
    "too few tokens": (lambda at: (gpt(), words(size=WORDS // 2)), None),
    "by name, without a tokenizer": (lambda at: (loaded(at),), None),
    "by name, with another tokenizer": (lambda at: (loaded(at), words("x")), "x63"),
    "added tokens": (extended, "new"),
    "added tokens, tokenizer dropped": (lambda at: extended(at)[:1], None),
    "teacher": (lambda at: with_teacher(at, "teacher", "student"), "w63"),
    "only the teacher's tokenizer": (lambda at: with_teacher(at, "teacher"), None),
}
"""a script, and the last token of the tokenizer that is saved"""


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_tokenizer_is_saved_if_it_is_known(tmp_path: Path, name: str) -> None:
    script, last = SCRIPTS[name]
    objects = script(tmp_path / "source")
    save_merged_model(tmp_path, objects[0], [0, 1])
    folder = tmp_path / "pretrained"
    assert (folder / "model.safetensors").exists()
    assert (folder / "tokenizer.json").exists() == bool(last)
    if last:
        generate: Any = pipeline("text-generation", str(folder))
        assert generate.tokenizer.decode([len(generate.tokenizer) - 1]) == last
        assert generate(last, max_new_tokens=2)


def test_an_image_model_gets_its_processor_and_no_tokenizer(tmp_path: Path) -> None:
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = ViTForImageClassification(ViTConfig(image_size=16, intermediate_size=8, **sizes))
    objects = model, ViTImageProcessor(size={"height": 16, "width": 16}), words()
    save_merged_model(tmp_path, objects[0], [0, 1])
    assert not (tmp_path / "pretrained/tokenizer.json").exists()
    classify = pipeline("image-classification", str(tmp_path / "pretrained"))
    assert classify(Image.new("RGB", (20, 20)))


TRAINS = """
import sys
from transformers import AutoTokenizer, GPT2LMHeadModel, Trainer, TrainingArguments

model = GPT2LMHeadModel.from_pretrained(sys.argv[1])
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
tokenizer.add_special_tokens({"pad_token": "<pad>"})
model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
rows = [{"input_ids": [k, k + 1], "labels": [k, k + 1]} for k in range(32)]
arguments = TrainingArguments(sys.argv[1] + "-out", max_steps=4, report_to=[], use_cpu=True)
Trainer(model, arguments, train_dataset=rows, processing_class=tokenizer).train()
"""


@pytest.mark.real
@pytest.mark.usefixtures("preloaded")
def test_a_run_leaves_a_folder_for_pipeline(job: Job, tmp_path: Path) -> None:
    loaded(tmp_path / "source")
    job.run(config(2), TRAINS, [str(tmp_path / "source")])
    generate: Any = pipeline("text-generation", str(job.folder / "run/pretrained"))
    assert generate.tokenizer.pad_token_id == WORDS
    assert generate("w1", max_new_tokens=2)
