"""Decide which part of a step's samples each worker takes. No worker coordinates that.

Each worker *claims* a weight, from a step on that nobody has reached yet, and tells the others. All
compute the same parts from the claims. A slower worker claims less, so that all stay at the same
step. One that is far behind claims nothing until it has caught up.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from decent.worker.wire.messages import MAX_CLAIMS, Claim, Part

GOLDEN = (math.sqrt(5) - 1) / 2
"""Its multiples fill the interval from 0 to 1 evenly, so parts are rounded up as often as due."""
SLACK_S = 0.75
SLACK_STEPS = 2
"""Workers are in step within this time, or so many steps. Reports are not much newer."""
BEHIND_S = 5.0
BEHIND_STEPS = 8
"""A worker is far behind if it lacks both this time and so many steps."""
CATCH_UP_S = 10.0
"""A worker that lags claims less, so that it makes up for the lag in about this time."""


class BatchSlice(NamedTuple):
    """A worker's slice of a batch, as fractions from 0 to 1.

    All workers use the same `rounding` to convert the fractions to indices.
    """

    low: float = 0.0
    high: float = 1.0
    rounding: float = 0.5

    @property
    def share(self) -> float:
        return self.high - self.low

    def to_indices(self, count: int, least: int = 1) -> slice:
        """Return this slice of `count` items, widened to `least` items even if slices overlap."""
        start, stop = (math.floor(each * count + self.rounding) for each in (self.low, self.high))
        stop = min(count, max(stop, start + least))
        return slice(max(0, min(start, stop - least)), stop)


WHOLE = BatchSlice()
NOTHING = BatchSlice(0.0, 0.0)


class PeerProgress(NamedTuple):
    """The progress of a living peer with the same data: its step, step time and batch share."""

    step: int
    step_s: float
    part: Part
    has_ended: bool = False

    @property
    def trains(self) -> bool:
        return not self.has_ended and batch_weight_at(self.part.claims, self.step) > 0


def batch_weight_at(claims: Sequence[Claim], step: int) -> float:
    """Return a worker's relative share of the batch at `step`, from its announced `claims`."""
    due = [each for each in claims if each.step <= step]
    return (due or claims[:1] or [Claim(0, 0.0)])[-1].weight


def proportional_shares(weights: Mapping[int, float], least: float) -> dict[int, float]:
    """Return shares in proportion to the positive `weights`, but none below `least`."""
    free = {worker: weight for worker, weight in weights.items() if weight > 0}
    least = min(least, 1 / max(1, len(free)))
    shares: dict[int, float] = {}
    while free:
        unit = (1 - least * len(shares)) / sum(free.values())
        small = [worker for worker, weight in free.items() if weight * unit < least]
        if not small:
            return shares | {worker: weight * unit for worker, weight in free.items()}
        for worker in small:
            shares[worker] = least
            del free[worker]
    return shares


class BatchSplitter:
    """Splits each batch among the workers by the weights that they announce (`claims`).

    The caller keeps the attributes up to date.
    """

    def __init__(self, me: int, claims: Sequence[Claim]) -> None:
        self.me = me
        self.claims = tuple(claims)
        self.peers: dict[int, PeerProgress] = {}
        self.step = 0
        """the steps that this worker has made"""
        self.step_s = 0.0
        """how long they take; 0 until that is known"""
        self.least = 0.0
        """the smallest share that a worker can take"""
        self.ahead = 0
        """the steps for which a loader may have chosen the samples already"""

    def own_slice(self, step: int) -> BatchSlice:
        """Return this worker's slice of the batch at `step`, counted from 0."""
        weights = {self.me: batch_weight_at(self.claims, step)}
        if not self.peers:
            return WHOLE if weights[self.me] > 0 else NOTHING
        for worker, peer in self.peers.items():
            is_over = peer.has_ended and peer.step <= step
            if not (is_over or self._is_large_lag(self.step - peer.step, self.step_s)):
                weights[worker] = batch_weight_at(peer.part.claims, step)
        shares = proportional_shares(weights, self.least)
        if self.me not in shares:
            return NOTHING
        low = sum(share for worker, share in shares.items() if worker < self.me)
        rounding = 0.001 + 0.998 * (step * GOLDEN % 1)  # sums of shares are not exact
        return BatchSlice(low, min(1.0, low + shares[self.me]), rounding)

    # where the others are

    @property
    def leading_peer(self) -> PeerProgress | None:
        """The peer that has made the most steps."""
        return max(self.peers.values(), key=lambda each: each.step, default=None)

    @property
    def latest_join_step(self) -> int:
        """The step at which the last peer to join first announced its share of the batch."""
        claims = [each.part.claims for each in self.peers.values()]
        return max((each[0].step for each in claims if each), default=0)

    @property
    def steps_behind(self) -> int:
        """How many steps this worker is behind the leading peer, allowing for stale reports."""
        lead = self.leading_peer
        return (
            0 if lead is None else max(0, lead.step - self.step - self._tolerated_lag(lead.step_s))
        )

    def _tolerated_lag(self, step_s: float) -> int:
        return max(SLACK_STEPS, math.ceil(SLACK_S / (step_s or self.step_s or SLACK_S)))

    def _is_large_lag(self, steps: int, step_s: float) -> bool:
        return steps > BEHIND_STEPS and steps * step_s > BEHIND_S

    def _is_far_behind(self, lead: PeerProgress) -> bool:
        """Return whether this worker is too far behind `lead` to keep a share of the batch.

        The shorter of the two workers' steps counts, because one may have included a pause.
        """
        known_s = [each for each in (lead.step_s, self.step_s) if each]
        return self._is_large_lag(lead.step - self.step, min(known_s, default=0.0))

    def laggards(self, by: int | None = None) -> list[int]:
        """Return the training peers that are more than `by` steps behind, but not far behind.

        By default, `by` is the usual difference between workers that keep up.
        """
        by = self._tolerated_lag(self.step_s) if by is None else by
        lags = {worker: self.step - peer.step for worker, peer in self.peers.items() if peer.trains}
        return [
            each
            for each, lag in lags.items()
            if lag > by and not self._is_large_lag(lag, self.step_s)
        ]

    @property
    def is_early(self) -> bool:
        """True if this worker has no share of the batch yet, and is ahead of those that train."""
        others = [each.step for each in self.peers.values() if each.trains]
        return not batch_weight_at(self.claims, self.step) and self.step > max(
            others, default=math.inf
        )

    @property
    def is_too_late(self) -> bool:
        """True if the others have ended, and would wait long for this worker."""
        lead = self.leading_peer
        if lead is None or not lead.has_ended or any(each.trains for each in self.peers.values()):
            return False
        return (lead.step - self.step) * self.step_s > BEHIND_S

    # this worker's claims

    def drop_or_regain_share(self, speed: float) -> None:
        """Give up this worker's batch share if it is far behind; take one once it has caught up."""
        lead = self.leading_peer
        is_needed = not any(each.trains for each in self.peers.values())
        if self.claims[-1].weight:
            if lead is not None and self._is_far_behind(lead):
                self.announce_share(0.0, self.step)
        elif not self.steps_behind:
            self.announce_share(self._fair_weight(speed), self.step if is_needed else None)

    def adapt_share_to_speed(self, speed: float, tolerance: float) -> None:
        """Fit this worker's batch share to its `speed`, if it is off by more than `tolerance`."""
        latest = self.claims[-1]
        if not latest.weight or latest.step > self.step:
            return
        weight = self._fair_weight(speed) / (1 + self.steps_behind * self.step_s / CATCH_UP_S)
        if abs(math.log(weight / latest.weight)) > tolerance:
            self.announce_share(weight)

    def _fair_weight(self, speed: float) -> float:
        others = [each.part.speed for each in self.peers.values() if each.trains]
        return speed / fmean([speed, *others]) if speed and all(others) else 1.0

    def announce_share(self, weight: float, step: int | None = None) -> None:
        """Announce this worker's relative batch share from `step` on.

        The default step is late enough for all peers to hear of it.
        """
        if step is None:
            lead = self.leading_peer or PeerProgress(self.step, self.step_s, Part())
            step = max(self.step, lead.step) + self._tolerated_lag(lead.step_s) + self.ahead
        earlier = [each for each in self.claims if each.step < step]
        self.claims = (*earlier[1 - MAX_CLAIMS :], Claim(step, weight))
