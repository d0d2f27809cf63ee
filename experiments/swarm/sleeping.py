"""A training whose steps sleep: `sleeping.py BATCH STEPS SECONDS_PER_SAMPLE SLOWDOWN`.

Worker 3 is so many times slower. Each step prints its end and its samples.
"""

import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

BATCH, STEPS = map(int, sys.argv[1:3])
# A script that asks for its rank is taken to divide its data itself.
ME = sys.modules["decent.runtime.world"].here().me
SAMPLE_S = float(sys.argv[3]) * (float(sys.argv[4]) if ME == 3 else 1)

torch.manual_seed(0)
inputs = torch.randn(BATCH * STEPS, 32)
data = TensorDataset(inputs, inputs[:, :4].argmax(1), torch.arange(len(inputs)))
model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.ReLU(), torch.nn.Linear(32, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)


def step(x: torch.Tensor, y: torch.Tensor, rows: torch.Tensor) -> None:
    until_s = time.monotonic() + SAMPLE_S * len(x)
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    time.sleep(max(0, until_s - time.monotonic()))
    optimizer.step()
    print("step", time.time(), *rows.tolist(), flush=True)


if __name__ == "__main__":
    for batch in DataLoader(data, BATCH, shuffle=True):
        step(*batch)
