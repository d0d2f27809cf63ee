"""Three sites fine-tune a pretrained model on three kinds of text, with real processes."""

import random
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from sites.processes import describe_runs, judge, run_script
from sites.records import Row
from texts import write_texts
from torch import Tensor

CONTENDERS = ("pretrained", "pooled", "alone", "default", "gossip")
MODEL = "EleutherAI/pythia-14m"
WINDOWS = {"manual": 128, "build": 256, "headers": 640}
"""the samples of each site, by its kind of text"""
HELD_OUT = 128
CONTEXT = 32


def measure(contender: str, home: Path) -> Iterator[Row]:
    """Yield one row, with the held-out loss of each saved model on each kind of text."""
    from huggingface_hub import snapshot_download
    from transformers import AutoModelForCausalLM, AutoTokenizer

    source = snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"])
    model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    held_out = _write_tokens(AutoTokenizer.from_pretrained(source), home / "texts")

    @torch.no_grad()
    def losses(state: dict[str, Any]) -> list[float]:
        model.load_state_dict(state)
        return [
            round(fmean(float(model(batch, labels=batch).loss) for batch in own.split(16)), 4)
            for own in held_out
        ]

    if contender == "pretrained":
        yield {"scores": [losses(model.state_dict())]}
        return
    script = "three_texts.py", ["--model", source, "--tokens", home / "texts"]
    run = pooled = run_script("pooled", *script, home / "pooled")
    if contender != "pooled":
        run = run_script(contender, *script, home / "sites")
    yield judge(run, pooled, losses)


def _write_tokens(tokenizer: Any, folder: Path) -> list[Tensor]:
    """Write each site's windows of tokens, and return held-out ones from other pieces of text."""
    write_texts(folder, 200_000)

    def windows(pieces: Sequence[Path], count: int) -> Tensor:
        tokens = torch.tensor(tokenizer("".join(each.read_text() for each in pieces)).input_ids)
        rows = tokens.unfold(0, CONTEXT, CONTEXT)
        return rows[random.Random(0).sample(range(len(rows)), count)]

    held_out = []
    for site, (kind, count) in enumerate(WINDOWS.items()):
        pieces = sorted((folder / kind).iterdir())
        held_out.append(windows(pieces[::4], HELD_OUT))
        rest = [each for each in pieces if each not in pieces[::4]]
        torch.save(windows(rest, count), folder / f"{site}.pt")
    return held_out


def tables(results: Mapping[str, Sequence[Row]]) -> list[list[Row]]:
    """Return a row for each contender, or one for each site if the saved models differ."""
    table = []
    for name, [row] in results.items():
        for kind, losses in zip(WINDOWS, row["scores"], strict=False):
            line = {"": name if len(row["scores"]) == 1 else f"{name}, site with {kind}"}
            if losses is not None:
                columns = zip([*WINDOWS, "mean"], [*losses, fmean(losses)], strict=True)
                line |= {column: f"{loss:.3f}" for column, loss in columns}
            if name != "pretrained":
                line |= describe_runs([row])
            table.append(line)
    return [table]
