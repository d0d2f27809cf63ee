"""The speed of consensus without gradients: exact values, and the effect of delays on momentum.

Workers on a ring of 16 send one model per unit of time. The logarithm of their mean square distance
from the mean has an exact slope over the time that is fitted, which follows from the generator of
the second moments. In the long run the slope tends to its right-most eigenvalue, 0.198551.
"""

import numpy as np
import pytest

from decent.dynamics import Acid, Dynamics, PlainGossip
from decent.schedule import Poisson
from decent.testing import Cluster, Limits, Network, cluster
from decent.topology import Link, family

RING = family("ring", 16).with_models_per_worker(1.0)
QUIET = Limits(beat_s=1e9, silent_s=1e9, dead_s=1e9, max_open=16)


def distance(c: Cluster) -> float:
    """Return Σ_i ‖x_i − x̄‖² at the present time."""
    for worker in c.workers.values():
        worker.refresh(c.now_s)
    x = np.array([worker.slots.array[0] for worker in c.workers.values()])
    return float(((x - x.mean(axis=0)) ** 2).sum())


def distances(
    dynamics: Dynamics, times: list[float], seeds: int, latency: float = 0.0, follow: bool = True
) -> list[float]:
    """Return the distance at each of `times`, averaged over seeds."""
    found = np.zeros((seeds, len(times)))
    for seed in range(seeds):
        c = cluster(
            RING, dynamics, Poisson(), 16, merge=False, limits=QUIET, seed=seed,
            network=Network(RING, Link(latency)), follow=follow,
        )  # fmt: skip
        for k, time in enumerate(times):
            found[seed, k] = distance(c.run(time))
    return list(found.mean(axis=0))


@pytest.mark.long
def test_decay_is_exact_if_momentum_follows_measured_rates() -> None:
    """The tolerance is the error of 12 seeds."""
    times = list(np.linspace(8.0, 25.6, 6))
    slope = np.polyfit(times, np.log(distances(Acid(), times, 12)), 1)[0]
    assert slope == pytest.approx(-0.18869, rel=0.15)


@pytest.mark.long(unless=["6.0"])
@pytest.mark.parametrize("round_trip", [3.0, 6.0])
def test_adapted_momentum_converges_at_any_delay(round_trip: float) -> None:
    early, late = distances(Acid(), [20.0, 60.0], 3, round_trip / 2)
    assert late < 0.25 * early
    if round_trip <= 3:
        assert late < 0.5 * distances(PlainGossip(), [60.0], 3, round_trip / 2)[0]


def test_momentum_at_nominal_rates_diverges_at_three_units() -> None:
    early, late = distances(Acid(), [20.0, 60.0], 3, 1.5, follow=False)
    assert late > 1.5 * early
