"""Simulate runs in virtual time, with the real worker code or with faster vectorised engines.

All simulators measure their curve and end a run in `simulation/simulated_run.py`. A real run copies
its parameters at a few steps, and measures them after the merge, so that its seconds and bytes are
those of the training (`process/curve.py`). `simulation/unused.py` says which keys a run
does not use, and a test tries every key with every method.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from decent.runtime.shared.network_model import Network
from decent.simulation.cluster import Cluster, Fault, Learner, Pace

if TYPE_CHECKING:
    from decent.simulation.run import compare as compare
    from decent.simulation.run import simulate as simulate

__all__ = ["Cluster", "Fault", "Learner", "Network", "Pace", "compare", "simulate"]


def __getattr__(name: str) -> Any:
    if name in ("compare", "simulate"):  # these need torch
        from decent.simulation import run

        return getattr(run, name)
    raise AttributeError(name)
