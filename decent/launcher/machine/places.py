"""Chooses a machine's place in an invited run, which is the number of its worker, and its name."""

from __future__ import annotations

from collections.abc import Sequence

from decent.files.machines import NAME_LENGTH, Member
from decent.launcher.machine.succession import rank_as_leader


def free_places(
    places: Sequence[int], own: Member, others: Sequence[Member], present: Sequence[Member]
) -> list[int]:
    """Return the `places` that no present machine has, the best for `own` first.

    That is the one which it had. Next come those whose machines are needed least if they return: a
    checkpoint can only be used at the place where it was taken. Of two machines that return to the
    same place, the one with the newer model gets it.
    """
    holders = [each for each in present if each.run or rank_as_leader(each) > rank_as_leader(own)]
    taken = {worker for each in holders for worker in each.workers}

    def rank(place: int) -> tuple[bool, int]:
        steps = [each.step for each in others if place in each.workers and each.state != "removed"]
        return place not in own.workers, max(steps, default=-1)

    return sorted((place for place in places if place not in taken), key=rank)


def unique_name(name: str, others: Sequence[Member]) -> str:
    """Return `name`, with a number if another machine that has had a place is called so."""
    taken = {each.name for each in others if each.workers}
    numbered = (f"{name[: NAME_LENGTH - 4]}-{number}" for number in range(2, len(taken) + 2))
    return next(each for each in (name, *numbered) if each not in taken)


def is_removed(own: Member, others: Sequence[Member], removed: set[str]) -> bool:
    """Return whether `own` is among the `removed` ids; also if that was from another folder, unless
    it is the same computer as the one that has invited."""
    if not removed or own.id in removed:
        return bool(removed)
    inviters = [each.id for each in (own, *others) if 0 in each.workers]
    computers = {*map(_computer_of, removed)} - {*map(_computer_of, inviters)}
    return not own.visits and _computer_of(own.id) in computers


def _computer_of(id: str) -> str:
    return id.partition("-")[0]
