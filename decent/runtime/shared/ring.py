"""A queue of objects in shared memory, from one process to one other. It needs no lock.

Each entry has a header with its number, its size and a checksum. So the reader knows a complete
entry without any order among the writer's stores. An entry follows the one before, or begins at the
start of the memory. It does so whenever the queue is empty, so only the pages of the longest
backlog are ever touched.

The objects are pickled. That is safe, as both ends belong to one worker and make them themselves.
"""

import struct
from collections import deque
from collections.abc import Iterator
from typing import Any

import cloudpickle
from xxhash import xxh3_64_intdigest

from decent.worker.slots import Array

HEADER = struct.Struct("<3Q")


def pack(item: object) -> bytes:
    data: bytes = cloudpickle.dumps(item)
    return data


class Ring:
    """One end of a queue in `memory`. The reader counts its entries in the shared `taken[0]`."""

    def __init__(self, memory: memoryview, taken: Array) -> None:
        self._memory = memory
        self._taken = taken
        self._count = 0  # the entries that this end has put or taken
        self._end = 0  # of the latest of them
        self._starts = deque[int]()  # of the writer's entries that may be unread

    def put(self, data: bytes) -> bool:
        """Append an object that was packed. Return False if there is no room for it now."""
        while len(self._starts) > self._count - self._taken[0]:
            self._starts.popleft()
        size = HEADER.size + len(data)
        start = self._end if self._starts else 0
        oldest = self._starts[0] if self._starts else len(self._memory)
        if oldest < start and start + size > len(self._memory):
            start = 0
        if start <= oldest < start + size:
            return False
        self._count += 1
        self._starts.append(start)
        self._end = start + size
        self._memory[start + HEADER.size : self._end] = data
        HEADER.pack_into(self._memory, start, self._count, len(data), xxh3_64_intdigest(data))
        return True

    def take(self) -> Any:
        """Remove and return the next object; None if there is none yet."""
        for start in self._end, 0:
            first = start + HEADER.size
            if first > len(self._memory):
                continue
            number, size, check = HEADER.unpack_from(self._memory, start)
            data = self._memory[first : first + size] if number == self._count + 1 else None
            if data is not None and xxh3_64_intdigest(data) == check:
                item = cloudpickle.loads(data)
                self._end = first + size
                self._count += 1
                self._taken[0] = self._count
                return item
        return None

    def take_all(self) -> Iterator[Any]:
        return iter(self.take, None)
