"""What the code about peers knows of a method: the events that it is told, and its exchanges."""

from collections.abc import Collection
from typing import Protocol

from decent.worker.checkpoint import CheckpointedComponent
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m

MERGING = "merging"
"""the reason for which a worker refuses all further exchanges"""


class PeerEvents(Protocol):
    """What a method is told about other workers, and what it says of its own needs."""

    @property
    def is_joining(self) -> bool:
        """True while this worker has no parameters."""

    def edges(self) -> set[int]:
        """Return the peers with which this worker can exchange."""

    def peers_in_exchanges(self) -> Collection[int]:
        """Return the peers with which this worker has opened an exchange."""

    def peers_in_means(self) -> set[int]:
        """Return the workers next to this one in the trees of open means."""

    def on_edge_added(self, peer: Peer) -> None:
        """Prepare for exchanges with `peer`."""

    def on_edge_dropped(self, peer: Peer) -> None:
        """Free what exchanges with `peer` need. None is open, unless the peer is dead."""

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
