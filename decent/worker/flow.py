"""Flow control of chunks to one peer: how many are in flight, and when one is sent again.

Everything that crosses a link in chunks uses this: exchanges, the merge, and the parameters that a
returning worker reads from a neighbour. Every reply
repeats the time of the request that it answers (as in RFC 7323). So each reply is a measurement,
even if the chunk was requested several times. Units are seconds and chunks.

**Round trip.** As in TCP (RFC 6298), except for ½·mean: chunks can be so large that one more in a
queue is far beyond the deviation.

    first sample R     mean ← R,   deviation ← R/2
    further samples    deviation ← ¾·deviation + ¼·|mean − R|,   mean ← ⅞·mean + ⅛·R
    timeout            mean + max(minimum, ½·mean, 4·deviation)
    after idle time    COLD · the smallest sample more, up to a maximum

**Window.** Assume that a chunk was sent as the w-th in flight, and its reply took R. Then the link
carries w/R chunks per second (Little's law). R₀ is the time that a chunk takes if it waits for no
other chunk. The window becomes GAIN · w·R₀/R + MORE. R₀ is the smallest time in this exchange and
the previous one, because routes change, plus SPREAD mean deviations. The window shrinks more slowly
than it grows, because a chunk can be late for other reasons than a queue.

**Loss.** Links keep the order of messages, so a chunk counts as lost

    after a timeout              if a chunk that was sent later has been answered
    after a timeout of silence   otherwise, and only the oldest one: one chunk probes for all

On a slow link it is more likely to be in a queue. So a stream that knows its peer sends only a
small `Probe` at that time, and the chunk if it still has no reply when the probe is answered.

A fixed window would suit only one link: twelve chunks of 128 KiB, right for 100 Mbit/s and 80 ms,
are a second's queue at 10 Mbit/s and a seventh of what 1 Gbit/s carries.

A chunk is a twentieth of the values on one machine, between 512 KiB and 4 MiB, and 128 KiB on
links, because everything else waits while a chunk is sent.
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from decent.worker.codes.codecs import EncodedChunk
from decent.worker.context import Context, Limits
from decent.worker.wire.messages import Probe

COLD = 10
"""round trips that TCP may need after idle time to send a chunk and its reply: the amount that it
sends at once doubles, starting with about 14 KiB"""
GAIN = 1.2
MORE = 0.3
SHRINK = 0.25
SPREAD = 2.5
FIRST_WINDOW = 4.0
MIN_WINDOW = 2
"""chunks in flight: one on the way there, one on the way back"""


@dataclass
class RoundTrip:
    """The measured time to one peer and back. `mean_s` is None until the peer has answered."""

    mean_s: float | None = None
    deviation_s: float = 0.0
    least_s: float = math.inf
    repeats: int = 0  # overdue chunks since the last reply to a chunk or a probe
    chunk_s: float = 0.0  # how long recent chunks have taken, or have been overdue

    def measure(self, sample_s: float) -> None:
        """Add one measurement."""
        self.repeats = 0
        sample_s = max(0.0, sample_s)
        self.least_s = min(self.least_s, sample_s)
        if self.mean_s is None:
            self.mean_s = sample_s
            self.deviation_s = sample_s / 2
        else:
            self.deviation_s += (abs(self.mean_s - sample_s) - self.deviation_s) / 4
            self.mean_s += (sample_s - self.mean_s) / 8

    def timeout_s(self, limits: Limits, cold: bool = False) -> float:
        """Return how long to wait for a reply. It is longer if the connection may be `cold`."""
        mean_s = self.mean_s or 0.0
        timeout_s = mean_s + max(limits.retry_least_s, mean_s / 2, 4 * self.deviation_s)
        if cold and self.least_s < math.inf:
            timeout_s += min(limits.retry_most_s, COLD * self.least_s)
        return timeout_s

    def next_timeout_s(self, timeout_s: float, limits: Limits) -> float:
        """Return how long to wait after `timeout_s` has passed without a reply."""
        return min(2 * timeout_s, max(limits.retry_most_s, self.timeout_s(limits)))


@dataclass
class SendWindow:
    """The number of chunks that may be in flight to one peer, over all exchanges with it.

    If `fixed` is true, no link lies between the two, and the window is always `limits.window`.
    """

    size: float = FIRST_WINDOW
    fixed: bool = False
    least: int = MIN_WINDOW
    _least_s: float = math.inf  # R₀ in this exchange
    _before_s: float = math.inf  # R₀ in the previous exchange

    def begin(self) -> None:
        """Start a new measurement of the minimum round-trip time, for the next exchange."""
        if self._least_s < math.inf:
            self._before_s = self._least_s
            self._least_s = math.inf

    def open(self, answered: int, limits: Limits) -> int:
        """Return how many chunks may be in flight after `answered` replies in this exchange.

        It begins with half a window, because a whole one at once would queue before the link.
        """
        if self.fixed:
            return limits.window
        whole = self._size_in_chunks(limits)
        half = min(limits.window, max(self.least, whole // 2))
        return min(whole, half + answered)

    def is_full(self, in_flight: int, limits: Limits) -> bool:
        """Return whether the chunks in flight fill the congestion window.

        Only then do replies adjust its size.
        """
        return not self.fixed and in_flight >= self._size_in_chunks(limits)

    def on_round_trip(
        self, position: int, full: bool, took_s: float, deviation_s: float, limits: Limits
    ) -> None:
        """Adjust the window's size to the round-trip time of a reply.

        The chunk was sent as number `position` in flight and took `took_s`. `full` tells whether it
        filled the window, and `deviation_s` is the mean deviation of such times.
        """
        took_s = max(0.0, took_s)
        self._least_s = min(self._least_s, took_s)
        if not full:
            return
        noise_s = max(0.0, deviation_s - took_s / position / 2)  # our own queues vary by a chunk
        empty_s = min(self._least_s, self._before_s) + SPREAD * noise_s
        share = empty_s / took_s if took_s > empty_s else 1.0
        change = (GAIN * position * share + MORE - self.size) / self.size
        size = self.size + change * (1 if change > 0 else SHRINK)
        self.size = min(limits.window, max(self.least, size))

    def _size_in_chunks(self, limits: Limits) -> int:
        return min(limits.window, max(self.least, round(self.size)))


@dataclass
class ChunkInFlight:
    """A chunk that was sent and is not answered yet. `sent` is its content in an exchange."""

    sent: EncodedChunk | None
    sent_s: float
    retry_at_s: float
    timeout_s: float
    position: int = 1  # number of chunks in flight, including this one
    full: bool = False  # whether this chunk filled the window
    is_probed: bool = False


@dataclass
class ChunkStream:
    """A flow-controlled queue of chunks to send to one peer, with retransmission."""

    context: Context
    round_trip: RoundTrip
    window: SendWindow
    queue: deque[int] = field(default_factory=deque)
    in_flight: dict[int, ChunkInFlight] = field(default_factory=dict)  # oldest first
    answered: int = 0
    to: int | None = None  # the peer, if it is probed
    has_receipts: bool = False  # in the place of replies with a payload
    _latest_sent_s: float = -math.inf  # when the latest of the answered chunks was sent
    _latest_reply_s: float = -math.inf

    def __post_init__(self) -> None:
        self.window.begin()

    @property
    def open(self) -> bool:
        """Whether a chunk is waiting and may be sent."""
        room = self.window.open(self.answered, self.context.limits) - len(self.in_flight)
        return bool(self.queue) and room > 0

    def chunks_to_send(self) -> Iterator[int]:
        """Yield the chunks to send now, and count them as sent."""
        yield from self.overdue_chunks()
        while self.open:
            chunk = self.queue.popleft()
            self.on_sent(chunk)
            yield chunk

    def next_s(self) -> float:
        """Return the time at which the next chunk has to be sent or retransmitted."""
        return -math.inf if self.open else self.retry_at_s()

    def on_sent(self, chunk: int, sent: EncodedChunk | None = None) -> None:
        """Note that `chunk` is sent now for the first time."""
        now_s = self.context.now_s
        limits = self.context.limits
        position = len(self.in_flight) + 1
        timeout_s = self.round_trip.timeout_s(limits, cold=not self.answered)
        full = self.window.is_full(position, limits)
        retry_at_s = now_s + self._patience_s(timeout_s)
        self.in_flight[chunk] = ChunkInFlight(sent, now_s, retry_at_s, timeout_s, position, full)

    def _patience_s(self, timeout_s: float) -> float:
        """Limit the wait before a probe, because a round trip may have included an outage."""
        if self.to is None:
            return timeout_s
        return min(timeout_s, 2 * self.context.limits.retry_most_s)

    def overdue_chunks(self) -> Iterator[int]:
        """Yield the chunks to send again. The timeout doubles each time, up to a limit."""
        now_s = self.context.now_s
        for chunk in [chunk for chunk, due_s in self._chunks_to_resend() if due_s <= now_s]:
            flight = self.in_flight[chunk]
            self.round_trip.chunk_s = max(self.round_trip.chunk_s, now_s - flight.sent_s)
            if not self._is_lost(flight):  # else its probe has counted
                self.round_trip.repeats += 1
                flight.timeout_s = self.round_trip.next_timeout_s(
                    flight.timeout_s, self.context.limits
                )
            flight.retry_at_s = now_s + self._patience_s(flight.timeout_s)
            if self.to is None or self._is_lost(flight):
                flight.sent_s = now_s
                flight.is_probed = False
                self.context.stats.repeated += 1
                yield chunk
            else:
                flight.is_probed = True
                self.context.send(
                    self.to, Probe, asked_s=now_s, answer=False, for_receipts=self.has_receipts
                )

    def _is_lost(self, flight: ChunkInFlight) -> bool:
        if self.to is None or not flight.is_probed:
            return False
        return flight.sent_s < self.context.probed_s.get((self.to, self.has_receipts), -math.inf)

    def _chunks_to_resend(self) -> Iterator[tuple[int, float]]:
        """Yield the chunks that may be lost, and when to send them again."""
        for position, (chunk, flight) in enumerate(self.in_flight.items()):
            if self._is_lost(flight):
                yield chunk, self.context.now_s
            elif flight.sent_s < self._latest_sent_s:
                yield chunk, flight.retry_at_s
            elif position == 0:
                silent_until_s = self._latest_reply_s + self._patience_s(flight.timeout_s)
                yield chunk, max(flight.retry_at_s, silent_until_s)

    def on_reply(self, chunk: int, asked_s: float) -> ChunkInFlight | None:
        """Note the reply to the request for `chunk` that was sent at `asked_s`. Return None if the
        chunk was answered before."""
        flight = self.in_flight.pop(chunk, None)
        if flight is not None:
            limits = self.context.limits
            took_s = self.context.now_s - asked_s
            self.round_trip.measure(took_s)
            self.round_trip.chunk_s = max(took_s, self.round_trip.mean_s or 0.0)
            deviation_s = self.round_trip.deviation_s
            self.window.on_round_trip(flight.position, flight.full, took_s, deviation_s, limits)
            self.answered += 1
            self._latest_sent_s = max(self._latest_sent_s, asked_s)
            self._latest_reply_s = self.context.now_s
        return flight

    def retry_at_s(self) -> float:
        """Return the time when the next chunk has to be sent again, or inf."""
        return min((due_s for _, due_s in self._chunks_to_resend()), default=math.inf)


class SlidingStream(ChunkStream):
    """A stream to a peer that stores at most `limits.window` chunks from the first in flight on."""

    @property
    def open(self) -> bool:
        """Whether the next chunk fits into that sliding window too."""
        first = min(self.in_flight, default=math.inf)
        return super().open and self.queue[0] - first < self.context.limits.window
