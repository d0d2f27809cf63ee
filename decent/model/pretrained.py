"""Let `from_pretrained` of transformers or diffusers open a model that decent has saved.

`pipeline` also needs the model's tokenizer or processor. A model does not refer to these, so they
are looked for among the objects of this process. In doubt, none is saved.
"""

import gc
import os
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from decent.errors import describe_exception
from decent.files.worker_log import say
from decent.model.row_names import is_from

TOKENIZER = "PreTrainedTokenizerBase"
PROCESSORS = "ProcessorMixin", "ImageProcessingMixin", "FeatureExtractionMixin", TOKENIZER
"""the base classes of all that prepares inputs in transformers"""
MIN_USED_ROWS = 0.95
"""the share of an embedding's rows that its tokenizer has tokens for; the rest is padding"""


def save_as_pretrained(folder: Path, model: nn.Module, weights: Path) -> None:
    """Write the configuration of `model` into `folder`, with a link to the file of its `weights`.

    Nothing is written for models of other libraries.
    """
    inner: Any = getattr(model, "_orig_mod", model)  # of torch.compile
    kinds = {kind.__name__ for kind in type(inner).__mro__}
    if not kinds & {"PreTrainedModel", "ModelMixin"}:
        return
    folder.mkdir(exist_ok=True)
    target = folder / "model.safetensors"
    try:
        if "ModelMixin" in kinds:
            target = folder / "diffusion_pytorch_model.safetensors"
            inner.save_config(folder)
        else:
            inner.config.architectures = [type(inner).__name__]
            inner.config.dtype = str(inner.dtype).removeprefix("torch.")
            inner.config.save_pretrained(folder)
            if inner.can_generate():
                inner.generation_config.to_json_file(folder / "generation_config.json")
    except Exception as error:  # the model itself is saved, and other workers wait for this one
        say(f"{folder} could not be written: {describe_exception(error)}")
        return
    target.unlink(missing_ok=True)
    try:
        os.link(weights, target)
    except OSError:  # this file system has no links
        shutil.copyfile(weights, target)
    if "PreTrainedModel" in kinds:
        try:
            for processor in _find_processors(inner):
                processor.save_pretrained(folder)
        except Exception as error:
            say(f"{folder} has no tokenizer or processor: {describe_exception(error)}")


def _find_processors(model: Any) -> list[Any]:
    """Return the tokenizer and processors of `model`. Those of its Trainer come last, and count."""
    gc.collect()
    objects = gc.get_objects()
    examples = {type(each): each for each in objects}

    def instances(name: str) -> list[Any]:
        kinds = {kind for kind, each in examples.items() if is_from(each, "transformers", name)}
        return [each for each in objects if type(each) in kinds]

    trainers = [each for each in instances("Trainer") if model in each.model.modules()]
    given = [each.processing_class for each in trainers if each.processing_class is not None]
    name = model.name_or_path
    has_others = any(each.name_or_path not in ("", name) for each in instances("PreTrainedModel"))
    found = []
    for kind in PROCESSORS:
        fitting = [each for each in instances(kind) if _fits(each, model, has_others)]
        if len({*map(_content, fitting)}) > 1:
            return given
        found += fitting[:1]
    return found + given


def _fits(processor: Any, model: Any, has_others: bool) -> bool:
    """Return whether `processor` can be that of `model`. With other models, it needs its name."""
    tokenizer = getattr(processor, "tokenizer", processor)
    if has_others and getattr(tokenizer, "name_or_path", None) != model.name_or_path:
        return False
    if not is_from(tokenizer, "transformers", TOKENIZER):
        return model.main_input_name in processor.model_input_names
    rows = _vocabulary_size(model)
    return MIN_USED_ROWS * rows <= len(tokenizer) <= rows


def _content(processor: Any) -> str:
    if is_from(processor, "transformers", TOKENIZER):
        return repr((sorted(processor.get_vocab().items()), processor.chat_template))
    return str(processor.to_json_string())


def _vocabulary_size(model: Any) -> int:
    return getattr(model.config.get_text_config(), "vocab_size", None) or 0
