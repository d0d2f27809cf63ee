"""Gossip in one bit, computed afresh, stays as good as the default was measured to be."""

from __future__ import annotations

import json
from statistics import fmean

import msgspec
import pytest

from decent.dev.reproduce.experiment import find_experiment
from decent.model.devices import torch_threads

METHODS = find_experiment("methods")
SETTINGS = METHODS.settings(fast=False)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["text, 4 workers", "images, 4 workers"])
def test_gossip_is_as_good_as_the_default_and_as_soon(name: str) -> None:
    figures = json.loads((METHODS.results / "figures.json").read_text())["figures"]
    default = figures["cells"][name]["default"]
    cell = msgspec.convert(SETTINGS["cells"][name], METHODS.function("Cell"))
    train = METHODS.function("together")
    with torch_threads(1):
        results = [train(cell, cell.lr, seed, ["averaging=gossip"]) for seed in SETTINGS["seeds"]]
    assert fmean(each.loss for each in results) <= default["loss"] + 0.015
    assert fmean(each.seconds for each in results) <= 1.05 * default["seconds"]
