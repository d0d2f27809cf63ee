"""Gossip in one bit trains as well as the default. Both are computed afresh, in virtual time."""

import msgspec
import numpy as np
import pytest

from decent.model.devices import torch_threads
from experiments.tools.reproduce.experiment import find_experiment

METHODS = find_experiment("methods")
SETTINGS = METHODS.settings(fast=False)
RELEASED_LOSSES = {
    "text, 4 workers": [2.2365, 2.1745, 2.176],
    "images, 4 workers": [0.428, 0.4239, 0.4312],
}
"""of gossip on each seed, as the experiment of 0.8.0 has them"""
RELEASED_ALONE = {"text, 4 workers": 2.072, "images, 4 workers": 0.412}
"""the mean loss of one machine there. The text is Python's library, so it changes with Python"""


def train(name: str, averaging: str, seeds: list[int]) -> list[float]:
    """Return the mean loss and the mean seconds of a cell."""
    cell = msgspec.convert(SETTINGS["cells"][name], METHODS.function("Cell"))
    together = METHODS.function("together")
    with torch_threads(1):
        results = [together(cell, cell.lr, seed, [f"averaging={averaging}"]) for seed in seeds]
    return np.mean([(each.loss, each.seconds) for each in results], axis=0).tolist()


def loss_alone(name: str, seeds: list[int]) -> float:
    """Return the mean loss of one machine."""
    cell = msgspec.convert(SETTINGS["cells"][name], METHODS.function("Cell"))
    alone = METHODS.function("alone")
    with torch_threads(1):
        return float(np.mean([alone(cell, cell.lr, seed).loss for seed in seeds]))


def test_eight_workers_gossip_as_well_as_the_default_trains() -> None:
    gossip, default = (train("8 workers", each, [1])[0] for each in ("gossip", "all"))
    assert gossip <= default + 0.015


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", RELEASED_LOSSES)
def test_gossip_is_as_good_as_in_the_release_and_as_soon_as_the_default(name: str) -> None:
    """Other timings move a mean of three seeds by its standard error, so that much is allowed."""
    released = np.subtract(RELEASED_LOSSES[name], RELEASED_ALONE[name])
    _, default_s = train(name, "all", SETTINGS["seeds"])
    loss, seconds = train(name, "gossip", SETTINGS["seeds"])
    excess = loss - loss_alone(name, SETTINGS["seeds"])
    assert excess <= np.mean(released) + np.std(released, ddof=1) / np.sqrt(len(released))
    assert seconds <= 1.05 * default_s
