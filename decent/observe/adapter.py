"""The code that loads the adapter which a run on a model of peft has made."""

from __future__ import annotations

from pathlib import Path

from decent.errors import DamagedFile
from decent.files.run_folder import ADAPTER_CONFIG
from decent.files.writing import read_json


def code_to_load(folder: Path) -> str:
    """Return Python code that loads the language model with the adapter in `folder`; empty if there
    is no adapter for a language model."""
    try:
        config = read_json(folder / ADAPTER_CONFIG)
    except (OSError, DamagedFile):
        return ""
    base = config.get("base_model_name_or_path")
    if not base or config.get("task_type") != "CAUSAL_LM":
        return ""
    return f"""\
from peft import PeftModel
from transformers import AutoModelForCausalLM

base = AutoModelForCausalLM.from_pretrained({base!r})
model = PeftModel.from_pretrained(base, {str(folder)!r})"""
