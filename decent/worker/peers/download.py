"""How a worker without a checkpoint gets its parameters: it reads them from a neighbour."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from decent.errors import RuntimeFault
from decent.worker.context import Context
from decent.worker.flow import ChunkStream
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array, Slots
from decent.worker.wire import messages as m

MUTE = 3
"""times `retry_s` that a neighbour may send nothing before another one is asked"""


def send_parameters(
    context: Context, slots: Slots, request: m.Show, copy: Callable[[int], Array]
) -> None:
    """Send the requested chunk of the parameters. `copy` returns the values of a chunk."""
    if 0 <= request.chunk < slots.chunks:
        context.before_use(request.chunk, True)
        slots.drift(request.chunk, context.time)
        context.send(
            request.src,
            m.Shown,
            copy(request.chunk),
            chunk=request.chunk,
            asked_s=request.asked_s,
            steps=context.clock.steps,
        )


@dataclass
class ParameterDownload:
    """Reads the parameters from the first of `peers` that has some.

    That changes nothing at the peer. It goes chunk by chunk, and each chunk is as it is when it is
    requested. Until `done` is called with (vector, steps), this worker exchanges nothing.
    """

    slots: Slots
    context: Context
    peers: Mapping[int, Peer]
    done: Callable[[Array, int], None]
    _source: Peer | None = None
    _stream: ChunkStream | None = None
    _mute_s: float = math.inf  # when to try another source, if this one has sent nothing
    _end_s: float = math.inf  # when to give up

    def __post_init__(self) -> None:
        self._vector = np.empty_like(self.slots.array[0])

    def poll(self) -> None:
        """Request the next chunks of the model, and retry those that have timed out."""
        limits = self.context.limits
        self._end_s = min(self._end_s, self.context.now_s + limits.start_s)
        if self.context.now_s >= self._end_s:
            message = (
                f"worker {self.context.me} found no neighbour in {limits.start_s:g} s that sends "
                "it a model to begin with. Check that others train, and start it again"
            )
            self.context.fail(RuntimeFault(message))
        alive = self._source is not None and self._source.state == "alive"
        if not alive or self.context.now_s >= self._mute_s:
            self._choose_source()
        if self._source is not None and self._stream is not None:
            for chunk in self._stream.chunks_to_send():
                self.context.send(self._source.id, m.Show, chunk=chunk, asked_s=self.context.now_s)

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        retry_s = math.inf if self._stream is None else self._stream.next_s()
        return min(retry_s, self._mute_s, self._end_s)

    def _choose_source(self) -> None:
        """Switch the download to the next live neighbour. One without parameters sends nothing."""
        met = [
            peer
            for peer in self.peers.values()
            if peer.is_handshake_complete and peer.state == "alive"
        ]
        self._mute_s = math.inf
        if not met:
            self._source = None
            return
        position = met.index(self._source) + 1 if self._source in met else 0
        self._source = met[position % len(met)]
        self._mute_s = self.context.now_s + MUTE * self.context.limits.retry_s
        self._stream = self._source.stream(self.context, range(self.slots.chunks))

    def receive(self, shown: m.Shown, payload: Array) -> None:
        """Store a chunk, and finish after the last one."""
        source = self._source
        stream = self._stream
        if source is None or stream is None or shown.src != source.id:
            return
        span = self.slots.slice_of(shown.chunk)
        if payload.size != span.stop - span.start or not np.isfinite(payload).all():
            return
        if stream.on_reply(shown.chunk, shown.asked_s) is not None:
            self._vector[span] = payload
            self._mute_s = math.inf
        if not stream.queue and not stream.in_flight:
            self.done(self._vector, shown.steps)
