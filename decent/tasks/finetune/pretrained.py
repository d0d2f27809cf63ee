"""Load the pretrained language model and its tokenizer, and find out what the model can do."""

from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from decent.errors import TaskError
from decent.extras import import_extra
from decent.model.modules import evaluation_mode
from decent.runtime import world

LEAK = 0.02
"""the share of its usual effect that a text may have on the next one in a window, by rounding"""


def show_progress(text: str) -> None:
    """Print a progress message, and show it in the live view."""
    print(text, flush=True)
    world.here().report({"doing": text})


def _find_model(model: str) -> str:
    """Return the absolute path of a folder; any other name as it is.

    Raises TaskError for a path that does not exist, before a hub is asked for it.
    """
    path = Path(model).expanduser()
    if path.is_dir():
        return str(path.resolve())
    could_be_name = model.count("/") <= 1 and model[0] not in "/.~" and not path.exists()
    if not could_be_name:
        raise TaskError(f"there is no folder {model}", remedy="check task.model")
    return model


def _remedy_for_model(name: str, for_folder: str) -> str:
    """Return what to do if the model `name` cannot be opened."""
    if Path(name).is_dir():
        return for_folder
    return f"there is no folder {name} here, and no model of this name was found on Hugging Face"


@lru_cache(maxsize=1)
def load_base(model: str, in_4bit: bool = False) -> nn.Module:
    """Return the pretrained model, with the dtype in which it was saved. `in_4bit` quantises its
    linear layers (QLoRA, Dettmers et al., arXiv 2305.14314)."""
    import transformers

    name = _find_model(model)
    show_progress(f"loading {name}")
    options: dict[str, Any] = {"dtype": "auto"}
    if in_4bit:
        import_extra("bitsandbytes", "load_in_4bit")
        has_bfloat16 = torch.cuda.is_available() and torch.cuda.is_bf16_supported(False)
        options["device_map"] = "cpu"  # so that all machines round alike
        options["quantization_config"] = transformers.BitsAndBytesConfig(  # type: ignore[no-untyped-call]
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_compute_dtype=torch.bfloat16 if has_bfloat16 else torch.float32,
        )
    with TaskError.about(name, remedy=_remedy_for_model(name, "give a language model")):
        base: nn.Module = transformers.AutoModelForCausalLM.from_pretrained(name, **options)
    for module in base.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):  # a layout that cannot be trained
            module.support_avx512bf16_for_cpu = False  # type: ignore[assignment]
    return base


@lru_cache(maxsize=1)
def load_tokenizer(model: str) -> Any:
    """Return the tokenizer of a model. Raises TaskError unless it is a fast one."""
    from transformers import AutoTokenizer

    name = _find_model(model)
    with TaskError.about(
        name, remedy=_remedy_for_model(name, "give a folder that has a tokenizer too")
    ):
        tokenizer = AutoTokenizer.from_pretrained(name)
    if not tokenizer.is_fast:
        raise TaskError(
            f"the tokenizer of {name} does not provide the character offsets of tokens",
            remedy="use a model with a fast tokenizer, tokenizer.json",
        )
    return tokenizer


def isolates_packed_texts(model: Any) -> bool:
    """Test whether resetting position ids isolates the packed texts of one sequence.

    It does not for recurrent layers, and for some kinds of attention.
    """
    size = model.get_input_embeddings().num_embeddings
    one, other, last = torch.randint(size, (3, 1, 4), generator=torch.Generator().manual_seed(0))

    def leak_between_texts(positions: Tensor) -> float:
        """Return how much the logits of the second packed text depend on the first text."""
        given = {"position_ids": positions[None].to(model.device), "use_cache": False}
        windows = [torch.cat([first, last], 1).to(model.device) for first in (one, other)]
        a, b = (model(input_ids=each, **given).logits[:, 4:].float() for each in windows)
        return float((a - b).abs().max())

    with evaluation_mode(model):
        try:
            return leak_between_texts(torch.arange(8) % 4) <= LEAK * leak_between_texts(
                torch.arange(8)
            )
        except TypeError:  # it takes no positions
            return False
