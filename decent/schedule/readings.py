"""Gives a schedule live measurements, and logs them so that it can be resumed.

A generator cannot be stored. It is run again from its start, with the answers that it got before.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple

import msgspec

from decent.errors import ScheduleError
from decent.topology import Topology

Outcome = Literal["none", "open", "completed", "skipped", "failed"]
Reading = Literal["values", "neighbours", "graph", "losses"]
Source = Callable[[Reading], dict[Any, Any]]


class Neighbour(NamedTuple):
    """A worker's measurements of one neighbour. Numbers are 0 until they are measured."""

    distance: float = 0.0
    """between the two models, just before their last exchange"""
    change: float = 0.0
    """the distance of this worker's model from where that exchange, or the start, left it"""
    seconds: float = 0.0
    """how long a piece of the model takes to the neighbour and back"""
    outcome: Outcome = "none"
    """of the last contact"""
    time: float = 0.0
    """the local time at which their last exchange was complete"""


def before_training(topology: Topology, worker: int, name: Reading) -> dict[Any, Any]:
    """Return a reading as it is before the first step."""
    if name == "graph":
        return {each: [*topology.neighbours(each)] for each in range(topology.n)}
    return dict.fromkeys(topology.neighbours(worker), Neighbour()) if name == "neighbours" else {}


class Readings:
    """Answers a schedule's questions from `source`, and logs the answers."""

    def __init__(self, source: Source = lambda name: {}) -> None:
        self.source = source
        self.met: set[int] = set()
        """the workers that the schedule was told of as its neighbours"""
        self._log = bytearray()
        self._latest: dict[Reading, dict[Any, Any]] = {}
        self._replayed: Iterator[bytes] | None = None

    def read(self, name: Reading) -> dict[Any, Any]:
        """Return a reading. It is logged in full only if it has changed."""
        answer = self.source(name) if self._replayed is None else self._next_replayed(name)
        entry = msgspec.msgpack.encode([name, None if answer == self._latest.get(name) else answer])
        self._log += len(entry).to_bytes(4) + entry
        self._latest[name] = answer
        return dict(answer)

    def _next_replayed(self, name: Reading) -> dict[Any, Any]:
        assert self._replayed is not None
        entry = next(self._replayed, None)
        asked, answer = msgspec.msgpack.decode(entry) if entry else (None, None)
        if asked != name:
            raise ScheduleError(
                f"the schedule reads view.{name} where it did not before its checkpoint",
                remedy="resume with the same code, and draw random numbers only from view.rng",
            )
        return self._latest[name] if answer is None else dict(answer)

    def allow_only_graph(self) -> None:
        """Refuse what depends on the training, for a simulation that plans its events ahead."""
        source = self.source

        def read(name: Reading) -> dict[Any, Any]:
            if name != "graph":
                message = f"the schedule reads view.{name}, which an ideal simulation does not have"
                raise ScheduleError(message, remedy="simulate it with --method network")
            return source(name)

        self.source = read

    @property
    def log(self) -> bytes:
        return bytes(self._log)

    @contextmanager
    def replaying(self, log: bytes) -> Iterator[None]:
        """Answer from an earlier `log` in the block, after the part that this one has already."""
        self._replayed = _entries(log, len(self._log))
        yield
        self._replayed = None


def _entries(log: bytes, start: int) -> Iterator[bytes]:
    while start < len(log):
        end = start + 4 + int.from_bytes(log[start : start + 4])
        yield log[start + 4 : end]
        start = end
