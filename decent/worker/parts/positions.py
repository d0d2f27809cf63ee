"""Compare a worker's step with those of its peers: who keeps up, and who is waited for."""

import math
from collections.abc import Mapping
from typing import NamedTuple

from decent.worker.wire.messages import Part

SLACK_S = 0.75
SLACK_STEPS = 2
"""Workers are in step within this time, or so many steps."""
PEER_S = 0.06
"""In a large run, each worker adds so much to the age of reports (see `peers.members`)."""
BEHIND_S = 5.0
BEHIND_STEPS = 8
"""A worker is far behind if it lacks both this time and so many steps."""


class PeerPosition(NamedTuple):
    """The latest report of a living peer with the same data."""

    step: int
    part: Part
    has_ended: bool = False

    @property
    def trains(self) -> bool:
        if self.has_ended or self.part.restore.is_waiting:
            return False
        return self.part.share > 0 or self.part.is_due_before(self.step + 1)


def expected_step_s(part: Part) -> float:
    pace = part.offer.pace
    return pace.step_s(part.share) if pace else part.first_s * part.share


class Positions:
    """The steps of this worker and of its `peers`."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.peers: Mapping[int, PeerPosition] = {}
        self.lead = 0
        """the step of the foremost peer"""
        self.slack = 1
        """the steps that a report may take to arrive"""
        self.tolerance = SLACK_STEPS
        """the usual difference between workers that keep up"""
        self.far = math.inf
        """the difference from which a worker is far behind"""
        self._advanced: dict[int, tuple[int, float]] = {}  # each peer's step, and when it was new

    def returned_among(self, peers: Mapping[int, PeerPosition]) -> set[int]:
        """Return the `peers` that were known once, but not at the latest `update`."""
        return (peers.keys() & self._advanced.keys()) - self.peers.keys()

    def update(self, peers: Mapping[int, PeerPosition], own: Part, now_s: float) -> None:
        self.peers = peers
        self.lead = max([each.step for each in peers.values()], default=0)
        for worker, peer in peers.items():
            if self._advanced.get(worker, (-1, 0.0))[0] != peer.step:
                self._advanced[worker] = peer.step, now_s
        parts = [own, *(each.part for each in peers.values())]
        times_s = [expected_step_s(each) for each in parts if each.share]
        times_s = [max(each, 1e-4) for each in times_s if each] or [SLACK_S]
        slack_s = max(SLACK_S, PEER_S * len(peers))
        self.slack = math.ceil(slack_s / max(times_s))
        self.tolerance = max(SLACK_STEPS, self.slack)
        self.far = max(BEHIND_STEPS, max(BEHIND_S, 3 * slack_s) / min(times_s))

    @property
    def is_lagging(self) -> bool:
        return self.lead - self.step > self.tolerance

    @property
    def is_ahead_of_all(self) -> bool:
        """True if other workers train, and this one has made more steps than they."""
        others = [each.step for each in self.peers.values() if each.trains]
        return self.step > max(others, default=math.inf)

    @property
    def have_all_ended(self) -> bool:
        """True if a peer has ended its training, and none trains any more."""
        peers = self.peers.values()
        return any(each.has_ended for each in peers) and not any(each.trains for each in peers)

    def laggards(self, by: int) -> list[int]:
        """Return the training peers that are more than `by` steps behind, but not far behind."""
        peers = self.peers.items()
        return [k for k, each in peers if by < self.step - each.step <= self.far and each.trains]

    def is_worth_waiting_for(self, worker: int, now_s: float) -> bool:
        """Return whether a laggard is only slower, and neither lost nor behind a slow network."""
        step, part, _ = self.peers[worker]
        # Late reports make each of two workers seem ahead, so both views are added.
        if self.step - step + part.behind <= 2 * self.tolerance:
            return False
        if part.claims and not part.claims[-1].weight:  # it is about to lose its part
            return False
        offer = part.offer
        patience_s = expected_step_s(part)
        if round(part.share * offer.items) not in offer.sizes:
            patience_s += 1e-6 * offer.pace.new if offer.pace else part.first_s
        return now_s < self._advanced[worker][1] + 2 * patience_s + SLACK_S

    @property
    def first_unreached_step(self) -> int:
        """The first step before which all peers can hear of a change.

        Peers without a part need no time for that, because they wait for this worker's reports.
        """
        training = [each for each in self.peers.values() if each.trains]
        if not training:
            return max(self.step + 1, self.lead)
        delays = [self.step - each.step - each.part.behind for each in training]
        return max(self.step, self.lead + min(3 * self.slack, max([self.slack, *delays])))
