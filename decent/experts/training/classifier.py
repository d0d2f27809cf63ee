"""A small classifier of images, in whose features samples are compared with the data."""

import math
from itertools import count, islice

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decent.experts.data.sources import Data

BATCH = 128
LARGEST_SIDE = 64
LEAST_SAMPLES = 1000


def can_classify(data: Data) -> bool:
    """Return whether `data` are small images of several classes, and enough to learn from."""
    are_small_images = len(data.shape) == 3 and max(data.shape[1:]) <= LARGEST_SIDE
    return are_small_images and data.classes > 1 and len(data) >= LEAST_SAMPLES


def build_classifier(data: Data) -> nn.Sequential:
    """Return an untrained network. The layer before the last one has 64 features."""
    channels, height, width = data.shape
    return nn.Sequential(
        nn.Conv2d(channels, 24, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(24, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * math.ceil(height / 4) * math.ceil(width / 4), 64),
        nn.ReLU(),
        nn.Linear(64, data.classes),
    )


def fit_classifier(data: Data, steps: int, seed: int) -> nn.Sequential:
    """Return a classifier that has learned the labels of `data` for so many steps."""
    assert data.labels is not None
    assert len(data) >= BATCH
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.default_generator.manual_seed(seed)
        model = build_classifier(data)
        optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        batches = (rows for _ in count() for rows in torch.split(torch.randperm(len(data)), BATCH))
        for rows in islice((rows for rows in batches if len(rows) == BATCH), steps):
            optimizer.zero_grad()
            cross_entropy(model(data.rows(rows)), data.labels[rows]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            schedule.step()
    return model.eval()
