"""Decides from whose model a run continues, when machines come and go. Nothing here does I/O.

A machine *leads* if it starts from its own checkpoint, or from scratch. Others *follow*: they read
the model of a machine that trains. Each time that one leads, a new *generation* of the run begins,
which has another name in the workers' messages. So workers of two generations never exchange.

If machines of two generations meet, for example because the one with the newest model has returned
last, those that are behind stop, and then follow. Every machine decides that for itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from decent.files.machines import Member

FEW_STEPS, SMALL_SHARE = 10, 0.01
"""A checkpoint that is ahead by no more than one of these is not worth the others' restart."""
SHORT_WAIT_S, SHORT_WAIT_SHARE = 15.0, 0.05
"""Others wait for a slow machine for this time, or for this share of its training's time."""
SPLIT_S = 15.0
"""after which the older of two generations stops, even if it seems to be ahead"""


def generation(run: str) -> int:
    """Return the generation in the name of a run."""
    number = run.partition("+")[2]
    return int(number) if number.isdecimal() else 0


def next_name(id: str, known: Sequence[str], worker: int, workers: int) -> str:
    """Return the name of a generation that is later than the `known` names. No other of the run's
    `workers` than `worker` would choose it."""
    latest = max(map(generation, known), default=0)
    return f"{id}+{(latest // workers + 1) * workers + worker}"


def trainers(present: Sequence[Member]) -> list[Member]:
    """Return the machines from which others can read a model, now or soon."""
    return [each for each in present if each.run and each.model_step is not None]


def choose_leader(own: Member, last_run: str, present: Sequence[Member]) -> Member | None:
    """Return the machine whose model `own` continues with, which may be itself; None if no machine
    has one. `last_run` is the generation in which it took part before."""
    training = trainers(present)
    best = max(training, key=lambda each: (_step(each), each.state == "training"), default=None)
    stayed = any(each.run == last_run for each in training)  # so they have all that it had
    if best is not None and (stayed or not is_newer(own, best)):
        return best
    waiting = [each for each in (own, *present) if not each.run and each.model_step is not None]
    return max(waiting, key=lambda each: (_step(each), each.id), default=None)


def is_newer(one: Member, other: Member) -> bool:
    """Return whether one machine has a clearly newer model than the other."""
    return _step(one) - _step(other) > max(FEW_STEPS, SMALL_SHARE * _step(one))


def rivals(own: Member, present: Sequence[Member]) -> list[Member]:
    """Return the machines that train in another generation than `own`."""
    return [each for each in trainers(present) if each.run != own.run]


def superseded_by(own: Member, present: Sequence[Member], split_s: float) -> Member | None:
    """Return the machine for whose sake `own` has to stop, if any. It has had rivals for `split_s`.

    Statuses are a little old, so each of two generations may believe that it is ahead.
    """
    ours = max(_step(each) for each in (own, *present) if each.run == own.run)
    for rival in rivals(own, present):
        is_later = generation(rival.run) > generation(own.run)
        is_ahead = _step(rival) > ours or (is_later and _step(rival) == ours)
        if is_ahead or (is_later and split_s > SPLIT_S):
            return rival
    return None


def reason_of_end(others: Sequence[Member], present: Sequence[Member]) -> str:
    """Return why it is too late to join, or an empty text."""
    training = [each for each in trainers(present) if each.state != "merging"]
    merging = [each for each in present if each.state == "merging"]
    done = [each for each in others if each.state == "done"]
    if merging:
        return f"this run has made its steps, and {_names(merging)} will have the merged model"
    if done and not training:
        return f"this run has ended, and {_names(done)} received the merged model"
    return ""


def keeps_others_waiting(
    own: Member, planned: int, present: Sequence[Member], trained_s: float
) -> bool:
    """Return whether another machine has made the `planned` steps, and `own`, which has trained for
    `trained_s`, would need long for the rest. The machine that has invited is always waited for."""
    if own.state != "training" or not own.steps_per_s:
        return False
    if any(0 in each.workers and each.state != "merging" for each in (own, *present)):
        return False
    is_complete = any(each.state == "merging" and each.step >= planned for each in present)
    left_s = (planned - own.step) / own.steps_per_s
    return is_complete and left_s > max(SHORT_WAIT_S, SHORT_WAIT_SHARE * trained_s)


def _step(machine: Member) -> int:
    return -1 if machine.model_step is None else machine.model_step


def _names(machines: Sequence[Member]) -> str:
    return " and ".join(each.name for each in machines)
