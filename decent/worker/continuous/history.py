"""Which updates a worker's common model has, and how it gets those that it lacks.

Each worker numbers its updates. The others apply them in that order, and say in their status how
many they have of each worker. Every worker keeps the updates of all workers until each living
peer has them. So an update that has reached one survivor reaches all: a worker that lacks it
for too long asks a peer that has it. That repairs lost messages, the last updates of a dead worker,
and a cut link between two workers.
"""

import math
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from decent.worker.slots import Array
from decent.worker.wire import messages as m

LEAST_ROOM = 64 << 20
"""bytes for the updates of a small model (see `history_capacity_bytes`)"""
MAX_EARLY = 256
"""updates of one worker that may wait for an earlier one"""
BATCH = 32
"""updates that are asked for at once"""
OVERHEAD = 500
"""bytes that an update takes in memory apart from its payload"""


def history_capacity_bytes(values: int) -> int:
    """Return the size in bytes of the retransmission buffer, for a model of `values` parameters.

    A peer that lacks more is served faster with the whole model.
    """
    return max(LEAST_ROOM, 4 * values)


class StoredUpdate(NamedTuple):
    """A stored update: its metadata and its encoded values."""

    content: m.Content
    payload: Array

    @property
    def check(self) -> int:
        """The update's 32-bit checksum, over its payload and its metadata.

        The same worker's next update repeats it in its metadata, so the checksums form a chain.
        """
        return zlib.crc32(msgspec.msgpack.encode(self.content), m.checksum(self.payload) % 2**32)


@dataclass
class UpdatesFromWorker:
    """The updates received from one worker: applied, buffered out of order, or requested again."""

    count: int = 0  # how many the common model has
    check: int = 0  # of the last of them
    kept: deque[StoredUpdate] = field(default_factory=deque)  # the latest of them
    early: dict[int, StoredUpdate] = field(default_factory=dict)  # by number; not applied yet
    ask_at_s: float = math.inf  # when to ask for missing ones
    asked_until: int = 0  # the last one that was asked for
    overdue_until: int = 0  # the last one that is known to be overdue
    attempts: int = 0  # requests since the last progress
    source: int | None = None  # the peer that was asked last
    probed_s: float | None = None  # when a probe has followed the missing ones

    @property
    def evicted_count(self) -> int:
        """The number of old updates that were dropped from the retransmission buffer."""
        return self.count - len(self.kept)


class UpdateHistory:
    """The log of the updates applied to the common model since its version `mark`.

    `root` is 0 without a model. The latest updates are kept, in at most `room` bytes.
    """

    def __init__(self, mark: m.Mark, room: int) -> None:
        self.room = room
        self.root = mark.root
        self.generation = mark.generation
        self.origins = list(map(UpdatesFromWorker, mark.counts, mark.checks))
        self._kept_bytes = 0

    @classmethod
    def beginning_at(cls, root: int, generation: int, workers: int, room: int) -> UpdateHistory:
        return cls(m.Mark(root, generation, (0,) * workers, (0,) * workers), room)

    @property
    def counts(self) -> tuple[int, ...]:
        """How many updates of each worker the common model has."""
        return tuple(origin.count for origin in self.origins)

    @property
    def evicted_counts(self) -> tuple[int, ...]:
        return tuple(origin.evicted_count for origin in self.origins)

    @property
    def model_version(self) -> m.Mark:
        """The version of the common model: the count and last checksum of each worker's updates."""
        checks = tuple(origin.check for origin in self.origins)
        return m.Mark(self.root, self.generation, self.counts, checks)

    def buffer_update(self, entry: StoredUpdate) -> bool:
        """Buffer an update until it can be applied in order. Return False for a duplicate."""
        number = entry.content.number
        origin = self.origins[entry.content.origin]
        if number <= origin.count or number in origin.early:
            return False
        if number <= origin.count + MAX_EARLY:
            origin.early[number] = entry
        return True

    def next_in_order(self) -> StoredUpdate | None:
        for origin in self.origins:
            if origin.early and origin.count + 1 in origin.early:
                return origin.early[origin.count + 1]
        return None

    def append(self, entry: StoredUpdate) -> None:
        """Note that the next update of a worker is in the common model now."""
        origin = self.origins[entry.content.origin]
        origin.count += 1
        origin.check = entry.check
        origin.early.pop(origin.count, None)
        origin.ask_at_s = math.inf
        origin.attempts = 0
        origin.probed_s = None
        self._keep_for_retransmission(entry)

    def remove_latest(self, worker: int) -> StoredUpdate:
        """Take the latest update of `worker` out of the history, and return it."""
        origin = self.origins[worker]
        entry = origin.kept.pop()
        self._kept_bytes -= entry.payload.nbytes + OVERHEAD
        self.origins[worker] = UpdatesFromWorker(
            origin.count - 1, entry.content.previous, origin.kept
        )
        return entry

    def updates_between(self, worker: int, first: int, last: int) -> Iterator[StoredUpdate]:
        """Yield the stored updates of `worker` numbered `first` to `last`, at most `BATCH`."""
        origin = self.origins[worker]
        start = max(first, origin.evicted_count + 1)
        for number in range(start, min(last, origin.count, first + BATCH - 1) + 1):
            yield origin.kept[number - origin.evicted_count - 1]

    def evict_acknowledged(self, counts_of_peers: Iterable[tuple[int, ...]]) -> None:
        for origin, *counts in zip(self.origins, *counts_of_peers, strict=True):
            everywhere = min(counts, default=origin.count)
            while origin.kept and origin.evicted_count < everywhere:
                self._evict_oldest_update(origin)

    def _keep_for_retransmission(self, entry: StoredUpdate) -> None:
        self.origins[entry.content.origin].kept.append(entry)
        self._kept_bytes += entry.payload.nbytes + OVERHEAD
        while self._kept_bytes > self.room:
            self._evict_oldest_update(max(self.origins, key=lambda origin: len(origin.kept)))

    def _evict_oldest_update(self, origin: UpdatesFromWorker) -> None:
        self._kept_bytes -= origin.kept.popleft().payload.nbytes + OVERHEAD

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint. Updates that are not applied yet are sent again."""
        kept = [entry for origin in self.origins for entry in origin.kept]
        return {
            "mark": msgspec.to_builtins(self.model_version),
            "kept": [[msgspec.to_builtins(entry.content), entry.payload] for entry in kept],
        }

    @classmethod
    def restored(cls, state: Mapping[str, Any], room: int) -> UpdateHistory:
        history = cls(msgspec.convert(state["mark"], m.Mark), room)
        for content, payload in state["kept"]:
            history._keep_for_retransmission(
                StoredUpdate(msgspec.convert(content, m.Content), payload)
            )
        return history
