"""Teach a pretrained encoder which package some Python is from: `encoder_script.py STEPS SAMPLE_S`.

A step sleeps until it has taken SAMPLE_S for each sample. The result is written to result.json.
"""

import json
import sys
import sysconfig
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    get_linear_schedule_with_warmup,
)

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = "asyncio", "ctypes", "email", "http", "importlib", "logging", "multiprocessing", "xml"
BATCH, LENGTH, HELD_OUT = 16, 20, 1024


def read_rows() -> tuple[torch.Tensor, torch.Tensor]:
    """Return shuffled rows of tokens, and the package of each."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, model_max_length=sys.maxsize)
    parts = []
    for package in PACKAGES:
        files = sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py"))
        text = " ".join(each.read_text() for each in files if "test" not in each.parts)
        tokens = tokenizer(text[:100_000], return_tensors="pt").input_ids[0]
        parts.append(tokens.unfold(0, LENGTH, LENGTH))
    labels = torch.cat([torch.full([len(rows)], k) for k, rows in enumerate(parts)])
    order = torch.randperm(len(labels))
    return torch.cat(parts)[order], labels[order]


if __name__ == "__main__":
    steps, sample_s = int(sys.argv[1]), float(sys.argv[2])
    torch.manual_seed(1)
    rows, labels = read_rows()
    data = TensorDataset(*(each[HELD_OUT:][: steps * BATCH] for each in (rows, labels)))
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(PACKAGES))
    optimizer = torch.optim.AdamW(model.parameters(), 2e-4, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    model.train()
    first_s = time.monotonic()
    for x, y in DataLoader(data, BATCH):
        began_s = time.monotonic()
        optimizer.zero_grad()
        model(x, labels=y).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        time.sleep(max(0, began_s + sample_s * len(x) - time.monotonic()))
        last_s = time.monotonic()
        optimizer.step()
        schedule.step()
    model.save_pretrained("tuned")
    result = {"steps_s": last_s - first_s, "end_s": time.monotonic() - last_s}
    with torch.no_grad():
        result["loss"] = model.eval()(rows[:HELD_OUT], labels=labels[:HELD_OUT]).loss.item()
    Path("result.json").write_text(json.dumps(result))
