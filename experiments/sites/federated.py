"""FedAvg (McMahan et al., arXiv 1602.05629) and FedAdam (Reddi et al., arXiv 2003.00295).

A site uploads no more than a cell's uplink carries during the steps of the largest site. All else
favours these methods: uploads take no time, and the server's exact answer is free.
"""

import math
from collections.abc import Sequence
from statistics import fmean

import numpy as np
from sites.clothes import Cell, Score, accuracy_of, make_sites
from sites.search import Settings, climb

from decent.worker.slots import Array

BLOCK = 256
"""So many values share a scale of 16 bits."""
FACTORS = tuple(2.0**power for power in range(-6, 5))
CHOICES = {
    "value bits": (4, 8, 16, 32, 64),
    "site rate": FACTORS,
    "server rate": FACTORS,
    "momentum": (0.0, 0.5, 0.9),
}
"""Fewer bits for a value allow more rounds, and so fewer local steps. Rates are factors."""
STARTS = {
    "FedAvg": {"site rate": 0.5, "server rate": 1.0, "value bits": 4},
    "FedAdam": {"server rate": 1.0, "site rate": 0.5, "momentum": 0.5, "value bits": 4},
}
ADAM_RATE = 0.02
ADAM_MEMORY = 0.99
ADAM_EPSILON = 1e-3


def quantised(change: Array, bits: float) -> Array:
    """Return `change` as the server reads it from a message with so many `bits` for each value."""
    blocks = np.pad(change, (0, -change.size % BLOCK)).reshape(-1, BLOCK)
    unit = np.abs(blocks).max(1, keepdims=True) / (2 ** (min(bits, 16) - 1) - 1) + 1e-30
    return (np.round(blocks / unit) * unit).ravel()[: change.size]


@np.errstate(all="ignore")  # a search also tries rates that diverge
def federated(method: str, cell: Cell, seed: int, settings: Settings) -> Score:
    """Train in rounds, in each of which a site makes an equal share of its steps.

    Sites keep their optimizer's state, and add the error of rounding to their next upload.
    """
    sites = make_sites(cell, seed, settings["site rate"])
    samples = [site.samples for site in sites]
    steps = max(site.length for site in sites)
    upload = settings["value bits"] + 16 / BLOCK
    rounds = math.floor(steps * cell.bits / upload)
    model = sites[0].vector.copy()
    unsent = np.zeros((len(sites), model.size), np.float32)
    first = np.zeros_like(model)
    second = np.zeros_like(model)
    for done in range(1, rounds + 1):
        change = np.zeros_like(model)
        for site, own in zip(sites, unsent, strict=True):
            site.vector[:] = model
            while site.done < site.length * done // rounds:
                site.step()
            own += site.vector - model
            sent = quantised(own, settings["value bits"])
            own -= sent
            change += site.samples / sum(samples) * sent
        if method == "FedAdam":
            first += (1 - settings["momentum"]) * (change - first)
            second += (1 - ADAM_MEMORY) * (change**2 - second)
            size = np.sqrt(second / (1 - ADAM_MEMORY**done)) + ADAM_EPSILON
            change = ADAM_RATE * first / (1 - settings["momentum"] ** done) / size
        model += settings["server rate"] * change
    return Score(accuracy_of(cell, model, sites, samples), rounds * upload / steps)


def tuned(method: str, cell: Cell, seeds: Sequence[int]) -> Settings:
    """Return the settings with the best mean accuracy on these seeds."""

    def accuracy(settings: Settings) -> float:
        return fmean(federated(method, cell, seed, settings).accuracy for seed in seeds)

    return climb(accuracy, STARTS[method], CHOICES)
