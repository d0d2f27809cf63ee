"""The method `all`: all-to-all averaging, which `worker.continuous` implements."""

from collections.abc import Iterator

from decent.dynamics import check_continuous
from decent.schedule import Continuous
from decent.worker.codes.dense import payload_bytes
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.continuous.rounding import CommonEncoding
from decent.worker.continuous.shares import relative_weight
from decent.worker.means.merges import FinalAllReduces
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.methods.base import LEAST_WEIGHT, AveragingMethod, WorkerComponents
from decent.worker.methods.mean_model import MeanModel
from decent.worker.pairs.exchanges import PairExchanges
from decent.worker.peers.departure import Departure
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.step_wait import MESSAGE_S
from decent.worker.wire import messages as m


class ContinuousMeanModel(MeanModel):
    """Gives the common model, unless it lacks so much that the workers have met."""

    def __init__(self, reductions: FinalAllReduces, means: ContinuousMeans) -> None:
        super().__init__(reductions)
        self._means = means

    @property
    def step(self) -> int:
        if self._meetings.result is not None or self._meetings.has_failed:
            return self._meetings.progress.step
        step = self._means.synchronised_step
        return -step if step and self._means.needs_mean else step

    def spans(self) -> Iterator[tuple[int, Array]]:
        return self._means.common_pieces() if self._meetings.result is None else super().spans()

    def flush(self, within_s: float) -> None:
        self._means.sender.flush(within_s)

    def drop_unsent_changes(self) -> None:
        self._means.drop_unsent_changes()


class ContinuousMethod(AveragingMethod):
    """Sends each worker's changes to all others, so that all have a common model at all times."""

    means: ContinuousMeans

    def __init__(self, components: WorkerComponents) -> None:
        assert isinstance(components.schedule, Continuous)
        check_continuous(components.topology, components.dynamics)
        means = ContinuousMeans(
            components.context,
            components.mixer.slots,
            components.peers,
            components.progress,
            components.wait,
            components.on_model,
            components.settings.lr_power,
            components.settings.first_step,
            components.settings.shapes,
        )
        components.wait.exchanges = self
        components.context.staleness.is_mixing = lambda: not means.replica.is_recovering
        components.progress.awaited_peers = self._peers_whose_model_it_reads
        wish = components.schedule.correct_drift
        means.replica.drift.is_wanted = wish is True
        means.replica.drift.is_detected = wish == "auto" and components.settings.detects_drift
        exchanges = PairExchanges(components.context, components.mixer, components.peers)
        super().__init__(
            components, exchanges, means, lambda: CommonEncoding(replica=means.replica)
        )
        self.mean_model = ContinuousMeanModel(self.reductions, means)
        self.identity["schedule"] = "continuous"

    @property
    def is_joining(self) -> bool:
        return not self.means.recovery.has_parameters

    def _peers_whose_model_it_reads(self) -> list[int]:
        replica = self.means.replica
        if replica.complete and not replica.is_recovering:
            return []
        return [each.src for each in replica.statuses() if each.complete and not each.catches_up]

    def begin_download(self) -> None:
        self.means.begin_download()

    def skip_download(self) -> None:
        self.means.skip_download()

    def start(self) -> None:
        self.means.start()

    def weight(self) -> float:
        if self.is_joining or self.means.replica.screen.holds:
            return 0.0
        return self.means.sender.effective_weight * self._share

    @property
    def _share(self) -> float:
        progress = self.components.progress
        weight = relative_weight(progress, self.context.limits.weighs_by_speed)
        if self.means.needs_mean:  # then a model that was read lacks much of the earlier steps
            weight *= 1 - self.means.loaded_at / max(1, progress.step)
        return max(LEAST_WEIGHT, weight)

    def exchanges_made(self) -> float:
        """Count each bit that was sent for a parameter as an exchange, as in gossip."""
        return 8 * self.context.stats.bytes_sent / self.slots.values

    def on_ready(self) -> None:
        super().on_ready()
        self.context.clock.skip_step_timing()

    @property
    def is_in_store(self) -> bool:
        return True

    def undo_writes(self) -> None:
        if self.means.replica.complete:
            self.means.replica.load_common_model()

    def next_use(self, next_contact: float) -> float:
        return max(self.means.sender.next_step, self.context.clock.steps + 1)

    def receive(self, peer: Peer, packet: m.Packet) -> None:
        if isinstance(packet.message, m.ContinuousMessage):
            self.means.receive(packet.message, packet.payload)
        else:
            super().receive(peer, packet)

    def depart(self, departure: Departure, within_s: float) -> None:
        self.means.leave()
        departure.begin(within_s, self.means.received_by)

    def prepare_merge(self, merge: TreeAllReduce) -> None:
        is_coarse = self.means.merges_coarsely
        if is_coarse or not self.context.limits.merges_whole:
            merge.encoding = CommonEncoding(replica=self.means.replica, unchanged=not is_coarse)
        if is_coarse:
            merge.encoding.read_references()
            self.context.jobs.finish()
        merge.offered *= self._share
        if is_coarse or self.meetings.result is not None:
            self.context.stats.unsent_share = 0.0
        super().prepare_merge(merge)

    # see `PromptExchanges`

    def exchange_times_s(self) -> dict[int, float]:
        replica = self.means.replica
        limits = self.context.limits
        peers = [other.peer for other in replica.live_peers]
        if not (peers and replica.complete):
            return {}
        nbytes = payload_bytes(self.slots.values, 1)
        work_s = limits.costs.one_bit_s(replica.has_dense_code, len(peers)) * self.slots.values
        sending_s = max(
            work_s + MESSAGE_S * len(peers) * len(replica.common.spans),
            len(peers) * nbytes / limits.bandwidth,
            *(self.components.wait.transfer_s(peer.id, nbytes) for peer in peers),
        )
        return {peer.id: sending_s + peer.least_round_trip_s / 2 for peer in peers}

    def send_step(self) -> None:
        self.means.sender.hurry()

    def has_mixed(self, peer: int) -> bool:
        return not (self.means.sender.is_hurrying or self.context.deferred.waiting)
