"""Train a small network to imitate a random one: `student.py SEED`.

The variable SAMPLE_S emulates a device: a training step sleeps that long for each sample.
"""

import math
import os
import sys
import time

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

SAMPLE_S = float(os.environ.get("SAMPLE_S", 0))
EPOCHS = 6
EPOCH_STEPS = 50
STEPS = EPOCHS * EPOCH_STEPS
WARM_UP_STEPS = 15
BATCH_SIZE = 128
FEATURES = 32
SAVED = "student.pt"


def rate_factor(step: int) -> float:
    return min(1, (step + 1) / WARM_UP_STEPS) * (1 + math.cos(math.pi * step / STEPS)) / 2


def make_data(seed: int) -> tuple[TensorDataset, TensorDataset]:
    """Return random inputs with a random network's outputs, to train on and to test on."""
    torch.manual_seed(seed)
    teacher = nn.Sequential(nn.Linear(FEATURES, 256), nn.ReLU(), nn.Linear(256, FEATURES))
    teacher.requires_grad_(False)
    inputs = torch.randn(EPOCH_STEPS * BATCH_SIZE, FEATURES)
    held_out = torch.randn(4000, FEATURES)
    return TensorDataset(inputs, 5 * teacher(inputs)), TensorDataset(
        held_out, 5 * teacher(held_out)
    )


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(FEATURES, 768), nn.GELU(), nn.Linear(768, FEATURES))


@torch.no_grad()
def test(model: nn.Module, held_out: TensorDataset) -> float:
    inputs, targets = held_out.tensors
    return mse_loss(model.eval()(inputs), targets).item()


def main(seed: int) -> None:
    samples, held_out = make_data(seed)
    loader = DataLoader(samples, BATCH_SIZE, shuffle=True)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_factor)
    for epoch in range(1, EPOCHS + 1):
        model.train()
        for inputs, targets in loader:
            optimizer.zero_grad()
            mse_loss(model(inputs), targets).backward()
            time.sleep(SAMPLE_S * len(inputs))
            optimizer.step()
            schedule.step()
        print(f"epoch {epoch}: held-out loss {test(model, held_out):.5f}", flush=True)
    torch.save(model.state_dict(), SAVED)


if __name__ == "__main__":
    main(int(sys.argv[1]))
