"""The rule for a model that is behind: it takes from other models, but gives nothing.

Each model has *reached* a step of the run: that many steps were made on it one after the other, by
any workers. Every message tells that number, and the least that its sender expects of others.

A worker that hears its peers all the time follows their number, however slow it is: what it lacks
is allowed for by its weight. Steps that the run has made while it was away are a *lag*. Exchanges
shrink the lag as they shrink the difference between the models, and so do its own steps.

Fewer steps need not be less work. A side of a split is not behind if it has trained for as long as
the other, or if its workers have made more steps together. It then counts by their weights, as if
it had stayed connected. That does not hold for divided batches, where both sides take the same.

Only living peers count, so a model is never behind one that is lost. What it lacked is noted.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decent.worker.wire.messages import Standing, Work

FEW = 2
"""steps that a model may always lack"""
LAST_STEP = 2**53 - 1
"""that a message can carry"""
APART = 0.1
"""Groups that have both trained are averaged if one lacks at most this share of those steps."""
BURST_S = 1.0
"""Messages that have waited in a queue arrive within this time. They show no steady contact."""
OLD_STEPS = 10
"""A woken script may make so many steps at its old learning rate before it skips to the run's."""


class Team(NamedTuple):
    """The time of a worker's step, and the `steps` that all connected workers make meanwhile."""

    step_s: float
    steps: float
    shortest_s: float  # of their steps


@dataclass(frozen=True)
class OwnTraining:
    """What the rule has to know about a worker's training."""

    team: Callable[[], Team | None] = lambda: None
    """returns who trains this model; None if they divide their batches"""
    has_old_rate: Callable[[float], bool] = lambda steps: False
    """returns whether the script is more than so many steps before the run's"""
    unshared_steps: Callable[[], int] = lambda: 0


@dataclass
class WorkTally:
    """The training that a model holds: its time, and the steps of all workers that took part."""

    team: Team | None = None  # at the latest step
    trained_s: float = 0.0
    steps: float = 0.0


class RecentSum:
    """The sum of the amounts that were added in the last `span_s`."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._amounts: deque[tuple[float, float]] = deque()
        self._sum = 0.0

    def add(self, amount: float, now_s: float) -> None:
        self._amounts.append((now_s, amount))
        self._sum += amount

    def at(self, now_s: float) -> float:
        while self._amounts and self._amounts[0][0] < now_s - self._span_s:
            self._sum -= self._amounts.popleft()[1]
        return self._sum


class PeerNews:
    """When peers were heard, and the steps that they have shown in the latest burst."""

    def __init__(self, silent_s: float) -> None:
        self.steps = RecentSum(BURST_S)
        self.returned_s = -math.inf  # the end of the latest silence of all peers
        self._silent_s = silent_s
        self._heard_s = math.inf

    def on_heard(self, now_s: float) -> None:
        if now_s > self._heard_s + self._silent_s:
            self.returned_s = now_s
        self._heard_s = now_s


class Staleness:
    """How far the `chunks` of one worker's model are behind those of its peers.

    Unless it `is_used`, no model is ever behind. `silent_s` is a silence that counts as an absence.
    """

    def __init__(
        self,
        chunks: int = 1,
        silent_s: float = 0.0,
        is_used: bool = False,
        training: OwnTraining | None = None,
    ) -> None:
        self.has_model = True
        self.is_behind = False
        """from the moment that it lacks too much, until it lacks at most one step"""
        self.lag = 0.0
        """the largest of all chunks"""
        self.is_slower = False  # it counts with fewer steps, and has yet to be averaged
        self.lost = 0.0  # the steps that it was behind workers which were then lost
        self.training = training or OwnTraining()
        self.is_mixing: Callable[[], bool] = lambda: True
        """returns whether the peers' steps can reach this model"""
        self.is_used = is_used
        self._front = 0.0  # the furthest that this model, or a peer's, has reached
        self._lags = np.zeros(chunks)
        self._tally = WorkTally()
        self._peers: dict[int, Standing] = {}
        self._gained = RecentSum(silent_s + 2 * BURST_S)  # by this model, apart from catching up
        self._news = PeerNews(silent_s)
        self._missed_floor = 0  # what the peers expected of this model after its latest absence
        self._steps = 0  # own ones, in this process
        self._step_began_at = 0.0  # what the model had reached then
        self._behind_since = 0  # own steps
        self._lost_at: dict[int, int] = {}  # by worker, own steps
        self._is_resuming = False

    @property
    def reached(self) -> float:
        return self._front - self.lag

    @property
    def pace(self) -> float:
        """The share of the others' steps that this model has made while it `is_slower`."""
        team = self.training.team() if self.is_slower else None
        return team.shortest_s / team.step_s if team else 1.0

    def floor(self, now_s: float, peer: int | None = None) -> int:
        """Return the least that another model has to have reached, to be averaged with this one."""
        if self._is_resuming or not self.is_used:
            return 0
        return max(0, math.floor(self.reached - self._allowed_steps(now_s, peer)))

    def _allowed_steps(self, now_s: float, peer: int | None) -> float:
        apart = 0 if peer is None else self._steps - self._lost_at.get(peer, self._steps)
        return self._gained.at(now_s) + FEW + APART * max(apart, self.training.unshared_steps())

    def _work(self, now_s: float, peer: int | None = None) -> Work | None:
        tally = self._tally
        if tally.team is None:
            return None
        least_s = tally.trained_s - self._allowed_steps(now_s, peer) * tally.team.shortest_s
        amounts = 1000 * tally.trained_s, 1000 * max(0.0, least_s), tally.steps
        return Work(*(int(min(LAST_STEP, each)) for each in amounts))

    def standing(self, peer: int, now_s: float) -> Standing | None:
        """Return what a message to `peer` says of this model."""
        if not self.has_model:
            return Standing(-1, 0, True)
        if not self.is_used:
            return None
        floor = self.floor(now_s, peer)
        return Standing(math.floor(self.reached), floor, self.is_behind, self._work(now_s, peer))

    # the peers

    def hear(self, peer: int, standing: Standing | None, is_prompt: bool, now_s: float) -> None:
        """Take the `standing` of a peer's message. Only one that `is_prompt` can lower it."""
        known = self._peers.get(peer)
        if standing is None:
            self._peers.pop(peer, None)
            return
        if known is not None and standing.reached < known.reached and not is_prompt:
            return
        self._peers[peer] = standing
        if not self.is_used:
            return
        self._news.on_heard(now_s)
        if peer in self._lost_at and standing.reached >= self.floor(now_s):
            del self._lost_at[peer]
        is_current = self.has_model and not (self.is_behind or standing.is_behind)
        is_short = is_current and self.reached < standing.floor
        if is_short and _has_worked_as_much(self._work(now_s), standing.work):
            self.is_slower = True
            self._gained.add(standing.reached - self.reached, now_s)
            self._front = max(self._front, standing.reached)
            self._lags[:] = self._front - standing.reached
            self._change_lags(0.0)
        elif standing.reached > self._front:
            self._follow(standing, now_s)
        if self.lag or self.is_behind:
            if self.reached < standing.floor:
                self._fall_behind()
            self._review()
        is_level = is_current and not self.is_behind and abs(self.reached - standing.reached) < 1
        if is_level and standing.work is not None:
            self._tally.trained_s = standing.work.trained_ms / 1000
            self._tally.steps = standing.work.steps

    def _follow(self, standing: Standing, now_s: float) -> None:
        """Note that a peer's model has got further than any before."""
        gain = standing.reached - self._front
        burst = self._news.steps
        was_away = self._front - burst.at(now_s) < standing.floor and not self._is_resuming
        self._front = standing.reached
        are_both_resuming = self._is_resuming and not standing.floor
        if not are_both_resuming:  # a peer's later checkpoint is no sign of an absence
            burst.add(gain, now_s)
        # Short absences add up too, until it has taken from a peer.
        has_returned = now_s < self._news.returned_s + BURST_S and not self._is_resuming
        has_missed = has_returned or was_away or standing.is_behind
        if was_away and not (self.is_behind or has_returned):  # it lacks all that it has just heard
            self._change_lags(burst.at(now_s))
        elif has_missed or not (self.has_model and self.is_mixing()):
            self._change_lags(gain)
        else:
            self._gained.add(gain, now_s)
        if was_away:
            self._missed_floor = standing.floor
            self._fall_behind()

    def forget(self, peer: int, is_lost: bool) -> None:
        """Stop comparing with a peer. One that `is_lost` may go on training in another group."""
        self._peers.pop(peer, None)
        if is_lost:
            self._lost_at.setdefault(peer, self._steps)
        self._review()

    def lacks_model(self, peer: int) -> bool:
        return peer in self._peers and self._peers[peer].reached < 0

    def is_recent(self, standing: Standing | None) -> bool:
        """Return whether a model with this `standing` is behind none that the peers have now."""
        floors = (each.floor for each in self._peers.values())
        return standing is None or standing.reached >= max(floors, default=0)

    def is_peer_behind(self, peer: int, now_s: float) -> bool:
        """Return whether a peer's model is behind, even if that peer has yet to find it out."""
        standing = self._peers.get(peer)
        if standing is None:
            return False
        if self.is_behind or not self.has_model:
            floor = max(each.floor for each in self._peers.values())
        else:
            floor = self.floor(now_s, peer)
            is_short = standing.reached < floor
            if is_short and _has_worked_as_much(standing.work, self._work(now_s, peer)):
                floor = 0
        return standing.is_behind or standing.reached < floor

    # this worker's model

    def on_steps(self, count: int, now_s: float) -> None:
        """Count own steps."""
        self._steps += count
        self._is_resuming = False
        if not self.is_used:
            return
        gain = self._step_began_at + count - self.reached
        self._tally.team = team = self.training.team()
        if gain > 0:
            if team:
                self._tally.trained_s += gain * team.step_s
                self._tally.steps += gain * team.steps
            self._gained.add(gain, now_s)
            beyond = max(0.0, gain - self.lag)
            self._front = min(self._front + beyond, LAST_STEP)
            if self.lag:
                self._change_lags(-gain)
        if self.is_behind and self._makes_old_steps:
            np.maximum(self._lags, 4 * FEW, out=self._lags)  # which takes two exchanges to undo
            self._change_lags(0.0)
        self._step_began_at = self.reached
        self._review()

    def would_shrink_lag(self, reached: int) -> bool:
        """Return whether a model that had `reached` a step holds what this one has missed."""
        return self.lag > 0 and reached >= min(self._missed_floor, math.floor(self._front))

    def on_taken(self, chunks: range | None, share: float) -> None:
        """Note that `chunks`, or all, have made up a `share` of their lag by taking from a peer."""
        self.is_slower &= chunks is not None and chunks.stop < len(self._lags)
        if self.lag:
            self._lags[slice(None) if chunks is None else chunks] *= 1 - share
            self._change_lags(0.0)
            self._review()

    def on_downloaded(self, chunk: int, standing: Standing | None) -> None:
        """Note that a chunk was read from a peer with this `standing`."""
        self._lags[chunk] = max(0.0, self._front - standing.reached) if standing else 0.0
        self._change_lags(0.0)

    def _change_lags(self, steps: float) -> None:
        np.clip(self._lags + steps, 0.0, self._front, out=self._lags)
        self.lag = float(self._lags.max())

    def _fall_behind(self) -> None:
        if not self.is_behind:
            self.is_behind = True
            self._behind_since = self._steps

    @property
    def _makes_old_steps(self) -> bool:
        allowed = max((each.reached - each.floor for each in self._peers.values()), default=FEW)
        is_early = self._steps <= self._behind_since + OLD_STEPS
        return is_early and self.training.has_old_rate(allowed)

    def _review(self) -> None:
        """Let the front fall back to what living workers have, and see whether the lag is gone."""
        front = max([self.reached, *(each.reached for each in self._peers.values())])
        if self.lag and front < self._front and not self._is_resuming:
            if self.is_behind:
                self.lost += self._front - front + self._steps - self._behind_since
            self._change_lags(front - self._front)
            self._front = front
        if self.is_behind and self.has_model and self.lag <= 1:
            self.is_behind = self._makes_old_steps

    # checkpoints

    def trust_peers(self) -> None:
        """Find no further model behind until the first step, because all have resumed together."""
        self._is_resuming = True

    def state(self) -> dict[str, Any]:
        return {
            "reached": self.reached,
            "behind_by": self.lag if self.is_behind else 0.0,
            "trained_s": self._tally.trained_s,
            "all_steps": self._tally.steps,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        behind_by = state.get("behind_by", 0.0)
        self._front = state["reached"] + behind_by
        self._change_lags(behind_by - self.lag)
        self.is_behind = behind_by > 0
        self._step_began_at = self.reached
        self._tally.trained_s = state.get("trained_s", 0.0)
        self._tally.steps = state.get("all_steps", 0.0)


def _has_worked_as_much(work: Work | None, other: Work | None) -> bool:
    """Return whether a model with fewer steps in a row still counts next to the `other`."""
    if work is None or other is None:
        return False
    return work.trained_ms >= other.least_ms or work.steps > other.steps
