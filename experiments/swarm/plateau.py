"""Train the student with batch norm, and lower its rate on plateaus: `plateau.py`.

The variable SAMPLE_S emulates a device: a training step sleeps that long for each sample.
"""

import math
import time

import torch
from student import BATCH_SIZE, FEATURES, SAMPLE_S, make_data, test
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

EPOCHS = 32
LAST = "last.pt"
BEST = "best.pt"


def make_model() -> nn.Module:
    return nn.Sequential(
        nn.Linear(FEATURES, 256), nn.BatchNorm1d(256), nn.GELU(), nn.Linear(256, FEATURES)
    )


def main() -> None:
    samples, held_out = make_data(seed=0)
    loader = DataLoader(samples, BATCH_SIZE, shuffle=True)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(
        optimizer, factor=0.5, patience=2, threshold=0.03
    )
    best = math.inf
    for epoch in range(1, EPOCHS + 1):
        model.train()
        for inputs, targets in loader:
            optimizer.zero_grad()
            mse_loss(model(inputs), targets).backward()
            time.sleep(SAMPLE_S * len(inputs))
            optimizer.step()
        loss = test(model, held_out)
        schedule.step(loss)
        rate = optimizer.param_groups[0]["lr"]
        print(f"epoch {epoch}: held-out loss {loss:.5f}, rate {rate:.2g}", flush=True)
        if loss < best:
            best = loss
            torch.save(model.state_dict(), BEST)
    torch.save(model.state_dict(), LAST)


if __name__ == "__main__":
    main()
