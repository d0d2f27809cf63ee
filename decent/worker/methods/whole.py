"""The methods that send whole models: `pairs`, `once`, `local-sgd` and `diloco`."""

import math

from decent.schedule import EVERYONE, Never, takes_means
from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.means.intervals import PeriodicAveraging
from decent.worker.means.reduction import FIRST_MEAN, TreeAllReduce
from decent.worker.methods.base import LEAST_WEIGHT, AveragingMethod, WorkerComponents
from decent.worker.pairs.exchanges import PairExchanges
from decent.worker.peers.departure import Departure
from decent.worker.peers.download import ParameterDownload, send_parameters
from decent.worker.peers.events import EdgeExchanges
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.wire import messages as m

BEHIND = "a model is behind"


class WholeModels(AveragingMethod):
    """Averages with one neighbour or with all workers, whenever the schedule asks for it."""

    means: PeriodicAveraging
    _are_models_close = False
    _has_weights = False
    """whether an exchange can give one model the weight 0"""

    def __init__(
        self,
        components: WorkerComponents,
        exchanges: EdgeExchanges | None = None,
        encoding: MeanEncoding | None = None,
    ) -> None:
        context = components.context
        slots = components.mixer.slots
        means = PeriodicAveraging(
            context,
            components.graph,
            components.peers,
            codec=components.settings.codec,
            slots=slots,
            batch_share=lambda: components.progress.batch_share,
            divides_batches=lambda: components.progress.divides_batches,
        )
        if takes_means(components.schedule):
            means.begin_reporting()
        exchanges = exchanges or PairExchanges(context, components.mixer, components.peers)
        super().__init__(components, exchanges, means, lambda: encoding or MeanEncoding())
        self.download: ParameterDownload | None = None

    @property
    def is_joining(self) -> bool:
        return not self.context.staleness.has_model

    def begin_download(self) -> None:
        self.means.begin_download()
        self.download = ParameterDownload(
            self.slots,
            self.context,
            self.components.peers,
            self._on_downloaded,
            from_all=self._are_models_close and self.reductions.returned,
            in_turns=self.components.settings.heals and self.reductions.returned,
        )

    def skip_download(self) -> None:
        self.download = None

    def _on_downloaded(self, vector: Array, steps: int) -> None:
        self.download = None
        state = self.components.dynamics.initial(vector)
        if self.is_joining:
            self.components.on_model(steps, state)
            self.start()
        else:
            self.slots.replace(state, self.context.time, self.context.keep_alive)
            self.context.staleness.on_taken(None, 1.0)

    def _replace_stale_model(self) -> None:
        """Read a peer's model while this one is behind, if no exchange or mean can help it."""
        schedule = self.components.schedule
        staleness = self.context.staleness
        if self._has_weights or takes_means(schedule) or isinstance(schedule, Never):
            return
        if self.components.progress.ended or self.meetings.is_open or not staleness.is_behind:
            self.download = None
        elif self.download is None and staleness.lag > 1:
            self.download = ParameterDownload(
                self.slots, self.context, self.components.peers, self._on_downloaded
            )

    def _is_either_behind(self, peer: int) -> bool:
        is_behind = self.context.staleness.is_behind or self.context.is_peer_behind(peer)
        return is_behind and not self._has_weights

    def _reason_to_decline(self, peer: int) -> str:
        return super()._reason_to_decline(peer) or (BEHIND if self._is_either_behind(peer) else "")

    def start(self) -> None:
        """Do nothing: exchanges and means read the parameters when they need them."""

    @property
    def is_left_out(self) -> bool:
        """Whether this worker's changes are far larger than the others'."""
        return self.means.changes is not None and self.means.changes.was_rejected

    def _weight_factor(self) -> float:
        """Return how much this worker's model counts for its speed, or its part of the batch."""
        return (
            self.components.progress.batch_share if takes_means(self.components.schedule) else 1.0
        )

    def weight(self) -> float:
        if self.is_joining or self.is_left_out:
            return 0.0
        return self.means.weight * max(LEAST_WEIGHT, self._weight_factor())

    def next_use(self, next_contact: float) -> float:
        return next_contact

    def contact(self, peer: int) -> None:
        if peer == EVERYONE:
            self.means.request()
        elif self._is_either_behind(peer):
            self.context.stats.skipped[BEHIND] += 1
            self.context.note_contact(peer, "skipped")
        else:
            super().contact(peer)

    def poll(self) -> None:
        if not self.is_joining:
            self._replace_stale_model()
        if self.download is not None:
            self.download.poll()
        super().poll()

    def next_s(self) -> float:
        return min(super().next_s(), math.inf if self.download is None else self.download.next_s())

    def _show_model(self, request: m.Show) -> None:
        send_parameters(self.context, self.slots, request, self.means.values_for_joining_peer)

    def receive(self, peer: Peer, packet: m.Packet) -> None:
        message = packet.message
        if isinstance(message, m.Show) and not self.is_joining:
            self._show_model(message)
        elif isinstance(message, m.Shown) and self.download is not None:
            assert packet.payload is not None
            self.download.receive(message, packet.payload)
        else:
            super().receive(peer, packet)

    def receive_from_tree(self, message: m.ReduceMessage, payload: Array | None) -> None:
        if message.round >= FIRST_MEAN:
            self.means.receive(message, payload)
        else:
            super().receive_from_tree(message, payload)

    def depart(self, departure: Departure, within_s: float) -> None:
        would_spoil = self.is_left_out or self.context.staleness.is_behind
        departure.begin(0.0 if would_spoil else within_s)

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        super().prepare_merge(merge)
        merge.offered *= max(LEAST_WEIGHT, self._weight_factor())
