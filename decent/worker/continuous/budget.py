"""Decide how many values each round of updates sends, within the bandwidth and CPU limits."""

from __future__ import annotations

import math
from collections.abc import Callable

from decent.worker.continuous import sparse
from decent.worker.continuous.replica import PeerState, Replica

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

# What a round costs a processor core, of which it is to take two thirds at most:
WORKER_S = 0.005
"""the shortest round, for each worker in the run"""
VALUE_S = 12e-9
"""the shortest round, for each value of the model"""
SENT_VALUE_S = 100e-9
"""a round needs this time for each value that any worker sends"""
LEAST_EFFORT = 0.1
"""the lowest fraction of the CPU budget to which late rounds are reduced"""


def shortest_round_s(values: int, workers: int) -> float:
    """Return the minimum duration of a round of updates, which limits the CPU load."""
    return max(WORKER_S * workers, VALUE_S * values)


class SendBudget:
    """A worker's bandwidth and CPU budget for updates. A payload has at most `limit` bytes."""

    def __init__(
        self, replica: Replica, limit: int, is_training_paused: Callable[[], bool]
    ) -> None:
        self._replica = replica
        self._context = replica.context
        self._limit = limit
        self._is_training_paused = is_training_paused
        self._effort = 1.0  # the share of the usual processor time that a round gets here

    @property
    def least_round_s(self) -> float:
        """The minimum duration of a round of updates under the current CPU budget."""
        replica = self._replica
        return shortest_round_s(replica.slots.values, replica.workers) / self._cpu_budget_fraction

    def on_round(self, planned_s: float, took_s: float) -> None:
        """Lower the CPU budget after a late round of updates, and raise it after an early one.

        Sparser rounds that come in time are worth more.
        """
        in_time = planned_s / max(planned_s / 1.25, took_s)
        self._effort = min(1.0, max(LEAST_EFFORT, self._effort * in_time))

    def bytes_per_second(self, round_s: float) -> float:
        """Return the bytes per second that each peer is sent. The slowest link decides, because all
        peers need the same updates."""
        values = self._replica.slots.values
        receivers = self._replica.live_peers

        def rate_to(other: PeerState) -> float:
            if self._context.local_peers.sees(other.peer.id):
                return math.inf
            return other.link.rate or FIRST_BITS * values / 8 / round_s

        allowed = self._context.limits.bandwidth / max(1, len(receivers))
        least = LEAST_BYTES * len(self._replica.common.spans) / round_s
        more_than_enough = 2 * max(least, MOST_BITS * values / 8 / round_s)
        measured = min(map(rate_to, receivers), default=math.inf)
        if not (receivers or self._is_training_paused()):
            measured = self._replica.breaks.bytes_per_second(self._replica.history)
        return min(allowed, more_than_enough, max(least, measured))

    def broadcast_density(self, rate: float, round_s: float, size: int) -> float:
        """Return the fraction of a piece's `size` values that one round can send to all peers."""
        bits = self._target_link_utilisation * 8 * rate * round_s / self._replica.slots.values
        bits = min(bits, FILL * 8 * self._limit / size)
        return self._affordable_share(bits, round_s, 1 + len(self._replica.live_peers))

    def block_density(self, rate: float, round_s: float, values: float) -> float:
        """Return the fraction of `values` parameters that fits one link for half of `round_s`."""
        return self._affordable_share(
            self._target_link_utilisation * 8 * rate * round_s / 2 / values, round_s, 3
        )

    @property
    def _target_link_utilisation(self) -> float:
        return READ_FILL if self._context.now_s < self._replica.read_s + READ_S else FILL

    def _affordable_share(self, bits: float, round_s: float, models: int) -> float:
        """Return the fraction of parameters that the bandwidth and CPU budgets allow to send.

        The link carries `bits` per parameter, and the CPU has to encode or decode `models` sparse
        models in one round.
        """
        affordable = round_s / (SENT_VALUE_S * self._replica.slots.values * models)
        share = sparse.density_for_bits(min(MOST_BITS, bits))
        return min(share, self._effort * self._cpu_budget_fraction * affordable)

    @property
    def _cpu_budget_fraction(self) -> float:
        """The fraction of the CPU budget that communication may use; 1 while training is paused."""
        return 1.0 if self._is_training_paused() else self._context.limits.effort
