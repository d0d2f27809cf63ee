"""What a run on a pretrained model shows at its end: answers, and code that loads the result."""

from contextlib import suppress
from pathlib import Path

from rich import box
from rich.table import Table
from rich.text import Text

from decent.errors import DamagedFile
from decent.files.run_folder import ADAPTER_CONFIG, ANSWERS, PRETRAINED
from decent.files.text_files import make_printable
from decent.files.writing import read_json


def code_to_load(folder: Path) -> str:
    """Return Python code that loads the language model with the adapter in `folder`; empty if there
    is no adapter for a language model. A complete model is loaded by its own class."""
    with suppress(OSError, DamagedFile, KeyError, IndexError, TypeError):
        config = read_json(folder / PRETRAINED / "config.json")
        library = "diffusers" if "_class_name" in config else "transformers"
        kind = config.get("_class_name") or config["architectures"][0]
        path = str(folder / PRETRAINED)
        return f"from {library} import {kind}\n\nmodel = {kind}.from_pretrained({path!r})"
    try:
        config = read_json(folder / ADAPTER_CONFIG)
    except OSError, DamagedFile:
        return ""
    base = config.get("base_model_name_or_path")
    if not base or config.get("task_type") != "CAUSAL_LM":
        return ""
    return f"""\
from peft import PeftModel
from transformers import AutoModelForCausalLM

base = AutoModelForCausalLM.from_pretrained({base!r})
model = PeftModel.from_pretrained(base, {str(folder)!r})"""


def render_answers(folder: Path) -> Table | None:
    """Return the answers of a language model before and after its training, if a run has them."""
    try:
        answers = read_json(folder / ANSWERS)["answers"]
    except OSError, DamagedFile:
        return None
    table = Table("held-out question", "base", "result", box=box.SIMPLE_HEAD, leading=1)
    for each in answers:
        texts = (" ".join(each[key].split()) for key in ("question", "base", "result"))
        table.add_row(*(Text(make_printable(text[:240])) for text in texts))
    return table
