"""A script for two workers whose gradients are equal, and of which one is a fifth slower.

    identical_gradients.py DEVICE VALUES STEPS STEP_S SHRINK

SHRINK divides the size of the model.
"""

import json
import sys
import time

import torch

import decent

device = sys.argv[1]
values, steps, step_s, shrink = map(json.loads, sys.argv[2:])
torch.manual_seed(0)
size = values // shrink // 40
model = torch.nn.ParameterList(torch.randn(size) for _ in range(40)).to(device)
direction = (1e-3 * torch.randn(size).sign()).to(device)


class Adam(torch.optim.Adam):
    """Makes the steps that Adam makes for a constant gradient, with less work."""

    @torch.no_grad()
    def step(self):
        for parameter in model:
            parameter.add_(direction)


optimizer = Adam(model.parameters())
factors = []
step_s *= 1 + 0.2 * decent.world().me
with decent.Gossip(model, optimizer, steps=steps) as gossip:
    session = gossip._session
    end_s = time.perf_counter()
    for _ in range(steps):
        end_s = max(end_s + step_s, time.perf_counter() + step_s / 2)
        time.sleep(end_s - time.perf_counter())
        optimizer.step()
        gossip.step()
        factors.append(session.lr_factor)
    shared = session.shared.counters()["means"]
found = {"interval": steps / shared, "peak": max(factors)}
print("said", json.dumps({"found": found}))
