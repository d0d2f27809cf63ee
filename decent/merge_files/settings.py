"""Check that the configurations next to several models give their weights the same meaning.

Weights of the same shapes may belong to other numbers of heads, activations, rotary bases, kinds of
pooling or noise schedules. So all settings must agree, except those that are known to matter only
for training, for generation or for bookkeeping.
"""

import importlib
import inspect
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

from decent.errors import ModelError

Settings = dict[str, Any]
OTHER_FILES = re.compile(r"^(generation|tokenizer|adapter|train|ds_|deepspeed)")
"""configurations that are not the model's. Vocabularies and adapters have checks of their own."""
MAY_DIFFER = re.compile(
    # bookkeeping; labels are matched by name
    r"(^|\.)(_(?!class_name)|label2id)|^id2label|(transformers|unsloth)_version$|dtype$|auto_map|"
    r"finetuning_task|processor_(type|class)|extractor_type|"
    # training; token_dropout also scales embeddings during inference
    r"(?<!token_)dropout|pdrop|layerdrop|drop_(path_|connect_)?rate|initializer|init_std|"
    r"loss_(coef|weight)|gradient_checkpointing|^(lr|learning_rate|seed|epochs|batch_size)$|"
    # generation, and what a call returns
    r"use_cache|(pad|bos|eos)_token_id|(max|min)_(seq_)?length|do_sample|num_beams|top_p$|penalty$|"
    r"task_specific_params|return_dict|output_(attentions|hidden_states|router_logits)"
)
OPTIONAL = "architectures", "problem_type"
"""settings that transformers fills in by itself, so that a missing one says nothing"""
NOISE_SCHEDULE = re.compile(r"prediction_type|beta|num_train_timesteps")
"""what a model has learned of its scheduler. The other settings choose a sampler."""
REMEDY = "merge only models that agree. If the difference does not matter, add --same config"


def check_same_settings(folders: Sequence[Path]) -> None:
    """Raise ModelError if configurations of the same name in these folders differ in meaning."""
    first_of_name: dict[str, Path] = {}
    for folder in folders:
        for path in sorted([*folder.glob("*config.json"), *folder.glob("modules.json")]):
            first = first_of_name.setdefault(path.name, path)
            if path != first and not OTHER_FILES.search(path.name):
                _compare_files(first, path)


def _compare_files(first: Path, other: Path) -> None:
    ours = _read_settings(first)
    theirs = _read_settings(other)
    if not any(_differences(ours, theirs)):
        return  # without importing a library, which takes seconds
    found = [*_differences(_with_defaults(ours), _with_defaults(theirs))]
    if first.name == "scheduler_config.json":
        found = [each for each in found if NOISE_SCHEDULE.search(each[0]) and any(each[1:])]
    if found:
        parts = (f"{key} ({json.dumps(one)} and {json.dumps(two)})" for key, one, two in found)
        raise ModelError(f"{first} and {other} differ in {', '.join(parts)}", remedy=REMEDY)


def _read_settings(path: Path) -> Settings:
    with ModelError.about(path, remedy="save the model again, or add --same config"):
        content = json.loads(path.read_bytes())
        if path.name == "modules.json":  # of sentence-transformers
            return {"modules": [each["path"] for each in content]}
        return {**content}


def _differences(
    ours: Settings, theirs: Settings, table: str = ""
) -> Iterator[tuple[str, Any, Any]]:
    """Yield each key that must agree but does not, and both values. A missing one is None."""
    for name in sorted({*ours, *theirs}):
        key = table + name
        one = ours.get(name)
        two = theirs.get(name)
        if MAY_DIFFER.search(key) or (name in OPTIONAL and None in (one, two)):
            continue
        if isinstance(one, dict) and isinstance(two, dict):
            yield from _differences(one, two, f"{key}.")
        elif one != two:
            yield key, one, two


def _with_defaults(settings: Settings) -> Settings:
    """Return `settings` as their library reads them; unchanged if it is missing or cannot.

    Other versions of a library leave out other defaults, and have other names for some settings.
    """
    with suppress(Exception):
        if "_class_name" in settings:
            kind = getattr(importlib.import_module("diffusers"), settings["_class_name"])
            parameters = inspect.signature(kind.__init__).parameters.values()
            defaults = {
                each.name: each.default for each in parameters if each.default != each.empty
            }
            settings = json.loads(json.dumps(defaults)) | settings
        elif "model_type" in settings:
            kind = importlib.import_module("transformers").CONFIG_MAPPING[settings["model_type"]]
            settings = json.loads(kind.from_dict(deepcopy(settings)).to_json_string(use_diff=False))
    return settings
