"""Train a linear classifier with the differential privacy of Opacus. It needs no line for decent.

The file of `--data` has the arrays x, y, x_test and y_test: features, and classes from 0 to 9.
"""

import argparse

import numpy as np
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

DELTA = 1e-5

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--data", required=True)
parser.add_argument("--noise", type=float, default=3.0, help="0 trains without privacy")
parser.add_argument("--lr", type=float, default=0.5)
parser.add_argument("--epochs", type=int, default=20)
args = parser.parse_args()

data = {name: torch.from_numpy(values) for name, values in np.load(args.data).items()}
loader = DataLoader(TensorDataset(data["x"].float(), data["y"].long()), 100, shuffle=True)
model = nn.Linear(data["x"].shape[1], 10)
optimizer = torch.optim.SGD(model.parameters(), args.lr)
engine = PrivacyEngine(accountant="rdp")
if args.noise:
    model, optimizer, loader = engine.make_private(
        module=model,
        optimizer=optimizer,
        data_loader=loader,
        noise_multiplier=args.noise,
        max_grad_norm=1.0,
    )

for _ in range(args.epochs):
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

model.eval()
is_right = model(data["x_test"].float()).argmax(1) == data["y_test"]
print(f"accuracy {is_right.float().mean():.3f}")
if args.noise:
    print(f"epsilon {engine.get_epsilon(DELTA):.2f} at delta {DELTA}")
