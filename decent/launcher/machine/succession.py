"""The rules by which machines choose the model that a run continues with.

A machine *leads* if it starts from its own checkpoint, or from scratch. Others *follow*: they read
the model of a machine that trains. Each time that one leads, a new *generation* of the run begins,
which has another name in the workers' messages. So workers of two generations never exchange.

If machines of two generations meet, for example because the one with the newest model has returned
last, those whose model has had less training (see `lineage`) stop, and then follow. Every machine
decides that for itself.
"""

import math
from collections import Counter
from collections.abc import Sequence

from decent.files.machines import MembershipRecord

FEW_STEPS = 10
SMALL_SHARE = 0.01
"""A checkpoint that is ahead by no more than one of these is not worth the others' restart."""
IN_TOUCH_S = 10.0
"""A checkpoint that lacks more than this much of another machine's training was not taken while the
two exchanged."""
SHORT_WAIT_S = 15.0
SHORT_WAIT_SHARE = 0.05
"""Others wait for a slow machine for this time, or for this share of its training's time."""
MOST_NAMES = 3
"""the most names of machines in one message"""


def restart_number(run: str) -> int:
    """Return the restart number in a run's name, such as 7 for "id+7"; 0 if it has none."""
    number = run.partition("+")[2]
    return int(number) if number.isdecimal() else 0


def next_run_name(known: Sequence[str], worker: int, workers: int) -> str:
    """Return a name "id+N" for a restarted run, with N higher than in all `known` names.

    The id is that of the first name. N modulo `workers` is `worker`, so no other worker chooses it.
    """
    id = known[0].partition("+")[0]
    latest = max(map(restart_number, known))
    return f"{id}+{(latest // workers + 1) * workers + worker}"


def trained_steps_of(machine: MembershipRecord) -> int:
    """Return the steps of training that a machine's model has had; -1 if it has no model."""
    return -1 if machine.trained is None else machine.trained


def is_trained_further(trained: int, other: int) -> bool:
    """Return whether a model with `trained` steps is clearly ahead of one with `other` steps."""
    if other <= 0:
        return trained > other
    return trained - other > max(FEW_STEPS, SMALL_SHARE * trained)


def machines_serving_a_model(machines: Sequence[MembershipRecord]) -> list[MembershipRecord]:
    """Return the machines from which others can read a model, now or soon."""
    return [each for each in machines if each.run and each.trained is not None]


def has_begun_training(machine: MembershipRecord) -> bool:
    """Return whether a machine's workers have begun to train."""
    return bool(machine.run) and machine.trained is not None and machine.first_cut is None


def rank_as_leader(machine: MembershipRecord) -> tuple[int, int, str]:
    """Return the sort key for electing a leader: most training, then lowest worker, then id."""
    return trained_steps_of(machine), -min(machine.workers, default=0), machine.id


def choose_leader(
    own: MembershipRecord, present: Sequence[MembershipRecord]
) -> MembershipRecord | None:
    """Return the machine whose model `own` continues with, which may be itself; None if no machine
    has one."""
    waiting = [each for each in (own, *present) if not each.run and each.trained is not None]
    candidate = max(waiting, key=rank_as_leader, default=None)
    trainer = max(machines_serving_a_model(present), key=rank_as_leader, default=None)
    if candidate is None or trainer is None:
        return candidate or trainer
    return (
        candidate
        if is_trained_further(trained_steps_of(candidate), trained_steps_of(trainer))
        else trainer
    )


def can_resume_together(own: MembershipRecord, leader: MembershipRecord) -> bool:
    """Return whether machine `own` has checkpoints of the `leader`'s run that are not far behind.

    Their numbers do not tell: machines that cannot reach each other count on by themselves.
    """
    lacking = trained_steps_of(leader) - trained_steps_of(own)
    allowed = max(FEW_STEPS, IN_TOUCH_S * (leader.steps_per_s or math.inf))
    return own.stored_run == leader.stored_run and lacking <= allowed


def is_later_restart(run: str, other: str) -> bool:
    """Return whether the run name `run` belongs to a later restart than the name `other`."""
    return (restart_number(run), run) > (restart_number(other), other)


def superseded_by(
    run: str, trained: int, rivals: Sequence[MembershipRecord]
) -> MembershipRecord | None:
    """Return a machine in `rivals` whose model has had more than `trained` steps, or None.

    In a tie, the rival wins if its generation is later than `run`.
    """
    for rival in rivals:
        lead = trained_steps_of(rival) - trained
        if lead > 0 or (lead == 0 and is_later_restart(rival.run, run)):
            return rival
    return None


def why_too_late_to_join(
    others: Sequence[MembershipRecord], present: Sequence[MembershipRecord]
) -> str:
    """Return why it is too late to join the run; an empty string if it is not.

    A script may end early, so a machine that waits for the merge ends no run in which others train.
    """
    merging = [each for each in present if each.state == "merging"]
    done = [each for each in others if each.state == "done"]
    if merging and not any(each.state == "training" for each in present):
        return (
            f"training has finished, and {format_machine_names(merging)} will have the merged model"
        )
    if done and not machines_serving_a_model(present):
        return f"this run has ended, and {format_machine_names(done)} received the merged model"
    return ""


def keeps_others_waiting(
    own: MembershipRecord, planned: int, present: Sequence[MembershipRecord], trained_s: float
) -> bool:
    """Return whether other machines have finished, and would have to wait long for `own`.

    `own` has trained for `trained_s`. The inviting machine is always waited for, and its steps
    count as the plan if `planned` is 0.
    """
    if own.state != "training" or not own.steps_per_s:
        return False
    inviters = [each for each in (own, *present) if 0 in each.workers]
    if any(each.state != "merging" for each in inviters):
        return False
    planned = planned or max((each.step for each in inviters), default=0)
    if not planned or not any(each.state == "merging" and each.step >= planned for each in present):
        return False
    has_joined_late = bool(own.visits and own.visits[-1].first)
    if has_joined_late and own.step > planned:  # its loop has begun at the first step
        return True
    left_s = (planned - own.step) / own.steps_per_s
    return left_s > max(SHORT_WAIT_S, SHORT_WAIT_SHARE * trained_s)


def format_machine_names(machines: Sequence[MembershipRecord]) -> str:
    """List machines briefly for a message, such as "pc, vm (4 machines), mac and 2 more"."""
    shown = [*Counter(each.name for each in machines).items()][:MOST_NAMES]
    parts = [name if count == 1 else f"{name} ({count} machines)" for name, count in shown]
    unnamed = len(machines) - sum(count for _, count in shown)
    if unnamed:
        parts.append(f"{unnamed} more")
    if len(parts) <= 2:
        return " and ".join(parts)
    return f"{', '.join(parts[:-1])} and {parts[-1]}"
