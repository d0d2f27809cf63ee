"""Holds back the messages of a simulated script's worker for as long as its links would take."""

import heapq
import math
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple

from decent.runtime.shared.network_model import Network
from decent.worker import Packet
from decent.worker.wire.messages import uses_side_channel


class DelayedMessage(NamedTuple):
    """A message on its way. Those that are `due_s` at the same time keep their `order`."""

    due_s: float
    order: int
    peer: int
    frames: list[bytes]
    is_control: bool


class Delays:
    """The messages that one worker has sent over the modelled `links`, until they arrive."""

    def __init__(self, links: Network) -> None:
        self._links = links
        self._held: list[DelayedMessage] = []
        self._order = count()

    @property
    def next_s(self) -> float:
        """The time at which the next message arrives."""
        return self._held[0].due_s if self._held else math.inf

    def hold(self, packet: Packet, frames: list[Any], now_s: float) -> None:
        """Keep a copy of a packet's `frames`, unless its link loses it."""
        message = packet.message
        for due_s in self._links.arrivals(packet, now_s):
            copy = [bytes(frame) for frame in frames]
            held = DelayedMessage(
                due_s, next(self._order), message.dst, copy, uses_side_channel(message)
            )
            heapq.heappush(self._held, held)

    def release(self, now_s: float) -> Iterator[DelayedMessage]:
        """Yield the messages that have arrived by `now_s`."""
        while self._held and self.next_s <= now_s:
            yield heapq.heappop(self._held)
