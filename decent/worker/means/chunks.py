"""The chunks of one mean over all workers: their memory, and the queues in which they are sent."""

import math
from bisect import insort
from collections.abc import Callable, Iterator

import numpy as np

from decent.worker.flow import MIN_WINDOW, ChunkStream
from decent.worker.slots import Array

QUEUED_S = 1.0
"""If chunks to all peers take longer, they queue on the uplink, and the peers share one window."""


class MeanChunks:
    """The chunks of one mean of vectors `like` this one: first their sums, then their means."""

    def __init__(self, like: Array, chunk_size: int) -> None:
        self.count = -(-like.size // chunk_size)
        self.memory: Array | None = None
        self.have: set[int] = set()  # chunks whose mean is known
        self.kept = 0  # the first chunks, whose means are from an earlier attempt
        self.lost_workers: set[int] = set()  # whose contributions the kept chunks have
        self.encoded: dict[int, Array] = {}  # chunk → its bytes, if its values were encoded
        self.fetched_of: tuple[int, ...] | None = None  # the dead workers of a peer's result
        self._size = like.size
        self._dtype = like.dtype
        self._chunk_size = chunk_size

    @property
    def values(self) -> Array:
        """The values of all chunks. Their memory is allocated when it is first needed."""
        if self.memory is None:
            self.memory = np.empty(self._size, self._dtype)
        return self.memory

    @property
    def are_complete(self) -> bool:
        return len(self.have) == self.count

    def span(self, chunk: int) -> slice:
        return slice(chunk * self._chunk_size, (chunk + 1) * self._chunk_size)

    def keep(self, count: int) -> None:
        """Forget all means but the first `count`."""
        self.kept = count
        self.have = {*range(count)}
        self.encoded = {k: each for k, each in self.encoded.items() if k < count}


class ChunkStreams(dict[int, ChunkStream]):
    """The chunks that an attempt has to send, by peer. `in_order` sends the lowest chunk first."""

    def __init__(self, open_stream: Callable[[int], ChunkStream], in_order: bool) -> None:
        self._open_stream = open_stream
        self._in_order = in_order

    def __missing__(self, peer: int) -> ChunkStream:
        self[peer] = self._open_stream(peer)
        return self[peer]

    def enqueue(self, peer: int, chunk: int) -> None:
        if self._in_order:
            insort(self[peer].queue, chunk)
        else:
            self[peer].queue.append(chunk)

    def take_due(self) -> Iterator[tuple[int, int]]:
        """Yield each peer and chunk to send now, and count it as sent."""
        for peer, stream in self.items():
            for chunk in stream.overdue_chunks() if self._in_order else stream.chunks_to_send():
                yield peer, chunk
        while self._in_order and (peers := self._peers_with_room()):
            peer = min(peers, key=lambda each: self[each].queue[0])
            chunk = self[peer].queue.popleft()
            self[peer].on_sent(chunk)
            yield peer, chunk

    def next_s(self) -> float:
        if self._peers_with_room():
            return -math.inf
        return min((each.retry_at_s() for each in self.values()), default=math.inf)

    def _peers_with_room(self) -> list[int]:
        chunk_s = min((each.round_trip.chunk_s for each in self.values()), default=0.0)
        is_queued = self._in_order and chunk_s > QUEUED_S
        if is_queued and sum(len(each.in_flight) for each in self.values()) >= MIN_WINDOW:
            return []
        return [peer for peer, stream in self.items() if stream.open]
