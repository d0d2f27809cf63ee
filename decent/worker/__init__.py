"""One worker as a state machine: exchanges, momentum, liveness and merge. No I/O; numpy only."""

from decent.worker.checkpoint import CheckpointSpan, Tree, consistent_cut
from decent.worker.codes.codecs import Codec
from decent.worker.context import Limits, LocalPeers
from decent.worker.ledger.ledger import Ledger
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.means.trees import spanning_trees
from decent.worker.pace import StepClock, UniformClock
from decent.worker.setup import Driver, RunSettings
from decent.worker.wire.messages import Packet
from decent.worker.worker import Worker

__all__ = [
    "CheckpointSpan",
    "Codec",
    "Driver",
    "Ledger",
    "Limits",
    "LocalPeers",
    "Packet",
    "RunSettings",
    "StepClock",
    "Tree",
    "TreeAllReduce",
    "UniformClock",
    "Worker",
    "consistent_cut",
    "spanning_trees",
]
