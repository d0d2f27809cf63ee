"""`Machine`: the state machine that drives one machine of a run.

    GATHERING → CLAIMING → CHOOSING → STARTING → TRAINING → COLLECTING → ENDED
        ↑                                  ↓         ↓
        └────────────────────────────────── STOPPING ┘

It keeps these promises, which tests/machine checks in generated histories:

- A model is given up only for one with as much training (see `succession`), and a copy is kept.
- Machines that reach each other end up in one generation, and so with one model.
- A machine that waits says for what.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto

from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import ACTIVE, Member
from decent.files.records import Outcome, Status
from decent.launcher.machine import places, succession
from decent.launcher.machine.actions import Action, Claim, Finish, KeepModel, Say, SetAside, Start
from decent.launcher.machine.lineage import Lineage
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import SILENT_S, Roster
from decent.launcher.machine.setup import Setup
from decent.launcher.machine.stored import Stored, best_cut, covering
from decent.launcher.machine.succession import has_begun, is_newer, names_of, trainers, training_of
from decent.worker import Span

GATHER_S = 5.0
"""how long a machine looks for others before it trains without them"""
CLAIM_S = 4.0
"""how long it asks for the place that it had: the servers keep that for a process that has died"""
CLAIM_AGAIN_S = 0.5
DISPLACED_S = 6.0
"""after which it gives up a place that a server keeps for another machine"""
SPLIT_S = 10.0
"""after which the earlier of two generations stops, if they are too close to tell which is ahead"""
RESULTS_S = 60.0
"""how long it waits for the results of machines that were merged with it"""
QUIET_S = 15.0
"""shorter waits are not mentioned"""


class Stage(Enum):
    """The states of a `Machine`."""

    GATHERING = auto()
    """looks for other machines"""
    CLAIMING = auto()
    """asks the servers for a place"""
    CHOOSING = auto()
    """decides whose model to continue with"""
    STARTING = auto()
    """its workers load, and must not make a step yet"""
    TRAINING = auto()
    STOPPING = auto()
    """its workers have to stop as after Ctrl-C; then it gathers again"""
    COLLECTING = auto()
    """its workers have ended, and it exchanges results with the others"""
    ENDED = auto()


class Machine:
    """Decides for the machine `own`, whose folder has the `stored` model, from the time `now_s` on.

    The driver tells the `roster` what other machines send, calls the methods `on_…` when something
    has happened, and `advance` several times a second. `stage` says whether workers may train.
    """

    def __init__(
        self, setup: Setup, own: OwnMachine, roster: Roster, stored: Stored, now_s: float
    ) -> None:
        self.setup = setup
        self.own = own
        self.roster = roster
        self.stage = Stage.GATHERING
        self.waits_for = ""
        """what it has told the user that it waits for; empty if it does not wait"""
        self._member = own.member
        self._stored = stored
        self._now_s = now_s
        self._began_s = now_s
        self._stage_s = now_s  # when the stage began
        self._actions: list[Action] = []

        self._has_place = setup.is_assigned  # their driver has claimed it at the first server
        self._refused: set[tuple[int, ...]] = set()
        self._claim_at_s = now_s
        self._displaced_s: float | None = None  # since when another machine has the place

        self._start = Start("")  # of the workers that run
        self._first_cut: int | None = None
        self._stored_training = -1  # which a machine that follows gives up
        self._first_training = 0  # the least that the workers may have begun with
        self._ready_s = math.inf
        self._lineage: Lineage | None = None
        self._split: tuple[float, int] | None = None  # since when, and our training then
        self._has_finished = False
        self._stop_reason = ""
        self._merged: set[int] = set()
        own.wait_with(stored, setup.may_start_over)

    def advance(self, now_s: float) -> list[Action]:
        """Let time pass, and return what the driver has to do now.

        Raises ConfigError if this machine cannot take part, and RuntimeFault if it was removed.
        """
        self._now_s = now_s
        self.roster.advance(now_s)
        if self.stage is Stage.GATHERING:
            self._gather()
        if self.stage is Stage.CLAIMING:
            self._claim()
        elif self.stage is Stage.CHOOSING:
            self._choose()
        elif self.stage in (Stage.STARTING, Stage.TRAINING):
            self._supervise()
        elif self.stage is Stage.COLLECTING:
            self._collect()
        actions = self._actions
        self._actions = []
        return actions

    def _enter(self, stage: Stage) -> None:
        self.stage = stage
        self.waits_for = ""
        self._stage_s = self._now_s

    def _wait(self, text: str, quiet_s: float = QUIET_S) -> None:
        """Say once what this machine waits for, when the stage has lasted for `quiet_s`."""
        if text != self.waits_for and self._now_s >= self._stage_s + quiet_s:
            self.waits_for = text
            self._actions.append(Say(text))

    # finding a place

    def _gather(self) -> None:
        self._check_not_removed()
        present = self.roster.present
        is_complete = not self._missing_workers() and bool(self._member.workers)
        is_over = self._now_s >= self._stage_s + GATHER_S
        if is_over or is_complete or trainers(present) or self._is_new_run():
            self._check_not_too_late()
            self._refused.clear()
            self._claim_at_s = self._now_s
            self._enter(Stage.CHOOSING if self._has_place else Stage.CLAIMING)

    def _is_new_run(self) -> bool:
        """Return whether this machine may start from scratch at once: none has ever had a model."""
        if not self.setup.may_start_over or self._stored.spans:
            return False
        if self._stored.run == self.setup.name:
            return False
        if not self.setup.is_assigned:
            return not self._stored.run
        return not any(
            each.checkpoints or each.visits or has_begun(each) or self._had_our_place(each)
            for each in self.roster.others
        )

    def _had_our_place(self, other: Member) -> bool:
        return bool(other.run) and not {*other.workers}.isdisjoint(self._member.workers)

    def _missing_workers(self) -> list[int]:
        """Return the workers of the run that no present machine has."""
        there = {worker for each in (self._member, *self.roster.present) for worker in each.workers}
        return [worker for worker in range(self.setup.workers) if worker not in there]

    def _check_not_removed(self) -> None:
        if places.is_removed(self._member, self.roster.others, self.roster.removed):
            raise RuntimeFault(
                "the person who has invited you has removed this machine from the run"
            )

    def _check_not_too_late(self) -> None:
        if self.setup.apart:
            return
        if any(each.phase > 1 for each in self.roster.present):
            raise ConfigError(
                "the other workers are in a later training of the script, and a worker can return "
                "only in the first one",
                remedy="wait for the end of the run, or start a new one",
            )
        reason = succession.reason_of_end(self.roster.others, self.roster.present)
        if reason:
            raise ConfigError(reason, remedy="it is too late to join: ask for a copy")

    def _claim(self) -> None:
        if self._now_s < self._claim_at_s:
            return
        own = self._member
        choices = [tuple(own.workers)]
        if self.setup.places:
            roster = self.roster
            free = places.free_places(self.setup.places, own, roster.others, roster.present)
            choices = [(place,) for place in free]
        workers = next((each for each in choices if each not in self._refused), None)
        if own.workers and workers != tuple(own.workers):
            self._check_may_leave_place()
        if workers is None:
            raise ConfigError(
                "all places for other machines are taken",
                remedy="try again when someone has left, or ask for a run with more places",
            )
        self._claim_at_s = math.inf
        self._actions.append(Claim(workers))

    def _check_may_leave_place(self) -> None:
        """Raise ConfigError if this machine needs its place, where its checkpoints belong."""
        own = self._member
        if not self.setup.places:
            raise ConfigError(
                f"worker {own.workers[0]} of this run has been started again elsewhere",
                remedy="stop that first",
            )
        others = [training_of(each) for each in trainers(self.roster.present)]
        if self._stored.spans and is_newer(training_of(own), max(others, default=-1)):
            raise ConfigError(
                f"this machine has the newest model (step {self._stored.step}), but another one "
                f"has its place, worker {own.workers[0]}",
                remedy="ask that one to stop, and to join again after you",
            )

    def on_claim(self, workers: Sequence[int], is_granted: bool) -> None:
        """Take the servers' answer to a `Claim`."""
        own = self._member
        is_former = [*workers] == own.workers
        if not is_granted:
            self._claim_at_s = self._now_s
            if is_former and self._now_s < self._stage_s + CLAIM_S:
                self._claim_at_s += CLAIM_AGAIN_S
            else:
                self._refused.add(tuple(workers))
            return
        if own.workers and not is_former:
            self._actions.append(SetAside(own.workers[0]))
            self._stored = Stored(self._stored.run)
            self.own.wait_with(self._stored, self.setup.may_start_over)
        own.workers = [*workers]
        own.name = places.unique_name(own.name, self.roster.others)
        self._has_place = True
        self._displaced_s = None
        self._enter(Stage.CHOOSING)

    def on_servers(self, is_displaced: bool) -> None:
        """Note whether a server keeps one of this machine's workers for another machine, as may
        happen after a laptop has slept."""
        if not is_displaced:
            self._displaced_s = None
        elif self._displaced_s is None:
            self._displaced_s = self._now_s

    # choosing a model

    def _choose(self) -> None:
        own = self._member
        if self._start.run:  # the driver has not started the workers yet
            return
        self._check_not_removed()
        self._check_not_too_late()
        if self.setup.apart:
            return self._start_apart()
        leader = succession.choose_leader(own, self.roster.present)
        if self._is_new_run() and not trainers(self.roster.present):
            self._start_at(self.setup.name, 0, 0)
        elif leader is None:
            self._give_up_without_model()
        elif leader is own:
            self._lead()
        elif self._can_start_with(leader):
            assert leader.first_cut is not None
            self._start_at(leader.run, leader.first_cut, training_of(leader))
        elif leader.run and (self.setup.is_assigned or leader.state != "starting"):
            self._follow(leader)  # an invited machine needs the leader's first model for that
        else:
            self._wait(f"waiting until {leader.name}, which has the model, has started", 1.0)

    def _start_apart(self) -> None:
        """Start workers that exchange nothing. They share a name only to see others' results."""
        names = [each.run for each in self.roster.present if each.run]
        spans = {worker: Span(*own[-1]) for worker, own in self._stored.spans.items()}
        self._order(Start(min(names, default=self.setup.name), spans), 0, 0)

    def _give_up_without_model(self) -> None:
        """Raise ConfigError, once no further machine is expected that could have a model."""
        if self._waits_for_missing():
            return
        if self.setup.is_assigned:
            raise ConfigError(
                "no machine of this run has a checkpoint",
                remedy="start a new run; --checkpoint-every N takes checkpoints",
            )
        if self._now_s >= self._stage_s + GATHER_S:
            raise ConfigError(
                "no machine of this run trains at the moment, and this one has no model",
                remedy="try again when one has returned",
            )

    def _waits_for_missing(self) -> bool:
        """Return whether machines that resume together still wait for some of their number."""
        missing = self._missing_workers()
        is_patient = self._now_s < self._stage_s + self.setup.start_s
        if self.setup.is_assigned and missing and is_patient and not trainers(self.roster.present):
            self._wait(_describe_missing(missing))
            return True
        return False

    def _lead(self) -> None:
        """Begin a generation with this machine's checkpoints, or from scratch."""
        own = self._member
        cut = 0
        known = [self._stored.run, *(each.run for each in self.roster.others), self.setup.name]
        if self._stored.spans:
            if self._waits_for_missing():
                return
            together = [
                each.checkpoints
                for each in self.roster.present
                if self.setup.is_assigned
                and not each.run
                and succession.can_resume_together(each, own)
            ]
            cut = best_cut(self._stored.spans, together)
            known.insert(0, own.stored_run)
        name = succession.next_name([*filter(None, known)], own.workers[0], self.setup.workers)
        start = f"from step {self._stored.step}" if self._stored.spans else "from the start"
        self._actions.append(Say(f"the run continues {start} on this machine"))
        others = [each for each in self.roster.others if each.state not in (*ACTIVE, "removed")]
        newest = max(others, key=training_of, default=None)
        if newest is not None and is_newer(training_of(newest), training_of(own)):
            text = "If it returns with a newer model, the run continues from that"
            self._actions.append(Say(f"{newest.name} got to step {newest.step}. {text}"))
        self._start_at(name, cut, training_of(own))

    def _can_start_with(self, leader: Member) -> bool:
        """Return whether this machine has what the `leader`, which does not train yet, starts with.
        Then it need not read a model, and keeps the state of its optimizer."""
        cut = leader.first_cut
        if not self.setup.is_assigned or not leader.run or cut is None:
            return False
        if any(each.run == leader.run and self._had_our_place(each) for each in self.roster.others):
            return False
        if any(each.run == leader.run and has_begun(each) for each in self.roster.others):
            return False
        if not cut:
            return True
        has_cut = bool(covering(self._stored.spans, cut))
        return has_cut and succession.can_resume_together(self._member, leader)

    def _start_at(self, run: str, cut: int, trained: int) -> None:
        if not cut or cut < self._stored.newest_cut:
            self._actions.append(KeepModel())
        self._order(Start(run, covering(self._stored.spans, cut)), cut, trained)

    def _follow(self, leader: Member) -> None:
        self._actions.append(KeepModel())
        self._order(Start(leader.run, follows=leader.id), None, training_of(leader))

    def _order(self, start: Start, cut: int | None, trained: int) -> None:
        self._start = start
        self._first_cut = cut
        self._first_training = trained
        self._actions.append(start)

    def on_start(self) -> None:
        """Note that the driver carries out `Start`, and has removed the files of other
        generations."""
        own = self._member
        self._stored_training = training_of(own) if self._stored.spans else -1
        self._ready_s = math.inf
        self._lineage = None
        self._split = None
        own.run = self._start.run
        own.state = "starting"
        own.first_cut = self._first_cut
        own.trained = None if self._start.follows else self._first_training
        self._enter(Stage.STARTING)

    # while workers run

    def on_statuses(self, statuses: Sequence[Status], exchanged_s: Mapping[int, float]) -> None:
        """Take the statuses of this machine's workers, and the time of their latest exchange with
        each other worker."""
        own = self._member
        self.own.update(statuses, self._now_s)
        recent_s = self._now_s - SILENT_S
        self.roster.confirm(worker for worker, at_s in exchanged_s.items() if at_s > recent_s)
        if self._lineage is None and any("steps_before" in each for each in statuses):
            self._lineage = Lineage(own, self._first_training)
            own.stored_run = own.run
            own.checkpoints = {}
            own.milestones = []
        if self._lineage is not None:
            steps = max(self.own.steps_of_workers.values(), default=0)
            self._lineage.update(steps, self._peers(), exchanged_s, self._now_s)

    def on_plan(self, planned: int) -> None:
        """Take the planned steps of workers that share their progress with the others. If those
        would wait long for this machine, because its loop cannot skip steps, end it early."""
        if self.setup.is_assigned or self._has_finished:
            return
        trained_s = self._now_s - self._began_s
        if succession.keeps_others_waiting(self._member, planned, self._peers(), trained_s):
            self._has_finished = True
            text = "the others have made all steps, so this machine does not make the rest of them"
            self._actions += [Say(text), Finish()]

    def _peers(self) -> list[Member]:
        """Return the present machines of this machine's generation."""
        return [each for each in self.roster.present if each.run == self._member.run]

    def _supervise(self) -> None:
        self._stop_reason = self._reason_to_stop()
        if self._stop_reason:
            self._enter(Stage.STOPPING)
        elif self.stage is Stage.STARTING and self._may_begin():
            self._member.first_cut = None
            self._enter(Stage.TRAINING)

    def _reason_to_stop(self) -> str:
        own = self._member
        if places.is_removed(own, self.roster.others, self.roster.removed):
            return "this machine was removed from the run"
        if self.setup.apart or own.state == "merging" or own.phase > 1:
            return ""
        if self._displaced_s is not None and self._now_s > self._displaced_s + DISPLACED_S:
            self._has_place = False
            return "another machine has taken the same place"
        rival = self._newer_rival()
        if rival is not None:
            return f"{rival.name} has a newer model (step {rival.trained})"
        if self.stage is Stage.STARTING and self._start.follows:
            there = [each for each in self.roster.others if each.state in (*ACTIVE, "silent")]
            if not self._worth_following(there):
                return "the others have stopped training before this machine could begin"
        return ""

    def _newer_rival(self) -> Member | None:
        """Return a machine of another generation for whose sake this one has to stop."""
        own = self._member
        rivals = [each for each in trainers(self.roster.present) if each.run != own.run]
        if not rivals:
            self._split = None
            return None
        ours = max(map(training_of, (own, *self._peers())))
        newer = succession.superseded_by(own.run, ours, rivals)
        # Statuses are a little old, so each of two generations may believe that it is ahead.
        since_s, ours_then = self._split = self._split or (self._now_s, ours)
        if newer is None and self._now_s > since_s + SPLIT_S:
            self._split = None
            later = [each for each in rivals if succession.is_later(each.run, own.run)]
            return succession.superseded_by(own.run, ours_then, later)
        return newer

    def _worth_following(self, machines: Sequence[Member]) -> list[Member]:
        """Return the machines in this generation whose model is not older than the stored one."""
        ours = [each for each in trainers(machines) if each.run == self._member.run]
        return [each for each in ours if not is_newer(self._stored_training, training_of(each))]

    def _may_begin(self) -> bool:
        """Return whether the workers may make their first step. If not, say what they wait for."""
        own = self._member
        peers = self._peers()
        if self._start.follows:
            sources = [training_of(each) for each in trainers(peers)]
            self._first_training = min([self._first_training, *sources])
            if not any(map(has_begun, self._worth_following(peers))):
                self._wait("waiting until the machine that has the model begins to train")
                return False
        elif not any(map(has_begun, peers)) and self._waits_for_others(peers):
            return False
        return own.state == "ready"

    def _waits_for_others(self, peers: Sequence[Member]) -> bool:
        """Return whether a generation that does not train yet lacks machines for its first step."""
        own = self._member
        setup = self.setup
        ready = [each for each in peers if each.state == "ready"]
        if not self._start.spans and len(ready) < setup.wait_for and not setup.apart:
            noun = "machine has" if setup.wait_for == 1 else "machines have"
            self._wait(f"training begins when {setup.wait_for} other {noun} joined", 0.0)
            return True
        if own.state == "ready":
            self._ready_s = min(self._ready_s, self._now_s)
        if self._now_s > self._ready_s + setup.start_s:
            return False
        ended = [
            each
            for each in self.roster.others
            if each.run == own.run and each.state in ("done", "left", "stopped", "failed")
        ]
        counted = {worker for each in (own, *ready, *ended) for worker in each.workers}
        loading = [each for each in self.roster.present if each not in ready]
        is_resumed = bool(self._start.spans) and not setup.apart
        if len(counted) >= setup.least and not (loading and is_resumed):
            return False
        missing = self._missing_workers()
        if setup.workers - len(missing) < setup.least:
            self._wait(_describe_missing(missing))
        elif own.state == "ready":
            self._wait(f"waiting for {names_of(loading)} to get ready")
        return True

    # the end

    def on_stopped(self, stored: Stored) -> None:
        """Note that the workers have stopped as this machine has asked, and what they have
        stored."""
        self._check_not_removed()
        self._actions.append(
            Say(f"{self._stop_reason}, so the script was stopped, and starts again")
        )
        self._stored = stored
        self._start = Start("")
        self.own.end("waiting")
        self.own.wait_with(stored, self.setup.may_start_over)
        self._enter(Stage.GATHERING)

    def on_ended(self, outcome: Outcome) -> None:
        """Note that the workers have ended for good, with this outcome."""
        self.own.end_with(outcome)
        self._merged = {*outcome["merged_among"]}
        self._enter(Stage.ENDED if outcome["interrupted"] else Stage.COLLECTING)

    def on_results(self, workers: Collection[int]) -> None:
        """Note that the run folder has the final results of these workers."""
        self._member.results = sorted(workers)

    def _collect(self) -> None:
        """Stay until the machines that were merged with this one and this one have each other's
        results. This machine may run the only server through which they can come."""
        own = self._member
        ours = {*own.workers} & {*own.results} & self._merged
        awaited = []
        for other in self.roster.others:
            theirs = {*other.workers} & self._merged
            is_there = other.run == own.run and other.state in (*ACTIVE, "silent", "done")
            if not theirs or not is_there or self.roster.is_lost(other):
                continue
            needs_ours = not other.has_left and not ours <= {*other.results}
            if needs_ours or not theirs <= {*own.results}:
                awaited.append(other)
        if awaited and self._now_s < self._stage_s + RESULTS_S:
            self._wait(f"waiting for the results of {names_of(awaited)}")
        else:
            self._enter(Stage.ENDED)


def _describe_missing(workers: Sequence[int]) -> str:
    return f"waiting for worker {', '.join(map(str, workers))}, which no machine has started yet"
