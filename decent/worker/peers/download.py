"""How a worker reads the parameters of its peers, if it has none or its own are behind.

An exchange with coefficients of 0 would not do: it would pass through the codec, and with DADAO it
would send something other than the parameters.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from decent.worker.context import Context
from decent.worker.flow import ChunkStream, SendWindow
from decent.worker.peers.peer import Peers
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m

GATHER_S = 0.5
"""the time in which a newcomer hears of others that have come with it"""
LEAST_WINDOW = 6
"""rounded chunks in flight, so that a download gets its share of a link that gossip fills"""


def send_parameters(
    context: Context, slots: Slots, request: m.Show, copy: Callable[[int], Array]
) -> None:
    """Send the requested chunk of the parameters. `copy` returns its values, or their code."""
    if 0 <= request.chunk < slots.chunks:
        context.before_use(request.chunk, True)
        slots.drift(request.chunk, context.time)
        payload = copy(request.chunk)
        context.send(
            request.src,
            m.Rounded if payload.dtype == np.uint8 else m.Shown,
            payload,
            chunk=request.chunk,
            asked_s=request.asked_s,
            steps=context.clock.steps,
        )


@dataclass
class ParameterDownload:
    """Reads the parameters from the first of `peers` that has some, or `from_all` at once.

    That changes nothing at a peer. It goes chunk by chunk, and each chunk is as it is when it is
    requested. Until `done` is called with (vector, steps), this worker exchanges nothing.
    """

    slots: Slots
    context: Context
    peers: Peers
    done: Callable[[Array, int], None]
    from_all: bool = False
    in_turns: bool = False
    """whether no more newcomers read at once than members have a model. Each then helps the next"""
    _sources: dict[int, ChunkStream] = field(default_factory=dict)
    _dropped_s: dict[int, float] = field(default_factory=dict)  # when a source was given up
    _end_s: float = math.inf  # when to give up, unless a peer has a model
    _begin_s: float = math.inf
    _steps: int = 0

    def __post_init__(self) -> None:
        self._vector = np.empty_like(self.slots.array[0])
        self._queue = deque(range(self.slots.chunks))  # those that no source was asked for

    def poll(self) -> None:
        """Request the next chunks of the model, and retry those that have timed out."""
        now_s = self.context.now_s
        if self.in_turns and any(map(self._can_send, self.peers)):
            self._begin_s = min(self._begin_s, now_s + GATHER_S)
        if self._waits_for_turn:
            self._end_s = math.inf
            return
        if self.context.staleness.has_model or any(map(self._has_model, self.peers)):
            self._end_s = math.inf  # chunks may wait long behind other traffic
        self._end_s = min(self._end_s, now_s + self.context.limits.start_s)
        if now_s >= self._end_s:
            self.context.fail_without_model()
        for worker in [each for each in self._sources if not self._can_send(each)]:
            self._give_up(worker)
        self._add_sources()
        for worker, stream in list(self._sources.items()):
            asked = {*stream.in_flight}
            chunks = [*stream.chunks_to_send()]
            # A peer without usable parameters answers probes, but no requests.
            if asked.intersection(chunks) and (self.from_all or not stream.answered):
                self._give_up(worker)
                continue
            for chunk in chunks:
                self.context.send(
                    worker, m.Show, chunk=chunk, asked_s=now_s, may_round=self.from_all
                )

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next, apart from heartbeats."""
        if self._waits_for_turn:
            return self._begin_s if self.context.now_s < self._begin_s else math.inf
        return min([self._end_s, *(each.next_s() for each in self._sources.values())])

    @property
    def _waits_for_turn(self) -> bool:
        members = self.peers.members
        if members is None or not self.in_turns:
            return False
        if self.context.now_s < self._begin_s < math.inf:
            return True
        joining = members.joining - members.absent
        return 0 < members.count - len(joining) <= sum(each < self.context.me for each in joining)

    def _can_send(self, worker: int) -> bool:
        """In gossip any model will do, because a newcomer has no weight until it has caught up."""
        is_usable = self.from_all or not self.context.is_peer_behind(worker)
        return is_usable and self._has_model(worker)

    def _has_model(self, worker: int) -> bool:
        members = self.peers.members
        is_joining = members is not None and worker in members.joining
        is_joining |= self.context.staleness.lacks_model(worker)
        return worker in self.peers and self.peers[worker].is_connected and not is_joining

    def _add_sources(self) -> None:
        for worker in sorted(self.peers, key=lambda each: self._dropped_s.get(each, -math.inf)):
            is_wanted = worker not in self._sources if self.from_all else not self._sources
            if is_wanted and self._can_send(worker):
                stream = self._sources[worker] = self.peers[worker].stream(self.context)
                stream.queue = self._queue
                if self.from_all:
                    stream.window = SendWindow(LEAST_WINDOW, least=LEAST_WINDOW)

    def _give_up(self, worker: int) -> None:
        self._dropped_s[worker] = self.context.now_s
        self._queue.extend(self._sources.pop(worker).in_flight)
        if not self.from_all:  # the next peer's model may be far from this one's
            self._queue = deque(range(self.slots.chunks))

    def receive(self, shown: m.Shown | m.Rounded, payload: Array) -> None:
        """Store a chunk, and finish after the last one."""
        chunk = shown.chunk
        stream = self._sources.get(shown.src)
        if stream is None or chunk not in stream.in_flight:
            return
        if payload.size != self.slots.size(chunk) or not np.isfinite(payload).all():
            return
        stream.on_reply(chunk, shown.asked_s)
        self._vector[self.slots.slice_of(chunk)] = payload
        self._steps = max(self._steps, shown.steps)
        if not self.context.staleness.has_model:
            self.context.staleness.on_downloaded(chunk, shown.standing)
        if not (self._queue or any(each.in_flight for each in self._sources.values())):
            self.done(self._vector, self._steps)
