"""Train a small language model, with steps that last as long as on a device.

    python gpt_script.py WIDTH DEPTH STEPS LEARNING_RATE SEED STEP_SECONDS

This is the script that decent runs unchanged. A step on the whole batch waits until STEP_SECONDS
have passed, a third of them in the forward pass. A part of the batch takes its share of that time.
"""

import json
import sys
import sysconfig
import time
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 16
CONTEXT = 32
HEADS = 4
SYMBOLS = 128
TEST_ROWS = 1024
UNTIMED_STEPS = 3
"""the first steps, in which processes still start and connect"""


@cache
def read_text(is_test: bool) -> tuple[Tensor, Tensor]:
    """Return inputs and targets from Python's standard library. Every tenth file is held out."""
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    text = b"".join(path.read_bytes() for i, path in enumerate(files) if (i % 10 == 0) == is_test)
    symbols = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().clamp(max=SYMBOLS - 1)
    rows = symbols.unfold(0, CONTEXT + 1, CONTEXT)
    if is_test:
        rows = rows[:: len(rows) // TEST_ROWS]
    return rows[:, :-1], rows[:, 1:]


class Embedding(nn.Module):
    """Learned vectors for symbols and positions."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.symbols = nn.Parameter(0.1 * torch.randn(SYMBOLS, width))
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT, width))

    def forward(self, x: Tensor) -> Tensor:
        return F.embedding(x, self.symbols) + self.positions


class Block(nn.Module):
    """A transformer block with causal attention."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        heads = self.qkv(F.rms_norm(x, x.shape[-1:])).view(len(x), CONTEXT, 3, HEADS, -1)
        attended = F.scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(x.shape))
        return x + self.down(F.relu(self.up(F.rms_norm(x, x.shape[-1:]))))


def make_model(width: int, depth: int) -> nn.Sequential:
    """Return a transformer that predicts the next byte."""
    blocks = [Block(width) for _ in range(depth)]
    return nn.Sequential(Embedding(width), *blocks, nn.RMSNorm(width), nn.Linear(width, SYMBOLS))


def set_pace(model: nn.Sequential, step_s: float) -> None:
    """Delay the backward pass layer by layer."""
    began_s = 0.0

    def begin(*_: object) -> None:
        nonlocal began_s
        began_s = time.monotonic()

    def delay(share: float, layer: nn.Module, inputs: object, output: Tensor) -> None:
        due_s = began_s + share * step_s * len(output) / BATCH
        if output.requires_grad:
            output.register_hook(lambda _: time.sleep(max(0, due_s - time.monotonic())))

    model[0].register_forward_pre_hook(begin)
    for index, layer in enumerate(model):
        layer.register_forward_hook(partial(delay, 1 - 2 / 3 * index / len(model)))


def train(model: nn.Module, steps: int, lr: float) -> Iterator[int]:
    """Train, and yield the number of each finished step."""
    optimizer = torch.optim.AdamW(model.parameters(), lr, (0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(10 * (step + 1) / steps, (1 - step / steps) / 0.9)
    )
    batches = DataLoader(TensorDataset(*read_text(is_test=False)), BATCH, shuffle=True)
    for step, (x, y) in zip(range(steps), batches, strict=False):
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        schedule.step()
        yield step + 1


@torch.no_grad()
def evaluate(model: nn.Module) -> float:
    """Return the loss on the held-out text."""
    x, y = read_text(is_test=True)
    logits = torch.cat([model(rows) for rows in x.split(2 * BATCH)])
    return F.cross_entropy(logits.flatten(0, 1), y.flatten()).item()


def main() -> None:
    width, depth, steps, lr, seed, step_s = map(json.loads, sys.argv[1:])
    torch.manual_seed(seed)
    model = make_model(width, depth)
    set_pace(model, step_s)
    ends_s = [time.monotonic() for _ in train(model, steps, lr)]
    model.eval()
    end_s = time.monotonic()
    result = {
        "step_s": (end_s - ends_s[UNTIMED_STEPS - 1]) / (steps - UNTIMED_STEPS),
        "after_last_step_s": end_s - ends_s[-1],
        "loss": evaluate(model),
    }
    print("RESULT", json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
