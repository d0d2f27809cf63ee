"""The interface of the averaging methods, with their shared code for meetings and the merge."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from decent.dynamics import Dynamics
from decent.schedule import Schedule
from decent.topology import Topology
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.context import Context
from decent.worker.means.meetings import MEETINGS, Meetings
from decent.worker.means.merges import FinalAllReduces, RunningMeans
from decent.worker.means.reduction import FIRST_MEAN, TreeAllReduce
from decent.worker.means.trees import Graph
from decent.worker.methods.mean_model import MeanModel
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.peers.departure import Departure
from decent.worker.peers.events import MERGING, EdgeExchanges, PeerEvents
from decent.worker.peers.peer import Peer, Peers
from decent.worker.progress import ProgressTracker
from decent.worker.setup import RunSettings
from decent.worker.slots import Array
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

LEAST_WEIGHT = 1e-9
"""of a worker without a part of the batch, so that a mean of only such workers is defined"""


@dataclass(frozen=True)
class WorkerComponents:
    """The components of a worker that its averaging method uses."""

    context: Context
    topology: Topology
    graph: Graph
    """what becomes of the `topology` when workers come and go"""
    dynamics: Dynamics
    schedule: Schedule
    settings: RunSettings
    mixer: ChunkMixer
    peers: Peers
    progress: ProgressTracker
    wait: StepWait
    on_model: Callable[..., None]
    """is called with a peer's steps, and the state for its model unless that is loaded already"""


class AveragingMethod(ABC):
    """One worker's side of a way to average: `exchanges` on edges, and `means` over all workers."""

    def __init__(
        self,
        components: WorkerComponents,
        exchanges: EdgeExchanges,
        means: RunningMeans,
        encoding: Callable[[], MeanEncoding],
    ) -> None:
        self.components = components
        self.context = components.context
        self.slots = slots = components.mixer.slots
        self.exchanges = exchanges
        self.means = means
        self.identity: dict[str, str] = {}
        """what else has to be equal at all workers"""
        self._expects_restored = False
        self.meetings = Meetings(
            components.context,
            components.graph,
            components.peers,
            parameters=slots.array[0],
            progress=components.progress,
            weight=self.weight,
            encoding=encoding,
        )
        self.reductions = FinalAllReduces(
            components.context,
            components.graph,
            components.peers,
            freeze=self._fix_contribution,
            means=means,
            meetings=self.meetings,
            prepare=self.prepare_merge,
        )
        self.mean_model = MeanModel(self.reductions)
        self.events = PeerEvents(exchanges, self.reductions, lambda: self.is_joining)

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

    def expect_restored(self) -> None:
        """Stop gossiping until `load_restored`, so that no peer mixes with the old parameters."""
        self._expects_restored = True
        self.means.expect_restored()

    def load_restored(self, vector: Array) -> None:
        """Go on from a script's parameters, and forget what was under way."""
        state = self.components.dynamics.initial(vector)
        self.slots.replace(state, self.context.time, self.context.keep_alive)
        self._expects_restored = False
        self.means.on_restored()

    @property
    def is_in_store(self) -> bool:
        """Whether the exchanges run in the store, so that the slots need no parameters for them."""
        return False

    def undo_writes(self) -> None:
        """Give the parameters the best values that are known here, because a script has
        overwritten them."""
        self.slots.on_replaced()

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
        self.components.progress.skip_step_timing()

    @abstractmethod
    def next_use(self, next_contact: float) -> float:
        """Return the local time at which the parameters are needed next."""

    def contact(self, peer: int) -> None:
        """Act on a contact of the schedule."""
        self.exchanges.start(self.components.peers[peer])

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
        return "joining" if self.is_joining or self._expects_restored else ""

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

    # the end

    @abstractmethod
    def depart(self, departure: Departure, within_s: float) -> None:
        """Begin to hand this worker's progress to its neighbours."""

    def _fix_contribution(self) -> None:
        """Leave the parameters in the slots as they are now, for the final merge."""
        self.context.read_model_now()
        if self.components.settings.merges_at_rest:
            self.slots.settle_momentum()
        else:
            self.slots.freeze()

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        """Set the weight, the compression and the outlier report of the final `merge`."""
        self.means.prepare_merge(merge)
