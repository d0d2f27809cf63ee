"""Chooses what a machine's workers start with: its checkpoints, another's model, or nothing."""

from typing import NamedTuple

from decent.errors import ConfigError
from decent.files.machines import ACTIVE, MembershipRecord
from decent.launcher.machine import succession
from decent.launcher.machine.actions import StartWorkers
from decent.launcher.machine.situation import DecisionInputs, WaitDecision
from decent.launcher.machine.stored import best_cut, checkpoints_in_cut
from decent.launcher.machine.succession import (
    has_begun_training,
    is_trained_further,
    machines_serving_a_model,
    trained_steps_of,
)
from decent.worker import CheckpointSpan

GATHER_S = 5.0
"""how long a machine looks for others before it does without them"""


class StartDecision(NamedTuple):
    """A decision on how to start the workers, with the step count of their initial model.

    `cut` is described at `MembershipRecord.first_cut`. The `lines` are for the user.
    """

    start: StartWorkers
    trained: int = 0
    cut: int | None = 0
    lines: tuple[str, ...] = ()


def check_can_still_join(now: DecisionInputs) -> None:
    """Raise ConfigError if the run has progressed too far for this machine to join."""
    if now.setup.apart:
        return
    if any(each.phase > now.stored.phase for each in now.roster.present):
        raise ConfigError(
            "cannot rejoin: the script trains several times, and the other workers are already "
            "past the training in which this machine has left",
            remedy="wait for the end of the run, or start a new one",
        )
    reason = succession.why_too_late_to_join(now.roster.others, now.roster.present)
    if reason:
        raise ConfigError(reason, remedy="it is too late to join: ask for a copy of the model")


def is_new_run(now: DecisionInputs) -> bool:
    """Return whether this machine may start from scratch at once, as no machine has trained yet."""
    if not now.setup.may_start_over or now.stored.spans or now.stored.run == now.setup.name:
        return False
    if not now.setup.is_assigned:
        return not now.stored.run
    return not any(
        each.checkpoints
        or each.visits
        or has_begun_training(each)
        or _has_run_our_workers(each, now.own)
        for each in now.roster.others
    )


def decide_how_to_start(now: DecisionInputs, waited_s: float) -> StartDecision | WaitDecision:
    """Decide whether to start from scratch, resume, copy another machine's model, or wait.

    `waited_s` is how long it has waited so far. Raises ConfigError if no model is available.
    """
    present = now.roster.present
    if now.setup.apart:  # the workers exchange nothing, and share a name only to see all results
        name = min((each.run for each in present if each.run), default=now.setup.name)
        return StartDecision(
            StartWorkers(
                name, {me: CheckpointSpan(*own[-1]) for me, own in now.stored.spans.items()}
            )
        )
    if is_new_run(now) and not machines_serving_a_model(present):
        return StartDecision(StartWorkers(now.setup.name))

    leader = succession.choose_leader(now.own, present)
    if leader is not None and leader is not now.own:
        return _follow_leader(now, leader)
    needs_others = leader is None or (bool(now.stored.spans) and not now.has_enough_workers)
    is_patient = waited_s < now.setup.start_s and not machines_serving_a_model(present)
    if now.setup.is_assigned and needs_others and is_patient and now.missing_workers:
        return now.wait_for_missing()
    if leader is not None:
        return _start_as_leader(now)
    if now.setup.is_assigned:
        raise ConfigError(
            "no machine of this run has a checkpoint",
            remedy="start a new run; --checkpoint-every N takes checkpoints",
        )
    if waited_s < GATHER_S:
        return WaitDecision()
    raise ConfigError(
        "no machine of this run trains at the moment, and this one has no model",
        remedy="try again when one has returned",
    )


def _start_as_leader(now: DecisionInputs) -> StartDecision:
    """Choose to restart the run from this machine's checkpoints, or from scratch if it has none."""
    own = now.own
    stored = now.stored
    known = [stored.run, *(each.run for each in now.roster.others), now.setup.name]
    cut = 0
    if stored.spans:
        waiting = [each for each in now.roster.present if now.setup.is_assigned and not each.run]
        together = [each for each in waiting if succession.can_resume_together(each, own)]
        cut = best_cut(stored.spans, [each.checkpoints for each in together])
        known.insert(0, own.stored_run)  # its checkpoints belong to this id
    known = [*filter(None, known), own.led]
    name = succession.next_run_name(known, own.workers[0], now.setup.numbers or now.setup.workers)

    beginning = f"step {stored.step}" if stored.spans else "the start"
    lines = [f"the run continues from {beginning} on this machine"]
    absent = [each for each in now.roster.others if each.state not in (*ACTIVE, "removed")]
    newest = max(absent, key=trained_steps_of, default=None)
    if newest is not None and is_trained_further(trained_steps_of(newest), trained_steps_of(own)):
        lines.append(
            f"{newest.name} got to step {newest.step}. If it returns with a newer model, the run "
            "continues from that"
        )
    return StartDecision(
        StartWorkers(name, checkpoints_in_cut(stored.spans, cut)),
        trained_steps_of(own),
        cut,
        tuple(lines),
    )


def _follow_leader(now: DecisionInputs, leader: MembershipRecord) -> StartDecision | WaitDecision:
    """Choose to continue with the `leader`'s model, or wait until the leader has started."""
    trained = trained_steps_of(leader)
    cut = leader.first_cut
    if cut is not None and _can_resume_with_leader(now, leader, cut):
        return StartDecision(
            StartWorkers(leader.run, checkpoints_in_cut(now.stored.spans, cut)), trained, cut
        )
    has_described_model = leader.state != "starting"  # which a friend's worker compares with
    if leader.run and (now.setup.is_assigned or has_described_model):
        return StartDecision(StartWorkers(leader.run, follows=leader.id), trained, None)
    return WaitDecision(
        f"waiting until {leader.name}, which has the model, has started", quiet_s=1.0
    )


def _can_resume_with_leader(now: DecisionInputs, leader: MembershipRecord, cut: int) -> bool:
    """Return whether this machine can resume at the `leader`'s checkpoint number, `cut`.

    Then it need not copy a model, and keeps the state of its optimizer.
    """
    generation = [each for each in now.roster.others if each.run == leader.run]
    if not now.setup.is_assigned:
        return False
    if any(has_begun_training(each) or _has_run_our_workers(each, now.own) for each in generation):
        return False
    if not cut:
        return max(now.own.workers) < now.setup.workers  # others are not expected at the start
    return bool(checkpoints_in_cut(now.stored.spans, cut)) and succession.can_resume_together(
        now.own, leader
    )


def _has_run_our_workers(other: MembershipRecord, own: MembershipRecord) -> bool:
    return bool(other.run) and not {*other.workers}.isdisjoint(own.workers)
