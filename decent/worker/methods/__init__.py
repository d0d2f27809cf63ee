"""The ways in which workers average, behind one interface: `base.AveragingMethod`."""

from collections.abc import Callable

from decent.worker.methods.base import AveragingMethod, WorkerParts
from decent.worker.methods.continuous import ContinuousMethod
from decent.worker.methods.gossip import GossipMethod
from decent.worker.methods.whole import WholeModels
from decent.worker.setup import MethodName

METHODS: dict[MethodName, Callable[[WorkerParts], AveragingMethod]] = {
    "all": ContinuousMethod,
    "gossip": GossipMethod,
    "whole models": WholeModels,
}


def make_method(parts: WorkerParts) -> AveragingMethod:
    """Return the method that a worker's settings name."""
    return METHODS[parts.settings.method(parts.schedule)](parts)
