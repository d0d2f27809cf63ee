"""The ways in which workers average, behind one interface: `base.Method`."""

from __future__ import annotations

from decent.schedule import Continuous
from decent.worker.codecs import Sign
from decent.worker.methods.base import Method, WorkerParts
from decent.worker.methods.continuous import ContinuousMethod
from decent.worker.methods.gossip import GossipMethod
from decent.worker.methods.whole import WholeModels


def make_method(parts: WorkerParts) -> Method:
    """Return the method that a worker's schedule and codec ask for."""
    if isinstance(parts.schedule, Continuous):
        return ContinuousMethod(parts)
    if isinstance(parts.settings.codec, Sign):
        return GossipMethod(parts)
    return WholeModels(parts)
