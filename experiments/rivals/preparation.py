"""Prepare what the runs need, once: the job's data, and an environment with the rivals."""

import subprocess
from pathlib import Path

import click
import torch

from experiments.rivals.scripts.job import FirstLayer

PACKAGES = (
    "torch==2.13.0",
    "hivemind==1.1.12",
    "bitsandbytes==0.45.5",
    "numpy==2.3.5",  # hivemind cannot read its 8 bits with later ones
    "torchft==0.2.0",
    "opentelemetry-sdk==1.39.1",  # torchft cannot be imported with later ones
    "opentelemetry-exporter-otlp-proto-http==1.39.1",
)
MODEL = "openai-community/gpt2"
FORTUNES = Path("/usr/share/games/fortunes")
RIVALS_PYTHON = "python3.11"  # torchft has no build for the Python that decent needs
CHARACTERS_OF_A_FILE, WORDS, ROW_TOKENS = 9000, 1024, 33
NAMES_IN_GPT2 = {
    "attention_in.0": "h.0.ln_1",
    "attention_in.1": "h.0.attn.c_attn",
    "attention_out": "h.0.attn.c_proj",
    "mlp_in.0": "h.0.ln_2",
    "mlp_in.1": "h.0.mlp.c_fc",
    "mlp_out": "h.0.mlp.c_proj",
    "last_norm": "ln_f",
}


def rivals_python(home: Path) -> Path:
    """Return the Python of an environment with the rivals."""
    folder = home / "environment"
    python = folder / "bin" / "python"
    stamp = folder / "installed.txt"
    if not stamp.exists() or stamp.read_text() != " ".join(PACKAGES):
        click.echo(f"installing the rivals into {folder}")
        subprocess.run([RIVALS_PYTHON, "-m", "venv", folder], check=True)
        subprocess.run([python, "-m", "pip", "install", "-q", *PACKAGES], check=True)
        stamp.write_text(" ".join(PACKAGES))
    return python


def job_data(home: Path) -> Path:
    """Return a file with the pretrained weights and rows of tokens, for the most frequent words."""
    path = home / "job.pt"
    if not path.exists():
        from transformers import AutoModel, AutoTokenizer

        tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(read_fortunes()).input_ids)
        gpt2 = AutoModel.from_pretrained(MODEL, n_layer=1)
        frequent = tokens.bincount().argsort(descending=True, stable=True)[:WORDS]
        numbers = torch.full([gpt2.config.vocab_size], WORDS - 1)  # rare words share the last one
        numbers[frequent] = torch.arange(WORDS)
        rows = numbers[tokens].unfold(0, ROW_TOKENS, ROW_TOKENS)
        home.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(".partial")
        torch.save({"rows": rows, "weights": first_layer(gpt2, frequent).state_dict()}, partial)
        partial.rename(path)
    return path


def read_fortunes() -> str:
    files = sorted(each for each in FORTUNES.glob("*") if each.is_file() and not each.suffix)
    if not files:
        raise click.ClickException(f"{FORTUNES} has no texts. Install Debian's package fortunes.")
    texts = [each.read_text(errors="ignore")[:CHARACTERS_OF_A_FILE] for each in files]
    return " ".join(" ".join(texts).split())


def first_layer(gpt2: torch.nn.Module, words: torch.Tensor) -> FirstLayer:
    """Return the first layer of a model of transformers, with only these words."""
    theirs = gpt2.state_dict()
    model = FirstLayer(theirs["wte.weight"][words], theirs["wpe.weight"])
    for ours, name in NAMES_IN_GPT2.items():
        weights = {"weight": theirs[f"{name}.weight"].t(), "bias": theirs[f"{name}.bias"]}
        model.get_submodule(ours).load_state_dict(weights)
    return model
