"""Tune the first layer of gpt2: `job.py TASK`, where TASK is a `Task` in JSON.

This is an ordinary script, which runs unchanged alone and with decent. The rivals' scripts derive
from `Training`. The layer is written in plain torch, because importing transformers would take a
third of a worker's processor time. The result is written to result.json.
"""

from __future__ import annotations

import hashlib
import json
import math
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

BATCH, HELD_OUT = 8, 200
WIDTH, HEADS = 768, 12


@dataclass(frozen=True)
class Task:
    """What all contenders are told."""

    data: str
    """the file that `preparation.py` has written"""
    seed: int
    steps: int
    rate: float
    sample_s: float
    """A step sleeps until its gradients have taken this long for each sample."""


class FirstLayer(nn.Module):
    """gpt2 with one layer and frozen embeddings. It returns the loss on rows of tokens."""

    def __init__(self, words: Tensor, positions: Tensor) -> None:
        super().__init__()
        self.words = nn.Embedding.from_pretrained(words)
        self.positions = nn.Embedding.from_pretrained(positions)
        self.attention_in = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.attention_out = nn.Linear(WIDTH, WIDTH)
        self.mlp_in = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH))
        self.mlp_out = nn.Linear(4 * WIDTH, WIDTH)
        self.last_norm = nn.LayerNorm(WIDTH)

    def forward(self, rows: Tensor) -> Tensor:
        inputs, targets = rows[:, :-1], rows[:, 1:]
        x = self.words(inputs) + self.positions.weight[: inputs.shape[1]]
        query, key, value = self.attention_in(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(heads.transpose(1, 2).flatten(2))
        x = x + self.mlp_out(functional.gelu(self.mlp_in(x), approximate="tanh"))
        logits = self.last_norm(x) @ self.words.weight.T
        return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class Training:
    """A training with AdamW, a warm-up and a cosine."""

    def __init__(self, task: Task) -> None:
        self.task = task
        data = torch.load(task.data)
        weights = data["weights"]
        self.model = FirstLayer(weights["words.weight"], weights["positions.weight"])
        self.model.load_state_dict(weights)
        self.parameters = [each for each in self.model.parameters() if each.requires_grad]
        torch.manual_seed(task.seed)
        self.rows = data["rows"][torch.randperm(len(data["rows"]))]
        self.optimizer = self.make_optimizer(self.parameters)
        self._gradients_due_s = 0.0

    def make_optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, self.task.rate, (0.9, 0.95), fused=True)

    def run(self, share: slice = slice(None)) -> None:
        """Train on this share of each batch, save the model, and write the result."""
        data = TensorDataset(self.rows[HELD_OUT:][: self.task.steps * BATCH])
        schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, self._rate_factor)
        self.model.train()
        first_s = time.monotonic()
        for step, (batch,) in enumerate(DataLoader(data, BATCH), 1):
            self._gradients_due_s = time.monotonic() + self.task.sample_s * len(batch[share])
            self.compute_gradients(step, batch[share])
            self.sleep()
            last_s = time.monotonic()
            self.update(step)
            schedule.step()
        self.finish()
        torch.save(self.model.state_dict(), "model.pt")
        times = {"first_s": first_s, "last_s": last_s, "saved_s": time.monotonic()}
        Path("result.json").write_text(json.dumps(times | self._judge_saved_model()))

    def compute_gradients(self, step: int, batch: Tensor) -> None:
        self.model.zero_grad()
        self.model(batch).backward()
        nn.utils.clip_grad_norm_(self.parameters, 1.0)

    def sleep(self) -> None:
        """Wait until the emulated machine would have the gradients of this step."""
        time.sleep(max(0, self._gradients_due_s - time.monotonic()))

    def update(self, step: int) -> None:
        self.optimizer.step()

    def finish(self) -> None:
        """Do what must be done between the last step and saving."""

    def _rate_factor(self, step: int) -> float:
        steps = self.task.steps
        return min(10 * (step + 1) / steps, (1 + math.cos(math.pi * step / steps)) / 2)

    def _judge_saved_model(self) -> dict[str, float | str]:
        """Return the held-out loss and a digest of the weights in the file."""
        saved = torch.load("model.pt")
        digest = hashlib.sha256(b"".join(each.numpy().tobytes() for each in saved.values()))
        with torch.no_grad():
            loss = torch.func.functional_call(self.model.eval(), saved, self.rows[:HELD_OUT])
        return {"loss": loss.item(), "digest": digest.hexdigest()}


if __name__ == "__main__":
    Training(Task(**json.loads(sys.argv[1]))).run()
