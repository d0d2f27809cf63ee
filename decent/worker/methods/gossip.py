"""The method `gossip`: exchanges in one bit, which `worker.gossip` implements."""

from decent.schedule import takes_means
from decent.worker.codes.tensors import Tensors
from decent.worker.continuous.shares import relative_weight
from decent.worker.gossip.exchanges import EdgeGossip
from decent.worker.gossip.outliers import StepScreen
from decent.worker.gossip.rounding import EdgeEncoding
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.methods.base import WorkerComponents
from decent.worker.methods.whole import WholeModels
from decent.worker.peers.download import send_parameters
from decent.worker.peers.events import PeerEvents
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.wire import messages as m


class GossipEvents(PeerEvents):
    """Keeps a vector z for each edge."""

    exchanges: EdgeGossip

    def edges(self) -> set[int]:
        return {*self.exchanges.edges}

    def on_edge_added(self, peer: Peer) -> None:
        super().on_edge_added(peer)
        self.exchanges.add_edge(peer)

    def on_edge_dropped(self, peer: Peer) -> None:
        super().on_edge_dropped(peer)
        self.exchanges.drop_edge(peer.id, may_return=peer.state == "dead" and not peer.gone)

    def on_silent(self, worker: int) -> None:
        super().on_silent(worker)
        if edge := self.exchanges.edges.get(worker):
            edge.model.on_break()


class GossipMethod(WholeModels):
    """Exchanges differences to a vector that the two ends of each edge share."""

    exchanges: EdgeGossip
    _are_models_close = True
    _has_weights = True

    def __init__(self, components: WorkerComponents) -> None:
        self._screen = StepScreen(components.context, components.progress)
        self._skipped_steps = 0
        gossip = EdgeGossip(
            components.context,
            components.mixer,
            components.peers,
            self.weight,
            self._is_resting,
            self._screen,
            components.wait,
            Tensors(components.settings.shapes),
        )
        components.wait.exchanges = gossip
        components.context.staleness.is_mixing = gossip.is_mixing
        self._encoding = EdgeEncoding(gossip=gossip)
        super().__init__(components, gossip, self._encoding)
        self.events = GossipEvents(gossip, self.reductions, lambda: self.is_joining)
        self.meetings.exchanges = lambda: gossip.mixed

    def start(self) -> None:
        if not self.is_joining:
            self.exchanges.begin()
            self._screen.begin()

    def load_restored(self, vector: Array) -> None:
        super().load_restored(vector)
        self._screen.begin()
        for peer in self.exchanges.edges:
            self.exchanges.repair(peer)

    def poll(self) -> None:
        progress = self.components.progress
        if not progress.batch_share and progress.training.ahead != self._skipped_steps:
            self._skipped_steps = progress.training.ahead  # in which no contact was due
            self.exchanges.follow_neighbours()
        super().poll()

    @property
    def is_left_out(self) -> bool:
        return self._screen.is_left_out

    def _show_model(self, request: m.Show) -> None:
        if self._screen.is_outvoted:
            return
        if request.may_round and not self.context.local_peers.sees(request.src):
            send_parameters(self.context, self.slots, request, self._encoding.for_newcomer)
        else:
            super()._show_model(request)

    def receive(self, peer: Peer, packet: m.Packet) -> None:
        message = packet.message
        if not isinstance(message, m.Rounded):
            super().receive(peer, packet)
        elif self.download is not None and message.chunk < self.slots.chunks:
            assert packet.payload is not None
            span = self.slots.slice_of(message.chunk)
            size = span.stop - span.start
            values = self._encoding.decode(packet.payload, span, size, self.slots.array.dtype, 0)
            if values is not None:
                self.download.receive(message, values)

    def _weight_factor(self) -> float:
        return relative_weight(self.components.progress, self.context.limits.weighs_by_speed)

    def _is_resting(self) -> bool:
        """Return whether this worker opens no exchange now.

        A model that is behind only answers, so that it never takes the same difference twice.
        """
        if self.context.staleness.is_behind:
            return True
        has_ended = self.components.progress.ended and not self.context.is_leaving
        return has_ended or self.is_joining or self._expects_restored or self.meetings.is_open

    def exchanges_made(self) -> float:
        """Count factors by their bits, because they leave out most of a step's noise."""
        stats = self.context.stats
        lacking = stats.factored_values - 8 * stats.factor_bytes
        return super().exchanges_made() - lacking / self.slots.values

    def next_use(self, next_contact: float) -> float:
        return self.context.clock.steps + 1 if self.exchanges.has_work else next_contact

    @property
    def is_in_store(self) -> bool:
        return not takes_means(self.components.schedule)

    def undo_writes(self) -> None:
        """Load the z of the busiest edge, which is the nearest to the parameters."""
        edges = [each for each in self.exchanges.edges.values() if each.model.is_settled]
        edge = max(edges, key=lambda each: each.round_step, default=None)
        if edge is not None and edge.model.z.exists:
            edge.model.z.load()
            self._screen.begin()

    def _fix_contribution(self) -> None:
        self._encoding.read_references()
        super()._fix_contribution()

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        super().prepare_merge(merge)
        merge.encoding = self._encoding
        self._screen.check()
        self.context.jobs.finish()
        if not self.weight() and self._screen.is_outvoted:
            merge.offered = 0.0
