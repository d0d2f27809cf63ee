"""Sends payloads between workers of one machine through shared memory; ZeroMQ carries the headers.

Every worker has an *arena* of slots in anonymous memory. It alone writes there, and its neighbours
read the payloads in place. A payload of chunk c for a peer lies in slot c mod `lanes` of that peer
and direction (request or answer). The previous payload there is not needed any more, as no more
chunks than that are in flight (`Limits.window`). If a reader is late nevertheless, it finds another
generation number next to the slot, drops the message, and the exchange asks again.

Neighbours can also read the live parameters, row 0 of the worker's `SharedState`, so an exchange
need not send a copy of them. The memory is opened through its owner's file descriptors, which
`endpoint.json` publishes; no message can name them. If it cannot be opened, payloads go over
ZeroMQ.
"""

import mmap
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import numpy as np

from decent.system.memory import create_shared_memory, machine_id, map_descriptor, map_memory
from decent.worker import LocalPeers

DOUBTS = 8.0
"""the number of retransmissions after which a peer counts as unable to read our memory"""
SEEN, WIRED = 1 / 8, 1 / 4096
"""by how much each new message reduces the doubts: through memory, and over the wire"""
HEADER = 64
"""bytes before a slot's payload: its generation, in a cache line of its own"""

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**40)]
Bytes = np.ndarray[Any, np.dtype[np.uint8]]
PayloadLocation = tuple[int, int, int]
"""where a payload is in its sender's arena: slot, generation, bytes"""


@dataclass(frozen=True)
class ValuesLocation:
    """The location of a worker's parameters in shared memory: file descriptor, offset and size."""

    fd: Count
    start: Count
    nbytes: Count


@dataclass(frozen=True)
class ArenaLocation:
    """How to open a worker's shared memory: its machine, process, file descriptor and size."""

    machine: str
    pid: Count
    fd: Count
    slots: Count
    size: Count
    """the most bytes of a payload"""
    values: ValuesLocation | None = None


def _slot_views(memory: mmap.mmap, slots: int, size: int) -> tuple[Bytes, Bytes]:
    """Return array views of shared-memory buffers: their version counters and their payloads.

    The shapes are [slots] uint64 and [slots, size].
    """
    fields = {"names": ["generation", "payload"], "offsets": [0, HEADER], "itemsize": HEADER + size}
    kind = np.dtype({**fields, "formats": [np.uint64, (np.uint8, size)]})  # type: ignore[call-overload]
    found = np.frombuffer(memory, kind, slots)
    return found["generation"], found["payload"]


class Arena:
    """This worker's shared-memory buffers for outgoing payloads.

    `location` is None if there are no buffers.
    """

    def __init__(self, size: int, slots: int, values: ValuesLocation | None = None) -> None:
        self.location: ArenaLocation | None = None
        size = -(-size // HEADER) * HEADER
        if not slots or not machine_id():
            return
        length = slots * (HEADER + size)
        self._fd = create_shared_memory(length)
        self._generations, self._payloads = _slot_views(
            map_descriptor(self._fd, length), slots, size
        )
        self.location = ArenaLocation(machine_id(), os.getpid(), self._fd, slots, size, values)

    def open(self, slot: int, size: int) -> Bytes:
        """Return memory to write a payload to. The slot's previous payload becomes invalid."""
        generation = int(self._generations[slot])
        self._generations[slot] = generation + 1 + generation % 2  # odd: being written
        return self._payloads[slot, :size]

    def put(self, slot: int, payload: Bytes) -> PayloadLocation:
        """Copy a payload to a slot, unless it is there already, and return its location."""
        if payload.ctypes.data != self._payloads[slot].ctypes.data:
            np.copyto(self.open(slot, payload.nbytes), payload)
        generation = int(self._generations[slot])
        generation += generation % 2
        self._generations[slot] = generation
        return slot, generation, payload.nbytes


class PeerArena:
    """A peer's shared memory, opened for reading. Raises OSError if it cannot be opened."""

    def __init__(self, location: ArenaLocation) -> None:
        nbytes = location.slots * (HEADER + location.size)
        memory = map_memory(location.machine, location.pid, location.fd, nbytes)
        self._generations, self._payloads = _slot_views(memory, location.slots, location.size)
        self._values: Bytes | None = None
        if location.values is not None:
            start = location.values.start
            nbytes = location.values.nbytes
            memory = map_memory(location.machine, location.pid, location.values.fd, start + nbytes)
            self._values = np.frombuffer(memory, np.uint8, nbytes, start)

    def take(self, location: PayloadLocation) -> tuple[Bytes, Callable[[], bool]] | None:
        """Return a zero-copy view of a payload, and a callback that checks it is still valid.

        Return None if the payload has been overwritten already.
        """
        slot, generation, size = location
        slots, most = self._payloads.shape
        if not (slot < slots and 0 < size <= most) or not generation or generation % 2:
            return None

        def intact() -> bool:
            return bool(self._generations[slot] == generation)

        return (self._payloads[slot, :size], intact) if intact() else None

    def values(self, start: int, stop: int) -> Bytes | None:
        """Return bytes `start` to `stop` of the peer's parameters, or None if unavailable.

        They may change while they are read.
        """
        if self._values is None or not 0 <= start < stop <= self._values.size:
            return None
        return self._values[start:stop]


class SharedPayloads(LocalPeers):
    """Sends payloads through memory to those of `peers` that can read it.

    `locate(peer)` returns where a peer's arena is, or None. At most `lanes` chunks are in flight to
    a peer in each direction. If `shared` is false, no memory is used.
    """

    def __init__(
        self,
        size: int,
        peers: Sequence[int],
        lanes: int,
        locate: Callable[[int], ArenaLocation | None],
        values: ValuesLocation | None = None,
        shared: bool = True,
    ) -> None:
        self._locate = locate
        self._size = size
        self._lanes = lanes
        self._first_slot = {peer: 2 * lanes * k for k, peer in enumerate(sorted(peers))}
        slots = max(1, 2 * lanes * len(peers)) if shared else 0
        self.arena = Arena(size, slots, values)
        self._opened: dict[int, PeerArena | None] = {}
        self._sent: dict[tuple[int, bool], tuple[int, int]] = {}  # the latest exchange and chunk
        self._doubts: dict[int, float] = {}

    def forget(self, peer: int) -> None:
        """Drop the shared-memory mapping and the counters of a peer that has restarted."""
        self._opened.pop(peer, None)
        self._doubts.pop(peer, None)
        for answer in (False, True):
            self._sent.pop((peer, answer), None)

    def sees(self, peer: int) -> bool:
        """Return whether the peer can probably read our parameters in shared memory."""
        location = self.arena.location
        return (
            location is not None and location.values is not None and self._can_read_our_arena(peer)
        )

    def _can_read_our_arena(self, peer: int) -> bool:
        """Return whether the peer can probably read our shared-memory buffers.

        We assume so if we can read the peer's, and it answers what we send that way.
        """
        return self._doubts.get(peer, 0) < DOUBTS and self._arena_of_peer(peer) is not None

    def memory(self, peer: int, answer: bool, chunk: int, nbytes: int) -> Bytes:
        """Return a send buffer for a payload, in shared memory if the peer can read that."""
        if nbytes > self._size or not self._can_read_our_arena(peer):
            return super().memory(peer, answer, chunk, nbytes)
        return self.arena.open(self._slot_of_chunk(peer, answer, chunk), nbytes)

    def outgoing(
        self, peer: int, answer: bool, key: tuple[int, int], payload: Bytes | None
    ) -> PayloadLocation | None:
        """Put a payload for `peer` into shared memory, if possible, and return its location.

        Return None if it has to be sent over the wire, or if there is no payload because the peer
        reads our parameters directly. `key` = (exchange, chunk) shows whether a message is
        repeated; repeated ones go over the wire. If that happens often, the peer may be unable to
        read our memory. A peer that pauses looks the same, so the doubts decrease with time, and
        memory is tried again.
        """
        repeated = key <= self._sent.get((peer, answer), (-1, -1))
        self._sent[peer, answer] = max(key, self._sent.get((peer, answer), key))
        reaches = self._can_read_our_arena(peer)
        doubts = self._doubts.get(peer, 0.0)
        if repeated:
            doubts += 1
        else:
            doubts -= SEEN if reaches else WIRED
        self._doubts[peer] = min(max(0.0, doubts), DOUBTS + 1)
        if payload is None or repeated or not reaches:
            return None
        return self.arena.put(self._slot_of_chunk(peer, answer, key[1]), payload)

    def find(
        self, peer: int | None, location: PayloadLocation
    ) -> tuple[Bytes, Callable[[], bool]] | None:
        """Return a payload in a peer's shared memory and its validity check; None if missing."""
        arena = None if peer is None else self._arena_of_peer(peer)
        return None if arena is None else arena.take(location)

    def values(self, peer: int | None, start: int, stop: int) -> Bytes | None:
        """Return bytes `start` to `stop` of a peer's shared parameters; None if unavailable."""
        arena = None if peer is None else self._arena_of_peer(peer)
        return None if arena is None else arena.values(start, stop)

    def _slot_of_chunk(self, peer: int, answer: bool, chunk: int) -> int:
        """Return the index of a chunk's buffer. Requests and replies use separate buffers."""
        first = self._first_slot[peer]
        if answer:
            first += self._lanes
        return first + chunk % self._lanes

    def _arena_of_peer(self, peer: int) -> PeerArena | None:
        """Return the peer's shared memory, or None if it cannot be opened.

        It is opened once after each start of the peer, which publishes its location before it
        greets us.
        """
        reachable = peer in self._first_slot and self.arena.location is not None
        if reachable and peer not in self._opened:
            self._opened[peer] = None
            with suppress(OSError, ValueError):  # it is on another machine, or has no arena
                location = self._locate(peer)
                if location is not None:
                    self._opened[peer] = PeerArena(location)
        return self._opened.get(peer)
