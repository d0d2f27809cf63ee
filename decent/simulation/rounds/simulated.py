"""The virtual time of a round-based method: steps and messages as in a network simulation.

Each worker has a clock. It waits until its own messages have left and the slowest of those for it
has arrived, as a real process does. So a straggler holds up its neighbours, and these hold up
theirs in the next round. A lost message is sent again after a round trip.
"""

import math

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from decent.config import Config
from decent.errors import ConfigError
from decent.inputs import numbers
from decent.runtime.shared.network_model import HEADER_BYTES
from decent.schedule import stream
from decent.simulation.cluster import step_durations
from decent.simulation.rounds.channel import (
    EncodingChannel,
    Ints,
    Matrix,
    span_sizes,
    weighted_mean,
)
from decent.simulation.rounds.encoding import RowEncoding, numpy_dtype
from decent.topology import Link, Topology
from decent.worker.codes.codecs import Codec
from decent.worker.codes.tensors import Shapes

Floats = NDArray[np.float64]
DRAWN_STEPS = 64
"""durations of steps that are drawn at once for a worker"""


class Clocks:
    """The virtual seconds of each worker, with the stragglers and the links of `config`."""

    def __init__(self, config: Config, topology: Topology) -> None:
        n = topology.n
        self.now_s = np.zeros(n)
        self.steps = np.zeros(n, dtype=np.int64)
        self._topology = topology
        self._table = config.simulation
        self._paces = step_durations(config, n)
        self._step_random = [stream(config.seed, "pace", me) for me in range(n)]
        self._durations_s = np.empty((n, DRAWN_STEPS))
        self._link_random = stream(config.seed, "links")
        self._uplink_bps = math.inf
        if config.exchange.bandwidth is not None:
            self._uplink_bps = 8 * numbers.parse_rate("bandwidth", config.exchange.bandwidth)
        links = [*(topology.links or ()), Link(self._table.latency_s)]
        self._links = np.array([self._properties(link) for link in links])  # the default is last

    def _properties(self, link: Link) -> tuple[float, float, float, float]:
        """Return the latency, bits per second, jitter and loss of a link, with their defaults."""
        if link.loss == 1:
            raise ConfigError(
                "a link loses all messages, so a round-based method would wait for ever",
                remedy="remove its edge from the topology",
            )
        table = self._table
        bps = link.bandwidth_bps or 1e6 * (table.bandwidth_mbps or math.inf)
        return link.latency_s, bps, link.jitter or table.jitter, link.loss or table.loss

    def step(self, workers: Ints) -> None:
        """Advance each of these workers by the duration of its next step."""
        columns = self.steps[workers] % DRAWN_STEPS
        for me in workers[columns == 0].tolist():
            self._durations_s[me] = self._paces[me].draw(self._step_random[me], DRAWN_STEPS)
        self.now_s[workers] += self._durations_s[workers, columns]
        self.steps[workers] += 1

    def send(self, senders: Ints, receivers: Ints, sizes: Ints) -> None:
        """Send messages of these `sizes` in bytes, all at once, and wait for them."""
        links = np.full(len(senders), -1)
        if self._topology.links is not None:
            pairs = np.sort([senders, receivers], axis=0).T.tolist()
            links[:] = [self._topology.edge_index.get((i, j), -1) for i, j in pairs]
        sending_s, travel_s = self._draw_durations_s(links, sizes)
        uplink_s = 8 * np.bincount(senders, sizes, len(self.now_s)) / self._uplink_bps
        sent_s = self.now_s[senders] + np.maximum(sending_s, uplink_s[senders])
        np.maximum.at(self.now_s, senders, sent_s)
        np.maximum.at(self.now_s, receivers, sent_s + travel_s)

    def send_to_all(self, size: int) -> None:
        """Send a message between any two workers, each way; all wait for the slowest."""
        n = len(self.now_s)
        links = np.full(n - 1, -1)
        if self._topology.links is not None:
            has_default = len(self._topology.edges) < n * (n - 1) // 2
            links = np.arange(len(self._topology.edges) + has_default)
        sending_s, travel_s = self._draw_durations_s(links, np.full(len(links), size))
        uplink_s = 8 * (n - 1) * size / self._uplink_bps
        slowest_s = (np.maximum(sending_s, uplink_s) + travel_s).max(initial=0.0)
        self.now_s[:] = self.now_s.max() + slowest_s

    def _draw_durations_s(self, links: Ints, sizes: Ints) -> tuple[Floats, Floats]:
        """Return how long messages on these links take to leave, and then to arrive."""
        latency_s, bps, jitter, loss = self._links[links].T
        repeats = self._link_random.geometric(1 - loss) - 1
        once_s = 8 * (sizes + HEADER_BYTES) / bps
        sending_s = once_s + repeats * (2 * latency_s + once_s)
        return sending_s, latency_s * np.exp(jitter * self._link_random.normal(size=len(links)))


class SimulatedChannel(EncodingChannel):
    """A channel between workers of this process, whose steps and messages advance `clocks`."""

    def __init__(self, clocks: Clocks, codec: Codec, shapes: Shapes = ()) -> None:
        super().__init__(len(clocks.now_s), codec, shapes)
        self.clocks = clocks

    def count_steps(self, workers: Tensor) -> None:
        self.clocks.step(workers.numpy(force=True))

    def _multiply(self, matrix: Matrix, rows: Tensor) -> tuple[Tensor, Tensor]:
        sent, sizes = self.encoding.round_trip(rows)
        self._send(matrix.senders, matrix.receivers, sizes[matrix.senders])
        return sent, matrix.tensor(rows) @ sent

    def _swap(self, edges: Ints, messages: Tensor, encoding: RowEncoding) -> tuple[Tensor, Tensor]:
        sent, sizes = encoding.round_trip(messages)
        self._send(self.ends(edges), self.ends(edges[:, ::-1]), sizes)
        return sent, sent.roll(len(edges), 0)

    def _mean(self, rows: Tensor, shares: Tensor | None, codec: Codec) -> Tensor:
        self.count_mean(rows, codec)
        return _rounded(weighted_mean(_rounded(rows, codec), shares), codec)

    def count_mean(self, rows: Tensor, codec: Codec) -> None:
        """Count the bytes and the time of a mean of `rows`."""
        sizes = codec.message_bytes(1, numpy_dtype(rows)) * span_sizes(rows.shape[1], self.n)
        self.bytes += sizes.sum() - sizes + (self.n - 1) * sizes
        for _ in ("collect", "return"):
            self.clocks.send_to_all(int(sizes.max()))

    def _send(self, senders: Ints, receivers: Ints, sizes: Ints) -> None:
        np.add.at(self.bytes, senders, sizes)
        self.clocks.send(senders, receivers, sizes)


def _rounded(rows: Tensor, codec: Codec) -> Tensor:
    """Return `rows` as they are after `codec`, which rounds each value by itself."""
    if codec.sends_unchanged(numpy_dtype(rows)):
        return rows
    values = rows.reshape(-1).numpy(force=True)
    return rows.new_tensor(codec.encode_request(values).values).view(rows.shape)
