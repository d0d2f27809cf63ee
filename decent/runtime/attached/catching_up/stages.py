"""The state of a worker whose script passes through steps that the run has made without it.

A worker *catches up* after it has joined, returned or resumed, and whenever it is far behind. It
has no say then: what its script computes on the way is not the run's history. It goes in stages:

1. It takes a `State` from its checkpoint, or asks the peer that has trained longest for one.
2. Its script passes through the steps up to that state's, which is the *goal*.
3. It loads the state. If the run is near, it has arrived. Otherwise it asks again.

A request is a field of the worker's report, and the answer comes in memos.
"""

from __future__ import annotations

import math
import struct
import time

from msgspec.structs import replace

from decent.files.worker_log import say
from decent.runtime.attached.catching_up.handover import NamedStates, State
from decent.runtime.attached.division import POLL_S, StepDivision
from decent.runtime.attached.gossip import AttachedGossip
from decent.runtime.shared.waiting import format_duration
from decent.worker import memos
from decent.worker.parts.chooser import PartChooser
from decent.worker.parts.positions import BEHIND_S, PeerProgress
from decent.worker.wire.messages import NOT_YET, Tenure

REPEAT_S = 5.0
"""A request is repeated after this time, once the peer has made another step."""
REQUESTS = 4
"""after which a worker does without the state"""
PIECE = struct.Struct("<HH")
"""begins each memo: its number, and how many there are"""
FIRST_NAME = 0x5747 << 48
"""of the memos with a state; the number of the request is added"""
MEASURE_S = 0.5
"""of catching up, before its duration is estimated"""
BEGINS = (
    "catching up from step {step} to {goal}. Meanwhile the script's files stay as they are, and "
    "what it prints is of the present model, not of those steps"
)
NO_STATE = (
    "worker {worker} did not get the states of the schedulers and of early stopping from its "
    "peers, so its own may differ"
)
ENDED = (
    "the script has ended at step {step}, while it was catching up with the run at step {goal}. "
    "Its tests do not improve meanwhile, so early stopping may have ended it. Turn that off on "
    "this machine, or let the script load a checkpoint of its own that has its counters"
)


class CatchUp:
    """Brings a worker's script to the run's step, and gives other workers the `states` for that."""

    def __init__(
        self,
        gossip: AttachedGossip,
        chooser: PartChooser,
        division: StepDivision,
        states: NamedStates,
    ) -> None:
        self.is_active = False
        self.goal = 0
        """the step before which the script certainly does not train"""
        self._gossip = gossip
        self._chooser = chooser
        self._positions = chooser.positions
        self._division = division
        self._states = states
        self._state: State | None = None  # to load at the goal
        self._answered: dict[int, Tenure] = {}  # each peer's latest request
        self._began = 0, 0.0  # the step and the time, after the latest wait
        self._lag = 0  # then
        self._shown_s = 0.0
        division.after_exchange = self._answer

    def begin_if_late(self, is_late: bool) -> None:
        """Begin at the script's first step, if the run or its checkpoint is further."""
        step = self._positions.step
        front = max(self._positions.lead if is_late else 0, self._chooser.skips_to)
        stored = self._division.stored
        if self._gossip.checkpoint_step > step:
            self._begin()
            self._aim_at(stored.state or State(self._gossip.checkpoint_step, stored.rates))
        elif front > step + 1:
            self._begin()

    def _begin(self) -> None:
        self.is_active = True
        self._chooser.tenure = self._chooser.tenure._replace(since=NOT_YET)
        text = BEGINS.format(step=self._positions.step, goal=self._front)
        say(f"worker {self._gossip.world.me}: {text}")

    @property
    def _front(self) -> int:
        return max(self.goal, self._positions.lead, self._chooser.skips_to)

    def _aim_at(self, state: State | None) -> None:
        """Set the goal: the step of `state`, or else that of the run."""
        self._state = state
        self.goal = self._front if state is None else state.step
        self._chooser.skips_to = max(self._chooser.skips_to, self.goal)
        self._began = self._positions.step, time.perf_counter()
        self._lag = self._front - self._positions.step
        if state is not None:
            self._states.load(state, with_schedules=False)
            self._division.stored.state = replace(state, statistics=[])
            self._chooser.tenure = self._chooser.tenure._replace(stored=state.step, source=-1)

    def record(self) -> None:
        """Note the state after a step, for checkpoints and for peers that ask."""
        if not self.is_active:
            self._division.stored.state = self._states.read(self._positions.step)
            self._answer()

    def after_step(self, reads_stream: bool) -> None:
        """Begin, go on or end, after the script has made or passed a step."""
        positions = self._positions
        is_far_behind = positions.lead - positions.step > positions.far
        if not self.is_active and is_far_behind and self._division.is_divided:
            self._begin()
        while self.is_active and positions.step >= self.goal:
            self._at_goal()
        if self.is_active and time.perf_counter() > self._shown_s + MEASURE_S:
            self._show(", reading its stream again" if reads_stream else "")

    def _at_goal(self) -> None:
        positions = self._positions
        if self._state is not None:
            self._states.load(self._state, with_schedules=True)
        self._division.exchange(at_once=True)
        is_near = self._front - positions.step <= positions.far
        if self._state is not None and is_near and positions.step >= self._gossip.checkpoint_step:
            self._arrive()
        elif (state := self._ask()) is not None or self._front > positions.step:
            self._aim_at(state)
        else:
            self._arrive()

    def _arrive(self) -> None:
        step = self._positions.step
        self.is_active = False
        self._state = None
        self._chooser.tenure = self._chooser.tenure._replace(since=step, stored=0, source=-1)
        self._gossip.show_catching_up("")
        self._gossip.take_updates()
        say(f"worker {self._gossip.world.me}: it has caught up at step {step}")

    # the time that is left

    @property
    def _remaining_s(self) -> float | None:
        """The time until the run is reached: inf if it is not gaining, None while not measured."""
        took_s = time.perf_counter() - self._began[1]
        lag = self._front - self._positions.step
        if took_s < MEASURE_S:
            return None
        return lag * took_s / (self._lag - lag) if lag < self._lag else math.inf

    @property
    def is_too_late(self) -> bool:
        """True if the others have ended, and would wait long for this worker."""
        if not (self.is_active and self._positions.have_all_ended):
            return False
        step, began_s = self._began
        took_s = time.perf_counter() - began_s
        step_s = took_s / max(1, self._positions.step - step)
        return took_s > MEASURE_S and step_s * (self._front - self._positions.step) > BEHIND_S

    def _show(self, why: str) -> None:
        self._shown_s = time.perf_counter()
        text = f"at step {self._positions.step} of {self._front}{why}"
        if self._remaining_s == math.inf:
            text += ", no faster than the run"
        elif self._remaining_s is not None:
            text += f", {format_duration(self._remaining_s)} left"
        self._gossip.show_catching_up(text)

    def describe_early_end(self) -> str:
        """Return the error of a script that has ended before it arrived."""
        return ENDED.format(step=self._positions.step, goal=self._front)

    # the peers' states

    def _choose_source(self) -> int | None:
        """Return the peer that has trained longest, or else the one with the newest checkpoint."""

        def has_state(peer: PeerProgress) -> bool:
            tenure = peer.part.tenure
            is_in_run = tenure.since < NOT_YET or tenure.stored > self._positions.step
            return is_in_run and not (peer.has_ended or peer.part.last_step)

        peers = self._positions.peers
        tenures = {worker: peer.part.tenure for worker, peer in peers.items() if has_state(peer)}
        return min(tenures, key=lambda k: (tenures[k].since, -tenures[k].stored, k), default=None)

    def _ask(self) -> State | None:
        """Wait for a peer's state, of this step or a later one. Return None if none has any."""
        for _ in range(REQUESTS):
            source = self._choose_source()
            if source is None or self._gossip.is_stopped:
                return None
            tenure = self._chooser.tenure
            step = self._positions.step
            self._chooser.tenure = tenure._replace(
                request=tenure.request + 1, source=source, at=step
            )
            state = self._wait_for_answer(source)
            if state is not None:
                return state
        self._gossip.warn(NO_STATE.format(worker=self._gossip.world.me))
        return None

    def _wait_for_answer(self, source: int) -> State | None:
        session = self._gossip.peer_session
        assert session is not None
        positions = self._positions
        name = FIRST_NAME + self._chooser.tenure.request
        pieces: dict[int, bytes] = {}
        asked_at = max(positions.step, positions.peers[source].step)
        until_s = time.perf_counter() + REPEAT_S
        self._division.exchange(at_once=True)
        while source == self._choose_source() and not self._gossip.is_stopped:
            if time.perf_counter() > until_s and positions.peers[source].step > asked_at + 1:
                break
            self._gossip.show_catching_up(f"waiting for the state of worker {source}")
            time.sleep(POLL_S)
            self._gossip.poll_while_waiting()
            self._division.exchange()
            for memo in session.take_memos():
                if (memo.sender, memo.name) == (source, name) and len(memo.content) > PIECE.size:
                    number, count = PIECE.unpack_from(memo.content)
                    pieces[number] = memo.content[PIECE.size :]
                    until_s = time.perf_counter() + REPEAT_S
                    if len(pieces) == count:
                        return State.decode(b"".join(pieces[k] for k in sorted(pieces)))
        return None

    def _answer(self) -> None:
        """Send the state to the peers that have asked this worker, and are not past its step."""
        session = self._gossip.peer_session
        state = self._division.stored.state
        if session is None or state is None:
            return
        for worker, peer in self._positions.peers.items():
            tenure = peer.part.tenure
            is_asked = tenure.source == self._gossip.world.me
            if not is_asked or self._answered.get(worker) == tenure or tenure.at > state.step:
                continue
            self._answered[worker] = tenure
            world = self._gossip.world
            if world.config.has_sites:  # a trainer's state has paths, and a scheduler's has losses
                schedulers = {} if world.has_privacy else state.schedulers
                state = replace(state, named={}, schedulers=schedulers)
            content = replace(state, statistics=self._states.statistics).encode()
            size = min(memos.MOST_BYTES, 2 * session.limits.chunk) - PIECE.size
            starts = range(0, min(len(content), memos.ROOM), size)
            for number, start in enumerate(starts):
                piece = PIECE.pack(number, len(starts)) + content[start : start + size]
                session.send_memo([worker], FIRST_NAME + tenure.request, piece)
