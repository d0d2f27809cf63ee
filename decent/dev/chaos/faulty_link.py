"""A link between two workers that loses, delays, repeats, reorders or damages messages.

There is no socket and no clock here: messages and times are passed in.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterator
from typing import Any

from numpy.random import Generator

from decent.dev.chaos.faults import SHARES, Kind, PlannedFault
from decent.schedule import stream

MAX_WAITING = 512
"""messages that wait on an edge; further ones are dropped, as by a full queue"""
MAX_HELD_S = 0.2
"""how long a message is held back, at most, so that others overtake it"""
Frames = list[bytes]
Direction = Any
"""anything that identifies one direction of a connection"""


class FaultyLink:
    """An edge with faults. Messages go in through `put`, and come out of `take_due`.

    The order within a direction stays the same, unless a fault changes it.
    """

    def __init__(self, seed: int) -> None:
        self.affected: Counter[str] = Counter()  # messages by kind of fault
        self.passed = 0
        self.dropped = 0
        self._seed = seed
        self._count = 0
        self._active: list[tuple[PlannedFault, float, Generator]] = []  # with the end of each fault
        self._waiting: list[tuple[float, int, Direction, Frames]] = []  # a heap by due time
        self._last_due_s: dict[Direction, float] = {}
        self._sent_s: dict[Direction, float] = {}  # when a slow edge has sent its last message

    def start(self, fault: PlannedFault, now_s: float) -> None:
        """Begin a fault, which ends by itself."""
        rng = stream(self._seed, "chaos", "link", fault.index)
        self._active.append((fault, now_s + fault.span_s, rng))

    def put(self, direction: Direction, frames: Frames, now_s: float) -> None:
        """Accept a message that has arrived at one end."""
        self._active = [each for each in self._active if now_s < each[1]]
        self.passed += 1
        if any(self._faults_for_message("partition")):
            return
        for fault, _, rng in self._faults_for_message("corrupt"):
            frames = _flip_bits(frames, fault.target, rng)
        self._delay_message(direction, frames, now_s)
        for _ in self._faults_for_message("duplicate"):
            self._delay_message(direction, frames, now_s)

    def take_due(self, now_s: float) -> Iterator[tuple[Direction, Frames]]:
        """Yield the messages that arrive at the other end by now."""
        while self.next_s() <= now_s:
            _, _, direction, frames = heapq.heappop(self._waiting)
            yield direction, frames

    def next_s(self) -> float:
        """Return the time when the next message is due."""
        return self._waiting[0][0] if self._waiting else math.inf

    def _faults_for_message(self, kind: Kind) -> Iterator[tuple[PlannedFault, float, Generator]]:
        """Yield the active faults of this kind that affect the present message.

        Some kinds affect only a random share of the messages.
        """
        for active in self._active:
            fault, _, rng = active
            if fault.kind == kind and (kind not in SHARES or rng.random() < fault.amount):
                self.affected[kind] += 1
                yield active

    def _delay_message(self, direction: Direction, frames: Frames, now_s: float) -> None:
        """Let a message wait until it is due, which is now if no fault delays it."""
        if len(self._waiting) >= MAX_WAITING:
            self.dropped += 1
            return
        held_s = sum(
            float(rng.random()) * MAX_HELD_S for _, _, rng in self._faults_for_message("reorder")
        )
        due_s = self._arrival_s(direction, frames, now_s)
        due_s = max(due_s, self._last_due_s.get(direction, now_s))
        if not held_s:
            self._last_due_s[direction] = due_s
        self._count += 1
        heapq.heappush(self._waiting, (due_s + held_s, self._count, direction, frames))

    def _arrival_s(self, direction: Direction, frames: Frames, now_s: float) -> float:
        due_s = now_s
        for fault, until_s, _ in self._faults_for_message("slow"):
            sent_s = max(now_s, self._sent_s.get(direction, now_s))
            sent_s += sum(map(len, frames)) / fault.amount
            self._sent_s[direction] = min(sent_s, until_s)
            due_s = max(due_s, self._sent_s[direction])
        for fault, _, rng in self._faults_for_message("delay"):
            due_s += fault.amount * (0.5 + float(rng.random()))
        return due_s


def _flip_bits(frames: Frames, target: str, rng: Generator) -> Frames:
    last = len(frames) - 1
    which = {"header": 0, "payload": last}.get(target, int(rng.integers(last + 1)))
    damaged = bytearray(frames[which])
    if damaged:
        for bit in rng.integers(8 * len(damaged), size=int(rng.integers(1, 5))):
            damaged[int(bit) // 8] ^= 1 << int(bit) % 8
    return [*frames[:which], bytes(damaged), *frames[which + 1 :]]
