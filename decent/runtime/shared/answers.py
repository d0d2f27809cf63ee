"""What a communicator tells its training process, mostly in answer to `commands`."""

from functools import reduce
from operator import or_
from typing import Any

import msgspec

from decent.runtime.data.leases import PeerProgress
from decent.worker import CheckpointSpan
from decent.worker.memos import ReceivedMemo
from decent.worker.wire.messages import Progress


class CommunicatorAnswer(msgspec.Struct, tag=True):
    """The base of all messages from the communicator."""


class CommunicatorReady(CommunicatorAnswer):
    """The peers are there. Training begins after so many own `steps`, at the run's `step`."""

    steps: int
    step: int
    has_model: bool = True


class Failure(CommunicatorAnswer):
    """The communicator has ended with an error of this `kind`."""

    kind: str
    text: str


class FinalStats(CommunicatorAnswer):
    """The worker's counters at its end."""

    stats: dict[str, Any]


class Checkpoint(CommunicatorAnswer):
    """The checkpoint that was taken; None if the merge has begun."""

    span: CheckpointSpan | None


class Left(CommunicatorAnswer):
    """The neighbours with which the last exchange is complete."""

    reached: list[int]


class PeerList(CommunicatorAnswer):
    """The progress of this worker and of its peers."""

    own: Progress
    peers: dict[int, PeerProgress]


class ReceivedParcels(CommunicatorAnswer):
    """The parcel of each sender. If they take long, None comes first, with the `awaited` peers."""

    parcels: dict[int, bytes] | None
    awaited: tuple[int, ...] = ()


class ReceivedMemos(CommunicatorAnswer):
    """The memos that have come since the last answer."""

    memos: list[ReceivedMemo]


class OwnModelFixed(CommunicatorAnswer):
    """The shared parameters are what this worker adds to the merge, until `OwnModelCopied`."""


class MeanTaken(CommunicatorAnswer):
    """A mean `among` these workers. Without a `vector`, it is in the shared parameters."""

    round: int
    among: list[int]
    weight: float
    """of this worker"""
    vector: bytes | None


class CommonSpan(CommunicatorAnswer):
    """The values of the common model from `start` on."""

    start: int
    values: bytes


class CommonModelHeld(CommunicatorAnswer):
    """`base` has the common model."""


class BaseReturned(CommunicatorAnswer):
    """The communicator does not use `base` any more."""


class Restored(CommunicatorAnswer):
    """The store's parameters have been replaced."""


decode = msgspec.msgpack.Decoder[CommunicatorAnswer](
    reduce(or_, CommunicatorAnswer.__subclasses__())
).decode
