"""An ordinary training loop of one of three labs, each of which sees mostly its own digits.

python examples/labs.py --lab 0
decent simulate -n 3 --private examples/labs.py --lab {worker}
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decent

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lab", type=int, choices=range(3), required=True)
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--epochs", type=int, default=20)  # of 15 steps
arguments = parser.parse_args()

digits = load_digits()
images = torch.tensor(digits.data / 16, dtype=torch.float32)
labels = torch.tensor(digits.target)
own = labels[:1440].argsort(stable=True).chunk(3)[arguments.lab]
loader = DataLoader(TensorDataset(images[own], labels[own]), batch_size=32, shuffle=True)

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), arguments.lr)
for _ in range(arguments.epochs):
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

model.eval()
accuracy = (model(images[1440:]).argmax(1) == labels[1440:]).float().mean()
decent.log(accuracy=accuracy)  # does nothing outside a run
print(f"accuracy on all ten digits: {accuracy:.1%}")
