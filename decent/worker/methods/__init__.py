"""The ways in which workers average, behind one interface: `base.AveragingMethod`."""

from collections.abc import Callable

from decent.worker.methods.base import AveragingMethod, WorkerComponents
from decent.worker.methods.continuous import ContinuousMethod
from decent.worker.methods.gossip import GossipMethod
from decent.worker.methods.whole import WholeModels
from decent.worker.setup import MethodName

METHODS: dict[MethodName, Callable[[WorkerComponents], AveragingMethod]] = {
    "all": ContinuousMethod,
    "gossip": GossipMethod,
    "whole models": WholeModels,
}


def make_method(components: WorkerComponents) -> AveragingMethod:
    """Return the method that a worker's settings name."""
    return METHODS[components.settings.method(components.schedule)](components)
