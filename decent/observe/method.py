"""Describe how the workers of a run average their models."""

from decent.config import Config
from decent.config.averaging import DEFAULTS, METHODS
from decent.files.records import MethodNames, Summary
from decent.runtime.training_process.method import choose_method
from decent.schedule import SCHEDULES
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


def has_plain_view(method: MethodNames | Summary) -> bool:
    """Return whether a real run shows its machines and its gain, in place of its exchanges."""
    if method["schedule"] not in SCHEDULES or "compressor" in method:
        return False  # its author wants to see what it has done
    return method["schedule"] == "continuous" or method["averaging"] in METHODS


def describe_method(method: MethodNames | Summary) -> str:
    """Return a text such as "local SGD, every 10 steps" or "averaging in pairs (a2cid2, poisson)".

    One of `METHODS` is followed by its dynamics and schedule only if they are not its defaults.
    """
    text = AVERAGING[method["averaging"]]
    if "compressor" in method:
        text = text.removesuffix(" in one bit") + f", compressed by {method['compressor']}"
    if "every" in method:
        text += ", every step" if method["every"] == 1 else f", every {method['every']:g} steps"
    parts = {"dynamics.name": method["dynamics"], "schedule.name": method["schedule"]}
    if method["schedule"] == "continuous":  # there is no choice of dynamics
        del parts["dynamics.name"]
    usual = DEFAULTS[method["averaging"]] if method["averaging"] in METHODS else {}
    how = ", ".join(
        name.rpartition(":")[2] for key, name in parts.items() if name != usual.get(key)
    )
    return f"{text} ({how})" if how else text
