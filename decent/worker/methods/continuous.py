"""The method `all`: continuous means, which `worker.continuous` implements."""

from __future__ import annotations

from collections.abc import Iterator

from decent.dynamics import check_continuous
from decent.schedule import Continuous
from decent.worker.continuous.means import ContinuousMeans
from decent.worker.means.encoding import Encoding
from decent.worker.methods.base import Method, WorkerParts
from decent.worker.pairs.exchanges import Exchanges
from decent.worker.peers.departure import Departure
from decent.worker.peers.peer import Peer
from decent.worker.slots import Array
from decent.worker.wire import messages as m


class ContinuousMethod(Method):
    """Sends each worker's changes to all others, so that all have a common model at all times."""

    means: ContinuousMeans

    def __init__(self, parts: WorkerParts) -> None:
        assert isinstance(parts.schedule, Continuous)
        check_continuous(parts.topology, parts.dynamics)
        means = ContinuousMeans(
            parts.context,
            parts.mixer.slots,
            parts.peers,
            parts.progress,
            parts.on_model,
            parts.settings.lr_power,
            parts.settings.first_step,
        )
        means.replica.drift.is_wanted = parts.schedule.correct_drift
        exchanges = Exchanges(parts.context, parts.mixer, parts.peers)
        super().__init__(parts, exchanges, means, Encoding())
        self.identity["schedule"] = "continuous"

    @property
    def is_joining(self) -> bool:
        return not self.means.recovery.has_parameters

    def begin_download(self) -> None:
        self.means.begin_download()

    def start(self) -> None:
        self.means.start()

    @property
    def synchronised_step(self) -> int:
        return self.means.synchronised_step

    def common_pieces(self) -> Iterator[tuple[int, Array]]:
        return self.means.common_pieces()

    def on_ready(self) -> None:
        super().on_ready()
        self.context.clock.skip_step_timing()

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
