"""`MachineLifecycle`: the state machine that drives one machine of a run.

    GATHERING → CLAIMING → CHOOSING → STARTING → TRAINING → COLLECTING → ENDED
        ↑                                  ↓         ↓
        └────────────────────────────────── STOPPING ┘

It keeps these promises, which tests/machine checks in generated histories:

- A model is given up only for one with as much training (see `succession`), and a copy is kept.
- Machines that reach each other end up in one generation, and so with one model.
- A machine that waits says for what.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto

from decent.errors import RuntimeFault
from decent.files.records import Outcome, WorkerStatus
from decent.launcher.machine import choice, places, succession
from decent.launcher.machine.actions import (
    Action,
    ClaimWorkers,
    FinishTraining,
    KeepModel,
    PrintNotice,
    SetAside,
)
from decent.launcher.machine.attempt import StartAttempt
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import SILENT_S, Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.situation import DecisionInputs, WaitDecision
from decent.launcher.machine.stored import StoredCheckpoints

DISPLACED_S = 6.0
"""the time after which a machine gives up a place that a server has reserved for another one"""
RESULTS_S = 60.0
"""how long it waits for the results of machines that were merged with it"""


class MachineStage(Enum):
    """The states of a `MachineLifecycle`."""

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


class MachineLifecycle:
    """The state machine that decides when one machine's workers start, train and stop.

    `own` is that machine, and `stored` the checkpoints in its folder.

    The driver tells the `roster` what other machines send, and calls `advance` several times a
    second. It carries out the actions before it calls `advance` again, and reports what has
    happened by the methods `on_…`. `stage` says whether the workers may train.
    """

    def __init__(
        self,
        setup: MachineSetup,
        own: OwnMachine,
        roster: Roster,
        stored: StoredCheckpoints,
        now_s: float,
    ) -> None:
        self.setup = setup
        self.own = own
        self.roster = roster
        self.stage = MachineStage.GATHERING
        self.waits_for = ""
        """what it has told the user that it waits for; empty if it does not wait"""
        self._now = DecisionInputs(setup, own.member, roster, stored)
        self._actions: list[Action] = []
        self._now_s = now_s
        self._began_s = now_s
        self._stage_s = now_s  # when the stage began
        self._has_place = setup.is_assigned  # their driver has claimed it at the first server
        self._displaced_s: float | None = None  # since when another machine has the place
        self._has_finished = False  # early, for the sake of the others

        # each of these is set for one or two stages
        self._search: places.FreePlaceSearch
        self._choice: choice.StartDecision
        self._attempt: StartAttempt
        self._stop_reason: str
        self._merged: set[int]
        own.mark_waiting(stored, setup.may_start_over)

    def advance(self, now_s: float) -> list[Action]:
        """Advance to the time `now_s`, and return the actions that the driver has to execute.

        Raises ConfigError if this machine cannot take part, and RuntimeFault if it was removed.
        """
        self._now_s = now_s
        self.roster.advance(now_s)
        if self.stage is MachineStage.GATHERING:
            self._look_for_machines()
        if self.stage is MachineStage.CLAIMING:
            self._claim_workers()
        elif self.stage is MachineStage.CHOOSING:
            self._choose_start()
        elif self.stage in (MachineStage.STARTING, MachineStage.TRAINING):
            self._supervise()
        elif self.stage is MachineStage.COLLECTING:
            self._collect_results()
        actions = self._actions
        self._actions = []
        return actions

    def _enter_stage(self, stage: MachineStage) -> None:
        self.stage = stage
        self.waits_for = ""
        self._stage_s = self._now_s

    def _report_wait(self, wait: WaitDecision) -> None:
        """Say once what this machine waits for."""
        is_due = self._now_s >= self._stage_s + wait.quiet_s
        if wait.text and wait.text != self.waits_for and is_due:
            self.waits_for = wait.text
            self._actions.append(PrintNotice(wait.text))

    def _is_removed(self) -> bool:
        return self.own.member.id in self.roster.removed

    def _check_not_removed(self) -> None:
        if self._is_removed():
            raise RuntimeFault(
                "the person who has invited you has removed this machine from the run"
            )

    # before the workers start

    def _look_for_machines(self) -> None:
        now = self._now
        self._check_not_removed()
        has_waited = self._now_s >= self._stage_s + choice.GATHER_S
        are_all_there = not now.missing_workers and bool(now.own.workers)
        is_running = bool(succession.machines_serving_a_model(self.roster.present))
        if has_waited or are_all_there or is_running or choice.is_new_run(now):
            choice.check_can_still_join(now)
            self._search = places.FreePlaceSearch(now, self._now_s)
            self._enter_stage(MachineStage.CHOOSING if self._has_place else MachineStage.CLAIMING)

    def _claim_workers(self) -> None:
        workers = self._search.next_claim(self._now_s)
        if workers is not None:
            self._actions.append(ClaimWorkers(workers))

    def on_claim(self, workers: Sequence[int], is_granted: bool) -> None:
        """Handle the servers' answer to our request for these worker numbers."""
        own = self.own.member
        if not is_granted:
            self._search.on_refusal(workers, self._now_s)
            return
        wanted = self.setup.wanted_places
        if len(workers) < wanted:
            text = (
                f"this machine can run {wanted} workers, but the run has room for {len(workers)}. "
                "To use all GPUs, ask for a run with a higher --invite: each GPU counts as one"
            )
            self._actions.append(PrintNotice(text))
        elif wanted > 1:
            self._actions.append(PrintNotice(f"this machine runs {wanted} workers"))
        if lost := {*own.workers} - {*workers}:
            self._actions += map(SetAside, sorted(lost))
            self._mark_waiting(StoredCheckpoints(self._now.stored.run))
        own.workers = [*workers]
        own.name = places.unique_name(own.name, self.roster.others)
        self._has_place = True
        self._displaced_s = None
        self._enter_stage(MachineStage.CHOOSING)

    def _mark_waiting(self, stored: StoredCheckpoints) -> None:
        self._now.stored = stored
        self.own.mark_waiting(stored, self.setup.may_start_over)

    def _choose_start(self) -> None:
        self._check_not_removed()
        choice.check_can_still_join(self._now)
        chosen = choice.decide_how_to_start(self._now, self._now_s - self._stage_s)
        if isinstance(chosen, WaitDecision):
            self._report_wait(chosen)
            return
        self._choice = chosen
        self._actions += map(PrintNotice, chosen.lines)
        last_cut = max((span.cut for span in chosen.start.spans.values()), default=-1)
        if last_cut < self._now.stored.newest_cut:
            self._actions.append(KeepModel())
        self._actions.append(chosen.start)

    def on_start(self) -> None:
        """Record that the driver has removed outdated files, and is starting the workers."""
        self._attempt = StartAttempt(self._now, self._choice)
        self._enter_stage(MachineStage.STARTING)

    # while they run

    def on_statuses(
        self, statuses: Sequence[WorkerStatus], exchanged_s: Mapping[int, float], now_s: float
    ) -> None:
        """Record the local workers' statuses, and when they last exchanged with each peer."""
        self.own.update(statuses, now_s)
        self.roster.confirm_alive(
            peer for peer, at_s in exchanged_s.items() if at_s > now_s - SILENT_S
        )
        if any("steps_before" in each for each in statuses):  # which comes with the first step
            steps = max(self.own.steps_of_workers.values(), default=0)
            self._attempt.update_trained_steps(steps, exchanged_s, now_s)

    def on_plan(self, planned: int) -> None:
        """Finish early if the others have made the `planned` steps and would wait long for us.

        That happens if workers share their progress, but our loop cannot skip steps. 0 is no plan.
        """
        if self.setup.is_assigned or self._has_finished:
            return
        trained_s = self._now_s - self._began_s
        if succession.keeps_others_waiting(self.own.member, planned, self._now.peers, trained_s):
            self._has_finished = True
            text = "the others have made all steps, so this machine does not make the rest of them"
            self._actions += [PrintNotice(text), FinishTraining()]

    def on_servers(self, is_displaced: bool) -> None:
        """Record whether a server has given one of our worker numbers to another machine, as may
        happen after a laptop has slept."""
        if not is_displaced:
            self._displaced_s = None
        elif self._displaced_s is None:
            self._displaced_s = self._now_s

    def _supervise(self) -> None:
        self._stop_reason = self._reason_to_stop()
        if self._stop_reason:
            self._enter_stage(MachineStage.STOPPING)
        elif self.stage is MachineStage.STARTING:
            wait = self._attempt.wait_before_first_step(self._now_s)
            if wait is None:
                self.own.member.first_cut = None
                self._enter_stage(MachineStage.TRAINING)
            else:
                self._report_wait(wait)

    def _reason_to_stop(self) -> str:
        own = self.own.member
        if self._is_removed():
            return "this machine was removed from the run"
        if self.setup.apart or own.state == "merging" or own.phase > self._now.stored.phase:
            return ""
        if self._displaced_s is not None and self._now_s > self._displaced_s + DISPLACED_S:
            self._has_place = False
            return "another machine has taken this machine's worker number"
        return self._attempt.reason_to_stop(self.stage is MachineStage.TRAINING, self._now_s)

    # when they have ended

    def on_stopped(self, stored: StoredCheckpoints, now_s: float) -> None:
        """Record that the workers have stopped for a restart, leaving the checkpoints `stored`."""
        self._now_s = now_s
        self._check_not_removed()
        text = f"{self._stop_reason}, so the script was stopped, and starts again"
        self._actions.append(PrintNotice(text))
        self.own.end("waiting")
        self._mark_waiting(stored)
        self._enter_stage(MachineStage.GATHERING)

    def on_ended(self, outcome: Outcome) -> None:
        """Note that the workers have ended for good, with this outcome."""
        self.own.end_with_results(outcome)
        self._merged = {*outcome["merged_among"]}
        self._enter_stage(MachineStage.ENDED if outcome["interrupted"] else MachineStage.COLLECTING)

    def on_results(self, workers: Collection[int]) -> None:
        """Note that the run folder has the final results of these workers."""
        self.own.member.results = sorted(workers)

    def _collect_results(self) -> None:
        """Wait until all machines in the final merge have our results, and we have theirs.

        This machine may run the only server that carries them. It also waits for silent machines:
        the workers have just merged, but a connection to a server can take longer to recover.
        A machine that is still merging is awaited too: it may be downloading our merged model.
        """
        own = self.own.member
        ours = {*own.workers} & {*own.results} & self._merged
        awaited = [each for each in self._now.peers if each.state == "merging" and self._merged]
        for worker in sorted(self._merged - {*own.workers}):
            other = self.roster.machine_of(worker, own.run)
            if other is None or other.state == "removed" or other in awaited:
                continue
            if other.has_left and other.state != "done":
                continue
            needs_ours = not other.has_left and not ours <= {*other.results}
            if needs_ours or worker not in own.results:
                awaited.append(other)
        if awaited and self._now_s < self._stage_s + RESULTS_S:
            self._report_wait(
                WaitDecision(
                    f"waiting for the results of {succession.format_machine_names(awaited)}"
                )
            )
        else:
            self._enter_stage(MachineStage.ENDED)
