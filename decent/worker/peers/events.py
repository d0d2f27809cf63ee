"""What the code about peers knows of a method: the events that it is told, and its exchanges."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from decent.worker.checkpoint import CheckpointedComponent
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m


class PeerEvents(Protocol):
    """What a method is told about other workers."""

    def on_joined(self, peer: Peer) -> None:
        """Note that `peer` has greeted this worker, perhaps not for the first time."""

    def on_restarted(self, peer: Peer) -> None:
        """Note that a new process has replaced `peer`, and remembers nothing."""

    def on_silent(self, worker: int) -> None:
        """Note that `worker` has not been heard for a while."""

    def on_lost(self, worker: int) -> None:
        """Go on without `worker`, which need not be a neighbour."""


class EdgeExchanges(CheckpointedComponent, Protocol):
    """One worker's exchanges with its neighbours: of whole models, or in one bit."""

    mixing: ChunkMixer
    peers: Mapping[int, Peer]

    @property
    def open(self) -> Collection[int]:
        """The peers with which an exchange is under way."""

    def start(self, peer: Peer) -> None: ...
    def poll(self) -> None: ...
    def next_s(self) -> float: ...
    def receive(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None: ...
    def abandon_all(self, peer: Peer, reason: str) -> None: ...
    def forget(self, peer: int) -> None: ...
    def close(self) -> None: ...
