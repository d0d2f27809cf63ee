"""A modelled network for simulations, with latency, bandwidth, jitter, loss and other faults.

A message of B bytes from i to j is sent when the link is free, takes B/bandwidth to send, and then
the link's latency to arrive. Heartbeats and receipts have a connection of their own and do not
queue, nor does the greeting on a new one. Every random choice is drawn from a stream named by the
link, so a run is the same to the bit for the same seed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from decent.schedule import stream
from decent.topology import Link, Topology
from decent.worker import Packet
from decent.worker.wire.messages import Hello, checksum, uses_side_channel

if TYPE_CHECKING:
    from decent.config import Config

HEADER_BYTES = 100
"""The approximate size of a header on the wire."""


@dataclass
class Network:
    """Simulated links between workers, with latency, bandwidth, jitter and packet loss.

    Pairs without an edge have the link `default`, and links without a bandwidth have that of
    `default`.
    """

    topology: Topology
    default: Link = field(default_factory=lambda: Link(0.0))
    seed: int = 0
    jitter: float = 0.0  # standard deviation of the latency's logarithm, if the link has none
    loss: float = 0.0  # share of messages that are lost, if the link has no own value
    duplicate: float = 0.0  # share of messages that arrive twice
    corrupt: float = 0.0  # share of payloads with a flipped bit
    uplink_bps: float | None = None  # of each worker, which all its links share
    header_bytes: int = HEADER_BYTES
    cut: set[frozenset[int]] = field(default_factory=set)  # links on which all messages are lost
    bytes_carried: int = 0
    _free_s: dict[Hashable, float] = field(default_factory=dict)
    _streams: dict[tuple[int, int], np.random.Generator] = field(default_factory=dict)
    bottlenecks: Callable[[int, int], Iterable[tuple[Hashable, float]]] = lambda src, dst: ()
    """returns the name and the bits per second of each further queue between two workers"""

    @classmethod
    def of(cls, config: Config, topology: Topology) -> Network:
        """Return the network of a simulation, with the default link of its `[simulation]`."""
        table = config.simulation
        bandwidth_bps = None if table.bandwidth_mbps is None else 1e6 * table.bandwidth_mbps
        default = Link(table.latency_s, bandwidth_bps)
        return cls(topology, default, config.seed, table.jitter, table.loss)

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        """Send `packet` and return the times at which it arrives: one, none or two."""
        pair = (packet.message.src, packet.message.dst)
        rng = self._random_stream(pair)
        link = self.link(pair)
        loss = link.loss or self.loss
        jitter = link.jitter or self.jitter
        sent_s = self._transmission_end_s(pair, packet, now_s)
        copies = 1
        if self.duplicate and rng.random() < self.duplicate:
            copies += 1
        if frozenset(pair) in self.cut or (loss and rng.random() < loss):
            copies -= 1
        arrivals = []
        for _ in range(copies):
            factor = float(np.exp(jitter * rng.normal())) if jitter else 1.0
            arrivals.append(sent_s + link.latency_s * factor)
        return arrivals

    def carried(self, packet: Packet) -> Packet:
        """Return `packet` as it arrives: unchanged, or with one bit of its payload flipped."""
        if not self.corrupt or packet.payload is None:
            return packet
        rng = self._random_stream((packet.message.src, packet.message.dst))
        if rng.random() >= self.corrupt:
            return packet
        payload = packet.payload.copy()
        payload.view(np.uint8)[rng.integers(payload.nbytes)] ^= 1 << rng.integers(8)
        return packet._replace(payload=payload, check=packet.check or checksum(packet.payload))

    def link(self, pair: tuple[int, int]) -> Link:
        index = self.topology.edge_index.get((min(pair), max(pair)))
        if self.topology.links is None or index is None:
            return self.default
        return self.topology.links[index]

    def _transmission_end_s(self, pair: tuple[int, int], packet: Packet, now_s: float) -> float:
        """Return the time at which the last byte is sent; packets of a link wait in a queue."""
        size = packet.nbytes + self.header_bytes
        self.bytes_carried += size
        bandwidth = self.link(pair).bandwidth_bps or self.default.bandwidth_bps
        sent_s = now_s
        uplink = (pair[0], -1), self.uplink_bps
        for queue, bps in (uplink, (pair, bandwidth), *self.bottlenecks(*pair)):
            if bps is None:
                continue
            if uses_side_channel(packet.message) or isinstance(packet.message, Hello):
                sent_s += 8 * size / bps
            else:
                sent_s = max(sent_s, self._free_s.get(queue, 0.0)) + 8 * size / bps
                self._free_s[queue] = sent_s
        return sent_s

    def _random_stream(self, pair: tuple[int, int]) -> np.random.Generator:
        if pair not in self._streams:
            self._streams[pair] = stream(self.seed, "link", *pair)
        return self._streams[pair]
