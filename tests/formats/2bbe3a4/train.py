"""Trains a small classifier. With `STOP_AT` in the environment, it is killed at that step."""

import os
import signal
import time

import torch
from torch import nn

import decent

STEPS = 120
stop_at = int(os.environ.get("STOP_AT", "0"))
features = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
classes = (features.sum(1) > 0).long()
model = nn.Sequential(nn.Linear(8, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 50, 0.9)
with decent.Gossip(model, optimizer, steps=STEPS) as gossip:
    gossip.keep(scheduler=scheduler)
    moments = optimizer.state_dict()["state"]
    print("began", gossip.steps, scheduler.last_epoch, len(moments), flush=True)
    for step in range(gossip.steps, STEPS):
        if stop_at and step == stop_at:
            os.kill(os.getpid(), signal.SIGKILL)
        rows = torch.randint(0, 256, (16,))
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(features[rows]), classes[rows])
        loss.backward()
        optimizer.step()
        scheduler.step()
        time.sleep(0.01)  # so that means complete during training
        gossip.step(loss=loss.item())
    gossip.merge()
    model.eval()
    gossip.log(accuracy=(model(features).argmax(1) == classes).float().mean().item())
