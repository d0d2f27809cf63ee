"""Compute the mean of all models in mid-training, because a script is about to test or save it.

A *meeting* changes no worker's parameters, so the method trains as it would without it. One worker
calls it, for its present step. The others take part when they have reached that step, whether or
not their scripts ask for it. Gossip pauses meanwhile. If no step follows, its result is the final
merge. The default method needs one only if its common model lacks much.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from decent.worker.codes.mean_chunks import MeanEncoding
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.means.reductions import AllReduceRounds
from decent.worker.progress import ProgressTracker
from decent.worker.slots import Array
from decent.worker.wire import messages as m

FIRST_MEETING = 1 << 38
"""the round of a meeting is this number plus its step"""
MEETINGS = range(FIRST_MEETING, 2 * FIRST_MEETING)
MOST_MEETINGS = 4
"""that may be open or awaited at the same time"""


@dataclass(eq=False, kw_only=True)
class Meetings(AllReduceRounds):
    """One worker's side of the meetings. It contributes its `parameters` with its `weight`."""

    parameters: Array
    progress: ProgressTracker
    weight: Callable[[], float]
    encoding: Callable[[], MeanEncoding]
    exchanges: Callable[[], int] = lambda: 0
    """counts the exchanges after which the parameters have to be read again"""
    _awaited: dict[int, float] = field(default_factory=dict)
    """rounds that peers have called, and the time at which this worker joins them at the latest"""
    _ended: set[int] = field(default_factory=set)  # rounds that are closed, or have left it out
    _read_for: tuple[int, int] = -1, -1  # the round, and the count of `exchanges`
    _is_reading = False

    @property
    def is_open(self) -> bool:
        return any(not each.closed for each in self.values())

    @property
    def is_awaited(self) -> bool:
        """Whether a peer has called a meeting for a step that this worker has yet to reach."""
        return bool(self._awaited)

    @property
    def present(self) -> TreeAllReduce | None:
        """The meeting of this worker's present step, if there is one."""
        return self.get(FIRST_MEETING + self.progress.step)

    @property
    def result(self) -> Array | None:
        """The mean of all models, if there is one for this worker's present step."""
        meeting = self.present
        return None if meeting is None or meeting.has_zero_total_weight else meeting.result

    @property
    def has_failed(self) -> bool:
        """Whether the meeting of the present step has ended without a result for this worker."""
        return FIRST_MEETING + self.progress.step in self._ended and self.result is None

    def call(self) -> None:
        """Begin the meeting of the present step, unless that has happened."""
        self._join(FIRST_MEETING + self.progress.step)

    def _join(self, round: int) -> None:
        self._awaited.pop(round, None)
        if round not in self and round not in self._ended:
            self.begin(round, self.parameters, self.weight(), encoding=self.encoding())
            if round in self:
                self[round].send_heartbeats()  # which tells the next workers in the tree

    def _absent_workers(self) -> set[int]:
        members = self.peers.members
        absent = super()._absent_workers() | self._workers_in_state("expected")
        return absent | (members.joining if members else set())

    def poll(self, exchanging: bool = False) -> None:
        """Join the meetings that are due, and send their messages unless exchanges are open."""
        present = FIRST_MEETING + self.progress.step
        part = self.progress.training.part
        has_stopped = self.progress.ended or (part is not None and part.restore.is_waiting)
        for round, latest_s in list(self._awaited.items()):
            if round <= present or has_stopped or latest_s <= self.context.now_s:
                self._join(round)
        if not exchanging:
            self._read_contribution()
        if not (exchanging or self._is_reading):
            super().poll()
        closed = [round for round, meeting in self.items() if meeting.closed]
        self._ended.update(closed)
        for round in closed:
            if round not in (present, max(present, *closed)):
                del self[round]

    def _read_contribution(self) -> None:
        """Have the store bring all to the host that an open meeting needs."""
        if self._is_reading or not self.is_open or self._read_for == (max(self), self.exchanges()):
            return
        self._read_for = max(self), self.exchanges()
        self._is_reading = True
        self.context.read_model()
        for meeting in self.values():
            if not meeting.closed:
                meeting.encoding.read_references()

        def on_read() -> None:
            self._is_reading = False

        self.context.jobs.after(on_read)

    def next_s(self, exchanging: bool = False) -> float:
        """Return the time at which `poll` has to be called next."""
        is_waiting = exchanging or self._is_reading
        return min([math.inf if is_waiting else super().next_s(), *self._awaited.values()])

    def receive(self, message: m.ReduceMessage, payload: Array | None) -> None:
        round = message.round
        meeting = self.get(round)
        has_result = meeting is not None and meeting.result is not None
        if not has_result and (isinstance(message, m.Close) or self.context.me in message.dead):
            self.forget(round)
        elif meeting is not None:
            super().receive(message, payload)
        elif round in self._ended:
            self.context.send(message.src, m.Close, round=round, dead=message.dead)
        elif len(self._awaited) + len(self) < MOST_MEETINGS:
            patience_s = self.context.limits.silent_s + 2 * self.context.clock.step_s
            self._awaited.setdefault(round, self.context.now_s + patience_s)
            super().receive(message, payload)

    def forget(self, round: int) -> None:
        """Drop a meeting with its result. Peers that ask about it are told that it is closed."""
        self._awaited.pop(round, None)
        if self.pop(round, None) is not None:
            self._ended.add(round)

    def _exclude(self, reduction: TreeAllReduce, dead: set[int]) -> None:
        if self.context.me in dead:
            reduction.closed = True
        elif not reduction.closed:
            super()._exclude(reduction, dead)
