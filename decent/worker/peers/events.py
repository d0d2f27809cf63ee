"""What becomes of a worker's exchanges and means when its peers come and go."""

from collections.abc import Callable, Collection
from typing import Protocol

from decent.worker.checkpoint import CheckpointedComponent
from decent.worker.means.merges import FinalAllReduces
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.peer import Peer
from decent.worker.wire import messages as m

MERGING = "merging"
"""the reason for which a worker refuses all further exchanges"""


class EdgeExchanges(CheckpointedComponent, Protocol):
    """One worker's exchanges with its neighbours: of whole models, or in one bit."""

    mixing: ChunkMixer

    @property
    def open(self) -> Collection[int]:
        """The peers with which an exchange is under way."""

    def owes_answer(self, peer: int) -> bool:
        """Return whether a request of `peer` has arrived, and its answer waits for the store."""

    def start(self, peer: Peer) -> None: ...
    def poll(self) -> None: ...
    def next_s(self) -> float: ...
    def receive(self, peer: Peer, packet: m.Packet, refusal: str = "") -> None: ...
    def abandon_all(self, peer: Peer, reason: str) -> None: ...
    def forget(self, peer: int) -> None: ...
    def close(self) -> None: ...


class PeerEvents:
    """Tells a method's `exchanges` and `reductions` of other workers."""

    def __init__(
        self, exchanges: EdgeExchanges, reductions: FinalAllReduces, is_joining: Callable[[], bool]
    ) -> None:
        self.exchanges = exchanges
        self.reductions = reductions
        self.is_joining = is_joining
        """returns whether this worker has no parameters yet"""
        self._context = reductions.context
        self._peers = reductions.peers

    def edges(self) -> set[int]:
        """Return the peers with which this worker can exchange."""
        return {*self._peers}

    def on_edge_added(self, peer: Peer) -> None:
        """Prepare for exchanges with `peer`."""
        self._context.trace("edge added", peer=peer.id)

    def on_edge_dropped(self, peer: Peer) -> None:
        """Free what exchanges with `peer` need. None is open, unless the peer is dead."""
        self._context.trace("edge dropped", peer=peer.id)

    def on_restarted(self, peer: Peer) -> None:
        """Note that a new process has replaced `peer`, and remembers nothing."""
        self.exchanges.abandon_all(peer, "the peer has restarted")
        self.exchanges.forget(peer.id)
        self.reductions.on_restarted(peer)

    def on_silent(self, worker: int) -> None:
        self.reductions.means.on_silence(worker)

    def on_lost(self, worker: int) -> None:
        """Go on without `worker`, which need not be a neighbour."""
        self._context.staleness.forget(worker, is_lost=True)
        if worker in self._peers:
            self.exchanges.abandon_all(self._peers[worker], "the peer is dead")
        self.reductions.exclude({worker})
