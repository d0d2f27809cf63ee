"""Checkpoints of all workers that are consistent with each other, though nobody coordinates them.

Every worker counts its checkpoints. Each message carries the number, the *index* of the sender's
latest checkpoint, in its field `cut`. A worker that receives a higher index takes its own
checkpoint of that index first, and acts on the message afterwards (index-based checkpointing:
Briatico, Ciuffoletti & Simoncini, "A distributed domino-effect free recovery algorithm", 1984). A
worker that has made enough local steps since the last checkpoint takes the next one by itself.

    A worker that goes from index s to index c takes one checkpoint, which covers s + 1 … c.
    Consistent cut k: from every worker the checkpoint that covers k.

Within such a cut, no message was received before it was sent. So a chunk of an exchange is mixed at
neither end, at both ends, or at the responder only. In the last case the responder's checkpoint has
the reply: what allows it to forget the reply is sent before the initiator's checkpoint, and by then
the chunk is not in flight any more. Workers that resume from one cut request again what was in
flight, and complete every exchange as if nothing had happened. An exchange that was settled by rule
is settled in the cut as well.

A checkpoint is a *tree* of dictionaries, lists, text, numbers and NumPy arrays. It has no
connection state of the peers, because workers meet again after a restart. It has no copy of the
schedule, whose draws are repeated instead (see `Agenda`).

A resumed run has another name on the wire (`run.json` counts the resumptions), so messages of its
former processes are ignored. A single worker that is restarted has a new epoch (see `membership`).
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np

from decent.errors import ConfigError
from decent.worker.context import Context
from decent.worker.slots import Array, copy_in_spans
from decent.worker.wire import messages as m

MAX_WAITING = 64
"""messages that may wait for a checkpoint; further ones are dropped, and the peer repeats them"""
SHARED_COMPONENTS = "members", "peers", "exchanges", "means", "ledger"
"""components about open exchanges and means, which a worker with a new epoch does not take over"""
ARRAY = 1
"""MessagePack extension type of the name of an array"""

Tree = dict[str, Any]


class CheckpointedComponent(Protocol):
    """A component of a worker that is saved in checkpoints. Its `state` need not copy arrays."""

    def state(self) -> Any: ...

    def restore(self, state: Any) -> None: ...


class CheckpointSpan(NamedTuple):
    """The global checkpoint numbers (`since`, `cut`] for which one local checkpoint is valid."""

    since: int
    cut: int


@dataclass
class CheckpointCoordinator:
    """Decides when one worker takes a checkpoint of its `components`, and takes it.

    A checkpoint is due after every `every` local steps; with 0, only when another worker has taken
    one. `whose` describes the worker and its model. A checkpoint with another description cannot be
    restored.
    """

    context: Context
    whose: dict[str, Any]
    components: dict[str, CheckpointedComponent]
    every: int = 0
    since: int = 0  # index before the latest checkpoint
    wanted: int = 0  # highest index that a peer has sent
    step: int = 0  # local step of the latest checkpoint
    waiting: list[m.Packet] = field(default_factory=list)

    @property
    def due_step(self) -> float:
        """The step after which the next checkpoint is due. If it has passed, it is due now."""
        if self.wanted > self.context.cut:
            return self.step
        return self.step + self.every if self.every else math.inf

    def defer(self, packet: m.Packet) -> bool:
        """Hold back a packet whose sender is a checkpoint ahead; return whether it was held.

        The packet is buffered until this worker has taken that checkpoint too, or dropped.
        Heartbeats never wait.
        """
        message = packet.message
        if message.cut <= self.context.cut:
            return False
        self.wanted = max(self.wanted, message.cut)
        if not isinstance(message, m.ExchangeMessage | m.ReduceMessage | m.ContinuousMessage):
            return False
        if len(self.waiting) < MAX_WAITING:
            payload = None
            if packet.payload is not None:  # its memory may belong to a socket or to a peer
                payload = packet.payload.copy()
            if packet.intact():
                self.waiting.append(m.Packet(message, payload))
        return True

    def take_ready(self) -> list[m.Packet]:
        """Remove and return the packets that were held back for a checkpoint, once it is taken."""
        if self.wanted > self.context.cut:
            return []
        ready = self.waiting
        self.waiting = []
        return ready

    def take(self) -> Tree:
        """Take a checkpoint now, and return it."""
        context = self.context
        self.since = context.cut
        self.step = context.clock.steps
        context.cut = max(self.wanted, context.cut + 1)
        tree: Tree = {
            "me": context.me,
            "epoch": context.epoch,
            "whose": self.whose,
            "s": context.now_s,
            "since": self.since,
            "cut": context.cut,
        }
        for name, component in self.components.items():
            tree[name] = component.state()
        return copy(tree, context.keep_alive)

    def restore(self, tree: Tree, new_epoch: bool = False) -> None:
        """Restore a newly created worker from the checkpoint `tree`.

        With `new_epoch`, restore only what concerns no peer. Raise ConfigError if the checkpoint
        has another worker, model, dynamics, codec or topology.
        """
        for name, expected in self.whose.items():
            found = tree["whose"].get(name, expected)
            if found != expected:
                me = self.context.me
                message = (
                    f"the checkpoint of worker {me} does not match this run: "
                    f"{name} is {found} there and {expected} here"
                )
                remedy = "undo what was changed since the checkpoint, or start a new run"
                raise ConfigError(message, remedy=remedy)
        tree = copy(tree)  # arrays of files are read-only, and a checkpoint may be used again
        for name, component in self.components.items():
            if name in tree and not (new_epoch and name in SHARED_COMPONENTS):
                component.restore(tree[name])
        self.context.cut = tree["cut"]
        self.since = tree["since"]
        self.step = self.context.clock.steps


def consistent_cut(spans: Mapping[int, Iterable[CheckpointSpan]]) -> dict[int, CheckpointSpan]:
    """Return one checkpoint for each worker, so that all are consistent with each other.

    `spans` has the checkpoints of each worker. The result is the newest of the cuts that have a
    checkpoint of the most workers.
    """
    own = {worker: list(each) for worker, each in spans.items()}
    best: dict[int, CheckpointSpan] = {}
    for index in sorted({span.cut for each in own.values() for span in each}):
        cut: dict[int, CheckpointSpan] = {}
        for worker, each in own.items():
            for span in each:
                if span.since < index <= span.cut:
                    cut[worker] = span
        if len(cut) >= len(best):
            best = cut
    return best


def copy(tree: Tree, between: Callable[[], None] = lambda: None) -> Tree:
    """Return a deep copy of a checkpoint's nested state.

    Arrays become writable, and tuples and sets become lists. `between` is called after each span
    of an array.
    """
    values, arrays = pack(tree)
    copies = {name: copy_in_spans(array, between) for name, array in arrays.items()}
    return unpack(values, copies)


def pack(tree: Tree) -> tuple[bytes, dict[str, Array]]:
    """Return `tree` as MessagePack with a name in place of each array, and the arrays by name."""
    arrays: dict[str, Array] = {}

    def encode(value: Any) -> Any:
        if isinstance(value, np.generic):
            return value.item()
        name = str(len(arrays))
        arrays[name] = value
        return msgspec.msgpack.Ext(ARRAY, name.encode())

    return msgspec.msgpack.encode(tree, enc_hook=encode), arrays


def unpack(values: bytes, arrays: Mapping[str, Array] | None = None) -> Tree:
    """Return the tree that was given to `pack`. Without `arrays`, each array is None."""

    def decode(code: int, name: memoryview) -> Any:
        return None if arrays is None else arrays[bytes(name).decode()]

    tree: Tree = msgspec.msgpack.decode(values, ext_hook=decode)
    return tree
