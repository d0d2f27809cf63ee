"""Shared parts of the worker's tests: systems that stay bounded, and the number of examples.

`EXAMPLES=2000 pytest tests/worker` looks for new counterexamples, and shrinks them. Without it
the examples are the same each time, and the first that fails is shown.
"""

import os
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st

from decent.dynamics import Array, State, System
from decent.testing import Cluster, systems

in_both_modes = pytest.mark.parametrize("has_late_jobs", [False, True], ids=["at once", "late"])
"""Runs a test with jobs that run at once, and with jobs that wait for a step as in a real run."""


def examples(count: int) -> settings:
    """Return settings for `count` examples with --long, and for fewer without."""
    count = max(min(count, 3), count * settings.default.max_examples // 50)
    more = os.environ.get("EXAMPLES")
    return settings(
        deadline=None,
        max_examples=int(more or count),
        derandomize=more is None,
        phases=[Phase.explicit, Phase.generate] if more is None else tuple(Phase),
        suppress_health_check=list(HealthCheck),
    )


@dataclass(frozen=True)
class Scattered:
    """A dynamics with one system for all rates. No slot starts at 0."""

    constants: System
    name: str = "scattered"

    def system(self, chi_1: float, chi_2: float) -> System:
        return self.constants

    def initial(self, x: State) -> State:
        return np.stack([np.roll(x, s) * 0.7**s for s in range(len(self.constants.slots))])


def tame(system: System, pace: float = 0.05) -> System:
    """Return the system with contracting exchanges and a slow drift, so that nothing diverges."""
    overlap = float(system.message @ system.mix)
    mix = system.mix * (-1 if overlap < 0 else 1) / max(1.0, 2 * abs(overlap))
    return replace(system, mix=mix, flow=pace * system.flow)


def talking() -> st.SearchStrategy[System]:
    """Generate systems whose exchanges have an effect."""
    return systems().map(tame).filter(lambda s: bool(s.mix.any() and s.message.any()))


def with_invariant(system: System, invariant: Array) -> System:
    """Return the system with a drift and an outer step that do not change `invariant` @ state."""
    unit = invariant / (invariant @ invariant)
    outer = system.outer
    if outer is not None:
        outer = outer - np.outer(unit, invariant @ outer - invariant)
    flow = system.flow - np.outer(unit, invariant @ system.flow)
    return replace(system, flow=flow, outer=outer)


def at_rest(cluster: Cluster) -> bool:
    workers = [cluster.workers[me] for me in cluster.alive]
    return not any(worker.exchanges.open or worker.means.open for worker in workers)


def remembered(cluster: Cluster) -> int:
    """Return the largest number of replies that a worker stores for a peer."""
    peers = [peer for worker in cluster.workers.values() for peer in worker.peers.values()]
    return max((len(peer.answers.replies) for peer in peers), default=0)


def same(a: Any, b: Any) -> bool:
    """Return whether two trees of a checkpoint are equal to the bit."""
    if isinstance(a, np.ndarray):
        return a.dtype == b.dtype and np.array_equal(a, b)
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(same(a[key], b[key]) for key in a)
    if isinstance(a, list):
        return len(a) == len(b) and all(map(same, a, b))
    return bool(a == b)
