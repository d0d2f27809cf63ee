"""The state of a worker whose script passes through steps that the run has made without it.

A worker *fast-forwards* after it has joined, returned or resumed, and whenever it is far behind. It
has no say then: what its script computes on the way is not the run's history. It goes in stages:

1. It takes a `State` from its checkpoint, or asks the peer that has trained longest for one.
2. Its script passes through the steps up to that state's, which is the *goal*.
3. It loads the state. If the run is near, it has arrived. Otherwise it asks again.

Large tensors are asked for only once, when the run is near. Saved models are fetched after the
arrival, while the script trains.
"""

import io
import math
import time
from typing import BinaryIO, NamedTuple

from msgspec.structs import replace

from decent.files.worker_log import say
from decent.runtime.shared.waiting import format_duration
from decent.user_scripts.division.reports import POLL_S
from decent.user_scripts.division.split import StepDivision
from decent.user_scripts.fast_forward.handover import NamedStates, SavedTrainingState, State
from decent.user_scripts.fast_forward.held_tensors import HeldTensors
from decent.user_scripts.fast_forward.past import Past
from decent.user_scripts.fast_forward.saved_models import SavedModels, open_saved_model
from decent.user_scripts.fast_forward.transfers import REQUESTS, Download, Uploads
from decent.user_scripts.fast_forward.writes import ScriptWrites
from decent.user_scripts.files import untranslated
from decent.user_scripts.gossip import KEPT
from decent.worker.parts.positions import BEHIND_S, PeerPosition
from decent.worker.wire.messages import NOT_YET, Tenure

STATES = SMALL_STATE, WHOLE_STATE = "", "/"
"""the items that are not files"""
MAX_COPIES = 8
MAX_PAST_BYTES = 1 << 30
"""An item may be as large as so many copies of the model, and these bytes."""
MEASURE_S = 0.5
"""of a fast-forward, before its duration is estimated"""
BEGINS = (
    "catching up from step {step} to {goal}. The script repeats these steps without training, and "
    "gets the results that its tests had"
)
NO_STATE = (
    "worker {worker} did not get the states of the schedulers and of early stopping from its "
    "peers, so its own may differ"
)
ENDED = (
    "the script has ended at step {step}, while it was catching up with the run at step {goal}. "
    "If the results of its earlier tests were not recorded, early stopping may have ended it. Turn "
    "that off on this machine, or let the script load a checkpoint of its own that has its counters"
)


class ScriptRecord(NamedTuple):
    """The numbers that a script has read, the tensors in its variables, and its file writes."""

    past: Past
    held: HeldTensors
    writes: ScriptWrites

    def on_test(self) -> None:
        """Note that the script has ended a pass, or evaluates its model."""
        self.past.on_test()
        self.held.on_test()


class FastForward:
    """Brings a worker's script to the run's step, and gives other workers the `states` for that."""

    def __init__(self, division: StepDivision, states: NamedStates, record: ScriptRecord) -> None:
        self.is_active = False
        self.goal = 0
        """the step before which the script certainly does not train"""
        self.states = states
        self._gossip = division.gossip
        self._chooser = division.chooser
        self._positions = division.chooser.positions
        self._division = division
        self._past = record.past
        self._held = record.held
        self._writes = record.writes
        self._state: State | None = None  # to load at the goal
        self._has_all_tensors = False  # or has asked for them in vain
        self._uploads = Uploads(division.gossip.world.me, self._open_item)
        self.models = SavedModels(record.writes, self._download)
        self._began = 0, 0.0  # the step and the time, after the latest wait
        self._lag = 0  # then
        self._shown_s = 0.0
        division.reports.after_exchange = self._answer
        division.reports.stored.complete = self._for_checkpoint

    def begin_if_late(self, is_late: bool) -> None:
        """Begin at the script's first step, if the run or its checkpoint is further."""
        step = self._positions.step
        front = max(self._positions.lead if is_late else 0, self._chooser.skips_to)
        stored = self._division.reports.stored
        if stored.state and stored.state.past:  # also if the script has loaded a later checkpoint
            self._past.add(stored.state.past, stored.state.step)
        if self._gossip.checkpoint_step > step:
            self._begin()
            self._aim_at(stored.state or State(self._gossip.checkpoint_step, stored.rates))
        elif front > step + 1:
            self._begin()
            former = self._former_state()
            if former is not None and step < former.step <= front:
                self._aim_at(replace(former, lacks_tensors=True))
        if self._state is not None:
            self._writes.expect_checkpoint(self._state)

    def _former_state(self) -> State | None:
        """Return the state in the checkpoint of a worker that has taken a peer's model instead."""
        stored = SavedTrainingState()
        stored.load_state_dict(self._gossip.take_unused_checkpoint().get(KEPT, {}))
        return stored.state

    def begin_earlier_training(self, last: State) -> None:
        """Begin to pass through a training that has ended with the state `last`."""
        self.is_active = True
        self._writes.protect()
        self._past.add({}, known=last.step + 1)  # what followed its last step is recorded too
        self._aim_at(last)

    def _begin(self) -> None:
        self.models.pause()
        self._writes.protect()
        self._has_all_tensors = False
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
            if self._gossip.world.folder is not None:  # an earlier training must not see its end
                self.states.load(state, with_schedules=False)
            self._division.reports.stored.state = state
            if state.past is not None:
                self._past.add(state.past, state.step)
            self._chooser.tenure = self._chooser.tenure._replace(stored=state.step, source=-1)
        self._writes.has_gap |= self.goal > max(self._past.known, self._positions.step)

    def record(self) -> None:
        """Note the state after a step, for checkpoints and for peers that ask."""
        if not self.is_active:
            self._division.reports.stored.state = self.states.read(self._positions.step)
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
        if not self.is_active:
            self.models.poll()

    def _at_goal(self) -> None:
        positions = self._positions
        if self._state is not None:
            self.states.load(self._state, with_schedules=True)
            if self._state is self._writes.own_state:
                self._check_tensors()
        self._division.reports.exchange(at_once=True)
        is_near = self._front - positions.step <= positions.far
        is_there = is_near and positions.step >= self._gossip.checkpoint_step
        if self._state is not None and is_there:
            if self._state.lacks_tensors and not self._has_all_tensors:
                self._has_all_tensors = True
                self._aim_at(self._ask(WHOLE_STATE) or self._state)
            else:
                self._arrive()
        elif (state := self._ask(SMALL_STATE)) is not None or self._front > positions.step:
            self._aim_at(state)
        else:
            self._arrive()

    def _arrive(self) -> None:
        step = self._positions.step
        self.is_active = False
        self._writes.has_gap |= self._state is None or self._state.lacks_tensors
        # In a gap, a copy fits the results that the script has seen, and only those steps are lost.
        if not (self._writes.has_gap and self._writes.own_state.step):
            self._check_tensors()
        self._state = None
        self._chooser.tenure = self._chooser.tenure._replace(since=step, stored=0, source=-1)
        self._gossip.show_fast_forward("")
        self._gossip.take_updates()
        self._gossip.restore_random_numbers()
        if self._gossip.world.folder is not None:
            say(f"worker {self._gossip.world.me}: it has caught up at step {step}")

    def _check_tensors(self) -> None:
        """Note which of the script's tensors were not handed over, while its model stands still."""
        false_copy = self.states.find_false_copy()
        if self._gossip.world.folder is not None:  # else a later training's state may mend it
            self._writes.lacks_state |= self._held.has_changed_large_one(self.states.in_use)
            if false_copy is not None:
                self._writes.on_false_copy(false_copy)

    def _for_checkpoint(self, state: State) -> State:
        """Complete `state`. While the script fast-forwards, it has yet to get there."""
        if not (self.is_active and state.tensors):
            state = self.states.complete(state, with_buffers=False, with_held=True)
        ends = state.log_ends if self.is_active else self._writes.log_ends()
        return replace(state, past=self._past.rows, log_ends=ends)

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
        self._gossip.show_fast_forward(text)

    def describe_early_end(self) -> str:
        """Return the error of a script that has ended before it arrived."""
        return ENDED.format(step=self._positions.step, goal=self._front)

    # the peers' states

    def _choose_source(self) -> int | None:
        """Return the peer that has trained longest, or else the one with the newest checkpoint."""

        def has_state(peer: PeerPosition) -> bool:
            tenure = peer.part.tenure
            is_in_run = tenure.since < NOT_YET or tenure.stored > self._positions.step
            return is_in_run and not (peer.has_ended or peer.part.last_step)

        peers = self._positions.peers
        tenures = {worker: peer.part.tenure for worker, peer in peers.items() if has_state(peer)}
        return min(tenures, key=lambda k: (tenures[k].since, -tenures[k].stored, k), default=None)

    def _download(self, item: str, target: BinaryIO) -> Download | None:
        """Ask a peer for `item`. Return None if no peer can be asked."""
        source = self._choose_source()
        session = self._gossip.peer_session
        if source is None or session is None or self._gossip.is_stopped:
            return None
        if self._gossip.world.config.has_sites and item not in STATES:  # a path is private too
            return None
        room = MAX_PAST_BYTES + MAX_COPIES * sum(each.nbytes for each in self.states.in_use)
        download = Download(session, self._chooser, source, item, target, room)
        self._division.reports.exchange(at_once=True)
        return download

    def _ask(self, item: str) -> State | None:
        """Wait for a peer's state, of this step or a later one. Return None if none has any."""
        for _ in range(REQUESTS):
            content = io.BytesIO()
            if (download := self._download(item, content)) is None:
                return None
            source = self._chooser.tenure.source
            while download.poll() and source == self._choose_source():
                if self._gossip.is_stopped:
                    return None
                self._gossip.show_fast_forward(f"waiting for the state of worker {source}")
                time.sleep(POLL_S)
                self._gossip.poll_while_waiting()
                self._division.reports.exchange()
            if download.is_complete and (state := State.decode(content.getvalue())):
                return replace(state, log_ends=None, time_ns=0)
        self._gossip.warn(NO_STATE.format(worker=self._gossip.world.me))
        return None

    def _answer(self) -> None:
        """Answer the peers that have asked this worker, and are not past its step."""
        session = self._gossip.peer_session
        state = self._division.reports.stored.state
        if session is not None and state is not None:
            requests = {worker: peer.part.tenure for worker, peer in self._positions.peers.items()}
            self._uploads.answer(session, {k: v for k, v in requests.items() if v.at <= state.step})

    def _open_item(self, request: Tenure) -> BinaryIO | None:
        """Return what a peer has asked for. Private data leave their traces in most of it."""
        world = self._gossip.world
        is_private = world.config.has_sites
        state = self._division.reports.stored.state
        assert state is not None
        assert world.folder is not None
        if request.item not in STATES:
            with untranslated():
                return None if is_private else open_saved_model(world.folder, request.item)
        pending = dict(state.tensors if self.is_active and not is_private else ())
        state = self.states.complete(state, with_buffers=True, with_held=not is_private)
        rows = {step: row for step, row in self._past.rows.items() if step >= request.at}
        tensors = [*(dict(state.tensors) | pending).items()]
        state = replace(state, tensors=tensors, past=rows, log_ends=None, time_ns=0)
        if is_private:  # a trainer's state has paths, and a scheduler's has losses
            schedulers = {} if world.has_privacy else state.schedulers
            state = replace(state, named={}, schedulers=schedulers, past=None)
        if request.item == SMALL_STATE:
            state = state.with_small_tensors()
        return io.BytesIO(state.encode())
