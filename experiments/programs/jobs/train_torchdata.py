"""Train from a StatefulDataLoader, and save its state in mid-epoch. The argument is the seed."""

import json
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

EPOCHS = 2


def load(part: str) -> StatefulDataLoader:
    images = torch.tensor(np.load(f"data/{part}-images.npy"))[:, None] / 255
    labels = torch.tensor(np.load(f"data/{part}-labels.npy")).long()
    return StatefulDataLoader(TensorDataset(images, labels), 256, shuffle=part == "train")


torch.manual_seed(int(sys.argv[1]))
train = load("train")
test = load("test")
model = nn.Sequential(
    nn.Conv2d(1, 32, 3, stride=2),
    nn.ReLU(),
    nn.Conv2d(32, 128, 3),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Flatten(),
    nn.Linear(128 * 5 * 5, 10),
)
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(train))


@torch.no_grad()
def evaluate() -> float:
    model.eval()
    right = sum(int((model(images).argmax(1) == labels).sum()) for images, labels in test)
    model.train()
    return right / len(test.dataset)


Path("out").mkdir(exist_ok=True)
history = [{"accuracy": evaluate()}]
for epoch in range(EPOCHS):
    for step, (images, labels) in enumerate(train, epoch * len(train) + 1):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        schedule.step()
        if step % 40 == 0:
            torch.save(
                {"model": model.state_dict(), "loader": train.state_dict()}, f"out/{step}.pt"
            )
    history.append({"accuracy": evaluate()})
torch.save(model.state_dict(), "out/final.pt")
Path("out/metrics.json").write_text(json.dumps(history))
