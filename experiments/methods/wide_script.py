"""Train so many parameters that a link is full: `wide_script.py PARAMETERS`. Its steps sleep."""

import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

STEPS = 30
BATCH = 16
SAMPLE_S = 0.25
CLASSES = 100

torch.manual_seed(0)
inputs = torch.randn(BATCH * STEPS, int(sys.argv[1]) // CLASSES)
model = torch.nn.Linear(inputs.shape[1], CLASSES)
optimizer = torch.optim.SGD(model.parameters(), 1e-3)
for x, y in DataLoader(TensorDataset(inputs, inputs[:, :CLASSES].argmax(1)), BATCH, shuffle=True):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    time.sleep(SAMPLE_S * len(x))
    optimizer.step()
