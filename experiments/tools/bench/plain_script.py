"""A script that knows nothing of decent: `plain_script.py PARAMS BATCH STEPS FILE [MODEL]`.

It trains an MLP with about so many parameters, and writes its threads and its times to FILE.
With MODEL, it saves the model there.
"""

import json
import math
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

LAYERS = 4
FEATURES = 16
WARM_UP = 3
"""steps that count as part of the start"""


def make_model(params: int) -> nn.Module:
    torch.manual_seed(0)
    width = max(1, math.isqrt(params // LAYERS))
    hidden = [part for _ in range(LAYERS) for part in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(FEATURES, width), *hidden, nn.Linear(width, FEATURES))


def train(
    model: nn.Module, batch_size: int, steps: int, model_file: str | None = None
) -> list[float]:
    """Return the time at which the warm-up ended, and each of the `steps` after it."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    data = TensorDataset(torch.randn((WARM_UP + steps) * batch_size, FEATURES))
    ends_s = []
    for (x,) in DataLoader(data, batch_size, shuffle=True):
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
        ends_s.append(time.perf_counter())
    if model_file:
        torch.save(model.state_dict(), model_file)
    return ends_s[WARM_UP - 1 :]


if __name__ == "__main__":
    params, batch_size, steps = map(int, sys.argv[1:4])
    ends_s = train(make_model(params), batch_size, steps, *sys.argv[5:6])
    found = {"ends_s": ends_s, "threads": torch.get_num_threads()}
    Path(sys.argv[4]).write_text(json.dumps(found))
