"""Describe how the workers of a run average their models."""

from __future__ import annotations

from decent.config import Config
from decent.files.records import MethodNames
from decent.runtime.training_process.method import choose_method
from decent.simulation import round_names

AVERAGING = {
    "all": "averaging over all workers",
    "gossip": "gossip in one bit",
    "local-sgd": "local SGD",
    "diloco": "DiLoCo",
    "once": "rare gossip and one final merge",
    "pairs": "averaging in pairs",
    None: "no averaging during training",
}


def planned_method(config: Config) -> MethodNames:
    """Return the averaging method that `config` selects. A script may still override it."""
    if round_names.is_round_based(config):
        return round_names.method_labels(config)
    return choose_method(config).names


def is_default(method: MethodNames) -> bool:
    """Return whether this is the default method, whose details the terminal leaves out."""
    return method["schedule"] == "continuous"


def describe_method(method: MethodNames) -> str:
    """Return a text such as "averaging in pairs (a2cid2, poisson)"."""
    how = f"{method['dynamics']}, {method['schedule']}"
    if is_default(method):  # there is no choice of dynamics
        how = "continuous"
    return f"{AVERAGING[method['averaging']]} ({how})"
