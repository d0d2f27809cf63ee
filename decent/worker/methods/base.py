"""The interface of the averaging methods, with their shared code for meetings and the merge."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from decent.dynamics import Dynamics
from decent.schedule import Schedule
from decent.topology import Topology
from decent.topology.healing import HealingGraph
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.means.meetings import MEETINGS, Meetings
from decent.worker.means.merges import FinalAllReduces, RunningMeans
from decent.worker.means.reduction import FIRST_MEAN, TreeAllReduce
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.departure import Departure
from decent.worker.peers.events import MERGING, EdgeExchanges
from decent.worker.peers.peer import Peer, Peers
from decent.worker.progress import ProgressTracker
from decent.worker.setup import RunSettings
from decent.worker.slots import SLICE, Array
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

LEAST_WEIGHT = 1e-9
"""of a worker without a part of the batch, so that a mean of only such workers is defined"""


@dataclass(frozen=True)
class WorkerParts:
    """The parts of a worker that its averaging method uses."""

    context: Context
    topology: Topology
    graph: Topology | HealingGraph
    """what becomes of the `topology` when workers come and go"""
    dynamics: Dynamics
    schedule: Schedule
    settings: RunSettings
    mixer: ChunkMixer
    peers: Peers
    progress: ProgressTracker
    wait: StepWait
    on_model: Callable[..., None]
    """is called with a peer's steps and, unless they are loaded already, its parameters"""


class AveragingMethod(ABC):
    """One worker's side of a way to average: `exchanges` on edges, and `means` over all workers."""

    def __init__(
        self,
        parts: WorkerParts,
        exchanges: EdgeExchanges,
        means: RunningMeans,
        encoding: Callable[[], MeanEncoding],
    ) -> None:
        self.parts = parts
        self.context = parts.context
        self.slots = slots = parts.mixer.slots
        self.exchanges = exchanges
        self.means = means
        self.identity: dict[str, str] = {}
        """what else has to be equal at all workers"""
        self.expects_restored = False
        self.meetings = Meetings(
            parts.context,
            parts.graph,
            parts.peers,
            parameters=slots.array[0],
            progress=parts.progress,
            weight=self.weight,
            encoding=encoding,
        )
        self.reductions = FinalAllReduces(
            parts.context,
            parts.graph,
            parts.peers,
            freeze=slots.settle_momentum if parts.settings.merges_at_rest else slots.freeze,
            means=means,
            meetings=self.meetings,
            prepare=self.prepare_merge,
        )

    # the model

    @property
    @abstractmethod
    def is_joining(self) -> bool:
        """True while this worker has no parameters, and reads those of a peer."""

    @abstractmethod
    def begin_download(self) -> None:
        """Read the parameters from peers that have some."""

    @abstractmethod
    def skip_download(self) -> None:
        """Stop reading the parameters, because only the result of the merge is still of use."""

    @abstractmethod
    def start(self) -> None:
        """Begin with the present parameters, unless others are being read."""

    def on_restored(self) -> None:
        """Forget what was under way, because a script has replaced the parameters."""
        self.expects_restored = False
        self.means.on_restored()

    @property
    @abstractmethod
    def synchronised_step(self) -> int:
        """See `Worker.synchronised_step`."""

    def common_pieces(self) -> Iterator[tuple[int, Array]]:
        """Yield each piece of the workers' common model with its start."""
        result = self.meetings.result
        vector = self.slots.array[0] if result is None else result
        for start in range(0, vector.size, SLICE):
            yield start, vector[start : start + SLICE]

    def weight(self) -> float:
        """Return the weight of this worker's model in an exchange of gossip, or in a meeting."""
        return self.means.weight

    def exchanges_made(self) -> float:
        """Return how often each parameter was exchanged or averaged so far."""
        return self.context.stats.values_mixed / self.slots.values + self.context.stats.means

    def progress_of_mean(self) -> tuple[float, float]:
        """Return how much has arrived of a mean that training waits for, and the time left."""
        means = [*self.meetings.values(), *self.reductions.values()]
        return max((each.attempt.progress() for each in means), default=(0.0, 0.0))

    # time

    def on_ready(self) -> None:
        """Leave the first step out of all timings, because it may include a long wait."""
        self.parts.progress.skip_step_timing()

    @abstractmethod
    def next_use(self, next_contact: float) -> float:
        """Return the local time at which the parameters are needed next."""

    def contact(self, peer: int) -> None:
        """Act on a contact of the schedule."""
        self.exchanges.start(self.parts.peers[peer])

    def poll(self) -> None:
        """Send what is due of the exchanges."""
        self.exchanges.poll()

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        return self.exchanges.next_s()

    # messages

    def receive(self, peer: Peer, packet: m.Packet) -> None:
        """Handle a neighbour's message. Those of other methods are ignored."""
        if isinstance(packet.message, m.ExchangeMessage):
            self.exchanges.receive(peer, packet, self._reason_to_decline(peer.id))

    def _reason_to_decline(self, peer: int) -> str:
        """Return why this worker takes part in no exchange with `peer` now, or an empty text."""
        if self.reductions.started:
            return MERGING
        return "joining" if self.is_joining or self.expects_restored else ""

    def receive_from_tree(self, message: m.ReduceMessage, payload: Array | None) -> None:
        """Handle a message of a mean over all workers."""
        if message.round >= FIRST_MEAN:
            return
        if message.round not in MEETINGS:
            self.reductions.receive(message, payload)
        elif not self.reductions.started or self.meetings.is_open:  # for which the merge waits
            self.meetings.receive(message, payload)
        elif not isinstance(message, m.Close):  # a worker that has returned would wait for ever
            self.context.send(message.src, m.Close, round=message.round, dead=message.dead)

    # see `PeerEvents`

    def edges(self) -> set[int]:
        return {*self.parts.peers}

    def peers_in_exchanges(self) -> Collection[int]:
        return self.exchanges.open

    def peers_in_means(self) -> set[int]:
        return {peer for trees in self.reductions.open_trees() for peer in trees.all_peers()}

    def on_edge_added(self, peer: Peer) -> None:
        self.context.trace("edge added", peer=peer.id)

    def on_edge_dropped(self, peer: Peer) -> None:
        self.context.trace("edge dropped", peer=peer.id)

    def on_joined(self, peer: Peer) -> None:
        self.reductions.tell_excluded(peer.id)

    def on_restarted(self, peer: Peer) -> None:
        self.exchanges.abandon_all(peer, "the peer has restarted")
        self.exchanges.forget(peer.id)
        self.means.exclude({peer.id})
        self.meetings.exclude({peer.id})
        self.reductions.on_restarted(peer)

    def on_silent(self, worker: int) -> None:
        self.means.on_silence(worker)

    def on_lost(self, worker: int) -> None:
        self.context.staleness.forget(worker, is_lost=True)
        if worker in self.parts.peers:
            self.exchanges.abandon_all(self.parts.peers[worker], "the peer is dead")
        self.reductions.exclude({worker})

    # the end

    @abstractmethod
    def depart(self, departure: Departure, within_s: float) -> None:
        """Begin to hand this worker's progress to its neighbours."""

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set the weight, the compression and the outlier report of the final `merge`."""
        self.means.prepare_merge(merge)
