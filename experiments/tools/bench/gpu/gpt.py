"""A script that knows nothing of decent: it trains a GPT on the tokens of `corpus.py`.

On a GPU it uses autocast to bfloat16. It prints its step time, held-out loss and memory.
"""

import argparse
import json
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
HEAD_WIDTH = 64
INITIAL_STD = 0.02
LR = 1e-3
LR_WARM_UP = 0.1
"""The learning rate rises for this share of the steps, and then falls to 0."""
UNTIMED_FIRST = 0.2
"""This share of the steps is not timed, because kernels are loaded and links measured then."""
UNTIMED_LAST = 2
"""So many steps at the end are not timed, because they may wait for the final merge."""
TEST_ROWS = 256
TEST_BATCH = 8
"""Small, so that the test does not set the peak of memory."""
IDLE_GRADIENT = 1e-10
"""A hundredth of Adam's ε, so that an idle worker's steps are a hundredth of the usual ones."""
IDLE_POLL_S = 0.002

Batches = Iterable[list[Tensor]]


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)
        self.mlp_norm = nn.LayerNorm(width)
        self.up = nn.Linear(width, 4 * width)
        self.down = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        heads = self.qkv(self.attention_norm(x)).unflatten(2, (3, -1, HEAD_WIDTH))
        q, k, v = heads.permute(2, 0, 3, 1, 4)  # each has the shape (row, head, position, value)
        attended = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = torch.add(x, self.out(attended.transpose(1, 2).flatten(2)))
        return torch.add(x, self.down(functional.gelu(self.up(self.mlp_norm(x)))))


class GPT(nn.Module):
    def __init__(self, vocabulary: int, width: int, depth: int, context: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(depth)))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if name.endswith(("out.weight", "down.weight")):
                nn.init.normal_(parameter, std=INITIAL_STD / (2 * depth) ** 0.5)
            elif parameter.ndim == 2:
                nn.init.normal_(parameter, std=INITIAL_STD)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.blocks(self.tokens(ids) + self.positions.weight)
        return functional.linear(self.norm(x), self.tokens.weight)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpus", type=Path)
    for name in ("vocabulary", "width", "depth", "context", "batch", "steps"):
        parser.add_argument(f"--{name}", type=int, required=True)
    return parser


def make_model(options: argparse.Namespace) -> GPT:
    torch.manual_seed(0)
    with torch.device(DEVICE):
        return GPT(options.vocabulary, options.width, options.depth, options.context)


def read_rows(options: argparse.Namespace, split: str, count: int) -> Tensor:
    """Return `count` random rows of tokens. They repeat if the corpus has fewer."""
    ids = torch.from_numpy(np.load(options.corpus)[split].astype(np.int64))
    rows = ids.unfold(0, options.context + 1, options.context + 1)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    return rows[order[torch.arange(count) % len(rows)]]


def make_loader(options: argparse.Namespace) -> Batches:
    data = TensorDataset(read_rows(options, "train", options.steps * options.batch))
    loader: DataLoader = DataLoader(  # type: ignore[type-arg]
        data, options.batch, shuffle=True, pin_memory=DEVICE == "cuda"
    )
    return loader


def compute_loss(model: nn.Module, rows: Tensor) -> Tensor:
    rows = rows.to(DEVICE, non_blocking=True)
    with torch.autocast(DEVICE, torch.bfloat16, enabled=DEVICE == "cuda"):
        return functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def report(**figures: float | str) -> None:
    print(f"figures {json.dumps(figures)}\n", end="", flush=True)  # one write: ranks share a file


def read_clock() -> float:
    """Return the time at which the GPU has done all that was asked of it."""
    if DEVICE == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


def time_steps(batches: Batches, steps: int) -> Iterator[list[Tensor]]:
    """Yield the batches, and report the mean step time as soon as it is known."""
    first = int(UNTIMED_FIRST * steps)
    last = steps - UNTIMED_LAST
    for step, batch in enumerate(batches):
        if step == first:
            begun_s = read_clock()
        if step == last:
            report(step_ms=1e3 * (read_clock() - begun_s) / (last - first))
            if DEVICE == "cuda":
                free, total = torch.cuda.mem_get_info()
                report(card_mb=(total - free) / 1e6)
        yield batch


def train(model: nn.Module, batches: Batches, steps: int, is_idle: bool = False) -> None:
    """Make a step for each batch. An idle worker computes no gradient, and uses fixed noise."""

    def lr_factor(step: int) -> float:
        return min((step + 1) / (LR_WARM_UP * steps), (1 - step / steps) / (1 - LR_WARM_UP))

    optimizer = torch.optim.AdamW(model.parameters(), LR, (0.9, 0.95), weight_decay=0.1, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lr_factor)
    if is_idle:
        for parameter in model.parameters():
            parameter.grad = IDLE_GRADIENT * torch.randn_like(parameter)
    for (rows,) in time_steps(batches, steps):
        if not is_idle:
            optimizer.zero_grad()
            torch.autograd.backward(compute_loss(model, rows))
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()


def evaluate(model: nn.Module, options: argparse.Namespace) -> None:
    """Report the held-out loss, and the peak of this process's tensors on the GPU."""
    parts = read_rows(options, "test", TEST_ROWS).view(-1, TEST_BATCH, options.context + 1)
    model.eval()
    with torch.no_grad():
        report(loss=torch.stack([compute_loss(model, part) for part in parts]).mean().item())
    if DEVICE == "cuda":
        report(peak_mb=torch.cuda.max_memory_allocated() / 1e6)


def announce_steps(batches: Batches, file: Path) -> Iterator[list[Tensor]]:
    """Yield the batches, and add a byte to `file` before each."""
    with file.open("ab", buffering=0) as progress:
        for batch in batches:
            progress.write(b".")
            yield batch


def follow_steps(batches: Batches, file: Path) -> Iterator[list[Tensor]]:
    """Yield each batch when the other worker has begun its step, so that both have one pace."""
    for step, batch in enumerate(batches):
        while file.stat().st_size <= step:
            time.sleep(IDLE_POLL_S)
        yield batch


def main() -> None:
    parser = make_parser()
    parser.add_argument("--idle-peer", type=Path, help="an empty file; only rank 0 trains")
    options = parser.parse_args()
    model = make_model(options)
    report(parameters=sum(each.numel() for each in model.parameters()))
    batches = make_loader(options)
    is_idle = options.idle_peer is not None and os.environ["RANK"] != "0"
    if is_idle:
        batches = follow_steps(batches, options.idle_peer)
    elif options.idle_peer is not None:
        batches = announce_steps(batches, options.idle_peer)
    train(model, batches, options.steps, is_idle)
    evaluate(model, options)


if __name__ == "__main__":
    main()
