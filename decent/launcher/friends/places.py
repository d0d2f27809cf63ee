"""Finds a place in an invited run: the numbers of a machine's workers, and a name of its own."""

from __future__ import annotations

import time
from collections.abc import Sequence

from decent.errors import ConfigError
from decent.files.machines import NAME_LENGTH, Member
from decent.launcher.mirror import Mirror
from decent.launcher.servers import Servers
from decent.transport.rendezvous_server import ALIVE_S

RETRY_S = 0.5


def claim_own_workers(mirror: Mirror) -> list[int]:
    """Claim the workers of the machine that has invited. Raises ConfigError if they run already."""
    if _claim_patiently(mirror.servers, mirror.own.member.workers):
        return mirror.own.member.workers
    raise ConfigError("this run has been started again elsewhere", remedy="stop that first")


def claim_free_place(mirror: Mirror, places: Sequence[int]) -> list[int]:
    """Claim one of the `places` for a friend. Raises ConfigError if none is free."""
    own = mirror.own.member
    for place in free_places(places, own, mirror.roster.others, mirror.roster.present):
        if place in own.workers and _claim_patiently(mirror.servers, [place]):
            return [place]
        if mirror.servers.claim([place]):
            return [place]
    raise ConfigError(
        "all places for other machines are taken",
        remedy="try again when someone has left, or ask for a run with more places",
    )


def _claim_patiently(servers: Servers, workers: Sequence[int]) -> bool:
    """Claim workers that this machine had before. A process that has just died still has them."""
    end_s = time.perf_counter() + ALIVE_S + 2 * RETRY_S
    while not servers.claim(workers):
        if time.perf_counter() > end_s:
            return False
        time.sleep(RETRY_S)
    return True


def free_places(
    places: Sequence[int], own: Member, others: Sequence[Member], present: Sequence[Member]
) -> list[int]:
    """Return the `places` that no present machine has, the best for `own` first.

    That is the one which it had. Next come those whose machines are needed least if they return: a
    checkpoint can only be used at the place where it was taken.
    """
    taken = {worker for each in present for worker in each.workers}

    def rank(place: int) -> tuple[bool, int]:
        steps = [each.step for each in others if place in each.workers and each.state != "removed"]
        return place not in own.workers, max(steps, default=-1)

    return sorted((place for place in places if place not in taken), key=rank)


def is_displaced(servers: Servers) -> bool:
    """Return whether a server has given one of this machine's workers to another one, as may happen
    while a laptop sleeps."""
    since_s = [link.occupied_s for link in servers.in_use if link.occupied_s]
    return bool(since_s) and time.perf_counter() > min(since_s) + 2 * ALIVE_S


def unique_name(name: str, others: Sequence[Member]) -> str:
    """Return `name`, with a number if another machine that has had a place is called so."""
    taken = {each.name for each in others if each.workers}
    numbered = (f"{name[: NAME_LENGTH - 4]}-{number}" for number in range(2, len(taken) + 2))
    return next(each for each in (name, *numbered) if each not in taken)
