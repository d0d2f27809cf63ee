"""Choose the code and the size of each round of updates, within the bandwidth and CPU limits."""

import math
from collections.abc import Callable
from typing import NamedTuple

from decent.worker.codes import dense, sparse
from decent.worker.codes.coder import bits_of_factors
from decent.worker.codes.common import WIDER
from decent.worker.continuous.replica import PeerState, Replica
from decent.worker.costs import WorkCosts
from decent.worker.wire.frames import largest_payload

MOST_BITS = 2.0
"""the maximum bits per parameter in one round. That sends half of the values, and leaves a tenth of
the squared difference"""
FIRST_BITS = 0.03
"""the bits per parameter in a round, before the link has been measured"""
LEAST_BYTES = 32
"""the minimum budget for one update"""
FILL = 0.9
"""the fraction of a round for which the link is to be busy"""
READ_FILL = 0.2
"""replaces `FILL` while a peer downloads the model, until `READ_S` after its latest request"""
READ_S = 2.0

WORKER_S = 0.005
"""the shortest round, for each worker in the run"""
SCAN_LOAD, SPARSE_LOAD = 0.5, 0.5
"""the fractions of a sparse round for which a core may scan the model, and handle sent values"""
LEAST_EFFORT = 0.1
"""the lowest fraction of the CPU budget to which late rounds are reduced"""
IDLE_LINK, IDLE_CORE = 0.25, 0.05
"""A second bit gains little. It is sent if the first takes at most these fractions of a round."""
RECEIVE_WORK = 0.4
"""the work for a peer's update in factors, as a share of that for an own one or an exchange"""
BOUND_STEPS = 3
"""The user is told if the link or the processor needs more steps for one bit of each value."""
ASSUMED = WorkCosts()
SENT_VALUE_S = ASSUMED.sparse_s / SPARSE_LOAD
"""what a sparse round needs for each sent value, if costs are not measured"""


def shortest_round_s(values: int, workers: int, costs: WorkCosts = ASSUMED) -> float:
    """Return the minimum duration of a round of sparse updates, which limits the CPU load."""
    return max(WORKER_S * workers, costs.scan_s / SCAN_LOAD * values)


def dense_work_s(values: int, workers: int, costs: WorkCosts = ASSUMED) -> float:
    """Return the time that a processor needs for a round of dense updates."""
    return values * (costs.send_s + (workers - 1) * costs.receive_s)


class DenseRound(NamedTuple):
    """The plan for a round in signs or in factors, with so many `bits` for each value."""

    bits: float
    seconds: float


def plan_dense_round(
    values: int, rate: float, work_s: float, least_s: float, sparse_s: float, affordable: float
) -> DenseRound | None:
    """Plan a dense round of at least `least_s`, or return None if a sparse one is better.

    The link carries `rate` bytes per second, and the processor needs `work_s`. A sparse round would
    take `sparse_s`, in which the processor can handle the fraction `affordable` of the values.
    """
    link_s = dense.payload_bytes(values, 1) / rate
    fills_link = 2 * affordable >= sparse.density_for_bits(8 * rate * sparse_s / values)
    if link_s > sparse_s and fills_link:
        return None
    bits = 2 if link_s <= IDLE_LINK * least_s and work_s <= IDLE_CORE * least_s else 1
    return DenseRound(bits, max(least_s, link_s, work_s))


class SendBudget:
    """A worker's bandwidth and CPU budget for updates."""

    def __init__(self, replica: Replica, is_training_paused: Callable[[], bool]) -> None:
        self.limit = largest_payload(replica.context.limits.chunk, replica.slots.array.dtype)
        """the most bytes in a sparse payload"""
        if replica.has_dense_code:
            self.limit *= WIDER
        self._replica = replica
        self._context = replica.context
        self._is_training_paused = is_training_paused
        self._effort = 1.0  # the share of the usual processor time that a round gets here

    @property
    def least_round_s(self) -> float:
        """The minimum duration of a sparse round under the current CPU budget."""
        return self.fastest_round_s / self._cpu_budget_fraction

    @property
    def fastest_round_s(self) -> float:
        """The minimum duration of a sparse round with a whole core."""
        replica = self._replica
        return shortest_round_s(replica.slots.values, replica.workers, self._context.limits.costs)

    @property
    def sparse_model_s(self) -> float:
        """The time that a round needs for as many sparse values as the model has."""
        return self._context.limits.costs.sparse_s / SPARSE_LOAD * self._replica.slots.values

    @property
    def dense_round_s(self) -> float:
        """The minimum duration of a dense round under the current CPU budget."""
        workers = 1 + len(self._replica.live_peers)
        work_s = dense_work_s(self._replica.slots.values, workers, self._context.limits.costs)
        if self._is_training_paused():
            return work_s
        return max(work_s / self._context.limits.job_share, self._context.unhurried_s(work_s))

    def plan_dense(self, least_s: float, sparse_s: float) -> DenseRound | None:
        """Plan a dense round of at least `least_s`, unless a sparse one of `sparse_s` is better."""
        replica = self._replica
        if not replica.has_dense_code or not replica.live_peers or self._is_model_read:
            return None
        least_s = max(least_s, WORKER_S * replica.workers / self._cpu_budget_fraction)
        rate = FILL * self.bytes_per_second(least_s)
        affordable = self._affordable_share(MOST_BITS, sparse_s, 1 + len(replica.live_peers))
        return plan_dense_round(
            replica.slots.values, rate, self.dense_round_s, least_s, sparse_s, affordable
        )

    def plan_factors(self, step_s: float, transfer_s: float) -> DenseRound | None:
        """Plan a round in factors, if the links are slow enough for that.

        As in gossip, a worker sends about one message for each step, so a round has one step for
        each peer. `transfer_s` is the time of one bit for each value, by the latest updates.
        """
        replica = self._replica
        peers = len(replica.live_peers)
        if not (replica.coder.has_factors and peers):
            return None
        least_s = max(peers * step_s, WORKER_S * replica.workers / self._cpu_budget_fraction)
        rate = self._target_link_utilisation * self.bytes_per_second(step_s)
        signs_s = replica.slots.values / 8 / rate
        work = self._context.limits.costs, self._factor_values
        capacity = min(each.link.capacity for each in replica.live_peers)
        capacity = min(capacity, self._context.limits.bandwidth / peers)
        bits = 0.0
        if bits_of_factors(replica.slots.values / 8 / (FILL * capacity), least_s, *work):
            bits = bits_of_factors(signs_s, least_s, *work)
        if not bits and transfer_s > signs_s:  # the rate rises too far while the link has pauses
            signs_s = transfer_s
            bits = bits_of_factors(signs_s, least_s, *work)
        return DenseRound(bits, max(bits * signs_s, self.work_s(bits))) if bits else None

    @property
    def _factor_values(self) -> float:
        """The values of an exchange in factors that takes the processor as long as a round."""
        exchanges = 1 + RECEIVE_WORK * len(self._replica.live_peers)
        share = 1.0 if self._is_training_paused() else self._context.limits.job_share
        return exchanges * self._replica.slots.values / share

    def work_s(self, factor_bits: float) -> float:
        """Return the least duration of a round with so many `factor_bits`, or with 0 in signs."""
        if not factor_bits:
            return self.dense_round_s
        return self._factor_values * self._context.limits.costs.in_factors_s(factor_bits)

    def on_round(self, planned_s: float, took_s: float) -> None:
        """Lower the CPU budget after a late round of updates, and raise it after an early one.

        Sparser rounds that come in time are worth more.
        """
        in_time = planned_s / max(planned_s / 1.25, took_s)
        self._effort = min(1.0, max(LEAST_EFFORT, self._effort * in_time))

    def count_bottleneck(self, collectors: int) -> None:
        """Count a round in the statistics if the link or the processor lags far behind training."""
        replica = self._replica
        step_s = self._context.clock.step_s
        if not step_s or self._is_training_paused():
            return
        values = replica.slots.values * (2 / collectors if collectors else 1)
        link_s = values / 8 / self.bytes_per_second(step_s)
        work_s = self.dense_round_s if replica.has_dense_code else self.least_round_s
        if max(link_s, work_s) > BOUND_STEPS * step_s:
            self._context.stats.link_bound_rounds += link_s > work_s
            self._context.stats.processor_bound_rounds += link_s <= work_s

    def bytes_per_second(self, round_s: float) -> float:
        """Return the rate to each peer. The slowest link decides, as all need the same updates."""
        values = self._replica.slots.values
        receivers = self._replica.live_peers

        def rate_to(other: PeerState) -> float:
            if self._context.local_peers.sees(other.peer.id):
                return math.inf
            return other.link.rate or FIRST_BITS * values / 8 / round_s

        allowed = self._context.limits.bandwidth / max(1, len(receivers))
        least = LEAST_BYTES * len(self._replica.common.spans) / round_s
        reserve = 4 if self._replica.has_dense_code else 2
        more_than_enough = reserve * max(least, MOST_BITS * values / 8 / round_s)
        measured = min(map(rate_to, receivers), default=math.inf)
        if not (receivers or self._is_training_paused()):
            measured = self._replica.breaks.bytes_per_second(self._replica.history)
        return min(allowed, more_than_enough, max(least, measured))

    def broadcast_density(self, rate: float, round_s: float, size: int) -> float:
        """Return the fraction of a piece's `size` values that one round can send to all peers."""
        bits = self._target_link_utilisation * 8 * rate * round_s / self._replica.slots.values
        bits = min(bits, FILL * 8 * self.limit / size)
        return self._affordable_share(bits, round_s, 1 + len(self._replica.live_peers))

    def stripe_density(self, rate: float, round_s: float, values: float) -> float:
        """Return the fraction of `values` parameters that fits one link for half of `round_s`."""
        bits = self._target_link_utilisation * 8 * rate * round_s / 2 / values
        return self._affordable_share(bits, round_s, 3)

    @property
    def _target_link_utilisation(self) -> float:
        return READ_FILL if self._is_model_read else FILL

    @property
    def _is_model_read(self) -> bool:
        return self._context.now_s < self._replica.read_s + READ_S

    def _affordable_share(self, bits: float, round_s: float, models: int) -> float:
        """Return the fraction of parameters that the bandwidth and CPU budgets allow to send.

        The link carries `bits` per parameter, and the CPU has to encode or decode `models` sparse
        models in one round.
        """
        affordable = round_s / (self.sparse_model_s * models)
        share = sparse.density_for_bits(min(MOST_BITS, bits))
        return min(share, self._effort * self._cpu_budget_fraction * affordable)

    @property
    def _cpu_budget_fraction(self) -> float:
        """The fraction of the CPU budget that communication may use; 1 while training is paused."""
        return 1.0 if self._is_training_paused() else self._context.limits.effort
