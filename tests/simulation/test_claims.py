"""The main claims, in virtual time, where results are the same on every machine.

Eight workers on a ring train on digits, send about 40 models each, and merge once.
"""

import statistics

import pytest

from decent import config
from decent.simulation import simulate


def accuracies(*overrides: str) -> tuple[float, float, float]:
    """Return the local and the merged accuracy, and the models sent per worker."""
    outcome = simulate(config.load("digits", ["steps=150", "topology.rate=0.25", *overrides]))
    results = outcome["results"]
    local = statistics.mean(each["metrics"]["accuracy"] for each in results)
    sent = statistics.mean(each["stats"]["models_sent"] for each in results)
    return local, outcome["merged"]["accuracy"], sent


@pytest.mark.long
def test_sparse_gossip_and_one_merge_recover_what_isolation_loses() -> None:
    local, merged, sent = accuracies()
    assert 30 <= sent <= 50
    assert merged >= 0.85
    assert merged >= local + 0.05
    _, isolated, nothing = accuracies("schedule=never")
    assert nothing == 0
    assert isolated <= merged - 0.3


def test_network_and_ideal_agree_about_the_merge_at_default_settings() -> None:
    """Results differ slightly: the network simulation adapts momentum, and has local clocks."""
    settings = ["steps=100", "topology.rate=0.1", "simulation.latency_s=0"]
    losses = [
        simulate(config.load("digits", [*settings, f"method={method}"]))["merged"]["loss"]
        for method in ("network", "ideal")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=0.03)
