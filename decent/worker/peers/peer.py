"""What a worker knows about its peers: connection, liveness, and the open exchanges with them."""

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from decent.worker.context import Context, Limits
from decent.worker.flow import ChunkStream, RoundTrip, SendWindow, SlidingStream
from decent.worker.peers.members import Members
from decent.worker.slots import Array
from decent.worker.wire.messages import Health

State = Literal["expected", "alive", "silent", "dead"]
EXCHANGE_FIELDS = "seq", "mix", "started", "mixed", "squared", "declined"
"""the fields of an exchange that a checkpoint stores"""


@dataclass(kw_only=True)
class Exchange(SlidingStream):
    """The initiator's half of an exchange with `peer`."""

    peer: int
    seq: int
    mix: Sequence[float]
    started: float  # local time
    shared: bool = False  # the peer reads our values in shared memory
    mixed: int = 0  # number of values
    squared: float = 0.0  # ‖m_i − m_j‖² over the mixed chunks
    declined: str = ""  # why the peer mixes no further chunks


@dataclass
class ReplyCache:
    """A cache of our replies in a peer's latest exchange, to answer retransmitted requests.

    A new exchange settles every earlier one.
    """

    seq: int = -1
    answered: set[int] = field(default_factory=set)
    replies: dict[int, Array] = field(default_factory=dict)
    refusal: str = ""  # why no further chunk of the exchange is mixed
    last_s: float = -math.inf


@dataclass
class Peer:
    """One peer of this worker. It is heard by any path, and its link is a matter of its own."""

    id: int
    since_s: float
    epoch: int = -1  # of its latest hello; −1 before the first
    heard_s: float = 0.0
    state: State = "expected"
    answers: ReplyCache = field(default_factory=ReplyCache)
    round_trip: RoundTrip = field(default_factory=RoundTrip)  # of chunks
    pulse: RoundTrip = field(default_factory=RoundTrip)  # of heartbeats
    window: SendWindow = field(default_factory=SendWindow)
    doubt: str = ""  # why a connection to it may be impossible
    seq: int = 0  # of our next exchange with it
    gone: bool = False  # it has stopped for good in this epoch
    linked_s: float = 0.0  # when a message has last come on its own link
    is_missed: bool = False  # on that link
    missed_us_s: float = math.inf  # since when it says that it does not hear this worker there
    detour: tuple[int, ...] = ()  # the hops to it while the link is broken
    carried_s: float = -math.inf  # when its link has last been a part of a detour

    @property
    def has_link(self) -> bool:
        """True if messages arrive in both directions without going through another worker."""
        return not self.is_missed and self.missed_us_s == math.inf

    def on_direct_message(self, now_s: float) -> None:
        self.linked_s = now_s
        self.is_missed = False

    @property
    def has_sent_hello(self) -> bool:
        """Whether the peer has sent a hello."""
        return self.epoch >= 0

    @property
    def is_handshake_complete(self) -> bool:
        """Whether the peer has sent a hello, and has answered ours."""
        return self.has_sent_hello and self.round_trip.mean_s is not None

    @property
    def is_connected(self) -> bool:
        return self.state == "alive" and self.is_handshake_complete

    def expect_answer(self, now_s: float) -> None:
        """Greet this peer again, and take it for alive unless it stays silent."""
        self.begin(now_s)
        self.state = "alive"
        self.round_trip.mean_s = None

    @property
    def least_round_trip_s(self) -> float:
        """The round trip of a small message."""
        return min(self.pulse.least_s, self.round_trip.least_s, 1.0)

    def stream(self, context: Context, chunks: Iterable[int] = ()) -> ChunkStream:
        """Return a stream of chunks to or from this peer."""
        return ChunkStream(context, self.round_trip, self.window, deque(chunks), to=self.id)

    def begin(self, now_s: float) -> None:
        """Start the peer's connection and heartbeat timeouts at `now_s`."""
        self.since_s = now_s
        self.heard_s = now_s
        self.answers.last_s = now_s
        self.missed_us_s = math.inf
        self.on_direct_message(now_s)

    def extend_timeouts(self, silence_s: float, now_s: float) -> None:
        """Extend the peer's timeouts by `silence_s`, during which it could not have been heard."""
        self.since_s = min(now_s, self.since_s + silence_s)
        self.heard_s = min(now_s, self.heard_s + silence_s)
        self.linked_s = min(now_s, self.linked_s + silence_s)

    def mark_alive(self, now_s: float) -> bool:
        """Note a sign of life. Return True if the peer was silent before. A dead peer stays
        dead."""
        was_silent = self.state == "silent"
        self.heard_s = now_s
        if self.state != "dead":
            self.state = "alive"
        return was_silent

    def check_silence(self, now_s: float, limits: Limits, is_late: bool = False) -> State | None:
        """Mark the peer as silent or dead after a timeout. Return its new state, or None.

        A worker that `is_late` doubts the link also to a peer that it has never heard, and one
        that resumes to a peer that it has heard before.
        """
        before = self.state
        has_started = is_late or before != "expected" or self.has_sent_hello
        self.is_missed |= has_started and now_s - self.linked_s > limits.silent_s
        if self.has_link:
            self.detour = ()
        if before == "dead":
            return None
        if before == "expected":
            silence_s = now_s - self.since_s
            limit_s = limits.start_s
        else:
            silence_s = now_s - self.heard_s
            limit_s = limits.dead_s
        if silence_s > limit_s:
            self.state = "dead"
        elif before == "alive" and silence_s > limits.silent_s:
            self.state = "silent"
        return self.state if self.state != before else None


class Peers(dict[int, Peer]):
    """The workers that one is connected to, by number. Without `members`, they never change."""

    def __init__(self, peers: Mapping[int, Peer], members: Members | None = None) -> None:
        super().__init__(peers)
        self.members = members
        self.neighbours = [*peers]
        """those with which this worker opens exchanges"""
        self.in_trees: dict[int, Peer] = {}
        """without `members`: other workers that are next to this one in the tree of a mean"""
        self.removed: set[int] = set()
        """workers whose machines the user has removed from the run"""
        self._former: dict[int, Peer] = {}  # whose exchanges go on with the next number

    def add(self, worker: int, now_s: float) -> Peer:
        """Return the peer with this number, which becomes one now if it is none."""
        if worker not in self:
            self[worker] = self._former.pop(worker, Peer(worker, now_s))
            self[worker].expect_answer(now_s)
        return self[worker]

    def remove(self, worker: int) -> Peer:
        self._former[worker] = self.pop(worker)
        return self._former[worker]

    def is_dead(self, worker: int) -> bool:
        """Return whether another worker counts as dead. With `members`, it need not be a peer."""
        return (
            self[worker].state == "dead" if self.members is None else worker in self.members.absent
        )

    def is_there(self, worker: int) -> bool:
        """Return whether another worker is known to be alive, and is not even suspected."""
        if self.members is None:
            return worker in self and self[worker].is_connected
        is_well = self.members.record_of(worker).health is Health.ALIVE
        return is_well and worker not in self.members.absent

    def unreached(self, workers: Iterable[int]) -> list[int]:
        """Return those of the `workers` that were in the run, and may be running elsewhere."""
        if self.members is None:
            return sorted(k for k in workers if not (k in self and self[k].gone))
        known = {*self.members.others} - {*self.members.having(Health.GONE)}
        return sorted(known.intersection(workers))

    def epochs(self) -> dict[int, int]:
        """Return all other workers that this one knows of, each with its latest epoch."""
        if self.members is None:
            return {worker: peer.epoch for worker, peer in self.items()}
        return {worker: self.members.record_of(worker).epoch for worker in self.members.others}

    def towards(self, worker: int) -> int | None:
        """Return `worker` if it is a living peer, or else the one that has brought its record."""
        entry = self.members and self.members.entries.get(worker)
        ways = [worker, entry.source] if entry else [worker]
        return next((each for each in ways if each in self and self[each].state == "alive"), None)

    @property
    def suspended(self) -> set[int]:
        """The neighbours that are silent or dead."""
        return {peer.id for peer in self.values() if peer.state in ("silent", "dead")}

    def state(self) -> dict[int, Any]:
        """Return what a checkpoint stores."""
        return self._former | self

    def restore(self, state: Mapping[int, Any]) -> None:
        """Restore epochs and exchanges. Connections have to be made again."""
        for key, stored in state.items():
            answers = dict(stored["answers"])
            answers["answered"] = set(answers["answered"])
            answers["last_s"] = -math.inf
            peer = self.setdefault(key, Peer(key, 0.0))
            peer.epoch = stored["epoch"]
            peer.seq = stored["seq"]
            peer.answers = ReplyCache(**answers)
            peer.state = "dead" if stored["state"] == "dead" else "expected"
