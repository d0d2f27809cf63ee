"""Chooses free worker numbers (*places*) and a unique name for a machine that joins a run."""

from collections.abc import Sequence

from decent.errors import ConfigError
from decent.files.machines import NAME_LENGTH, MembershipRecord
from decent.launcher.machine.situation import DecisionInputs
from decent.launcher.machine.succession import (
    is_trained_further,
    machines_serving_a_model,
    rank_as_leader,
    trained_steps_of,
)

PATIENCE_S = 4.0
"""how long a machine asks again: servers keep its former place for a process that has died"""
AGAIN_S = 0.5


class FreePlaceSearch:
    """Chooses which worker numbers a joining machine requests from the servers, with retries."""

    def __init__(self, now: DecisionInputs, now_s: float) -> None:
        self._now = now
        self._patient_until_s = now_s + PATIENCE_S
        self._next_s = now_s
        self._refused: set[tuple[int, ...]] = set()

    def next_claim(self, now_s: float) -> tuple[int, ...] | None:
        """Return the worker numbers to request next; None if it is too early to retry.

        Raises ConfigError if there is no place for this machine.
        """
        if now_s < self._next_s:
            return None
        now = self._now
        former = tuple(now.own.workers)
        choices = self._choices() if now.setup.places else [former]
        workers = next((each for each in choices if each not in self._refused), None)
        if workers is None and choices and now_s < self._patient_until_s:
            # Two machines that ask two servers for the same place may both be refused.
            self._refused.clear()
            self._next_s = now_s + AGAIN_S
            return None
        if lost := {*former} - {*(workers or ())}:
            self._check_may_change_worker(min(lost))
        if workers is None:
            remedy = "try again when someone has left, or ask for a run with a higher --invite"
            for each in self._other_guests():
                if len(each.workers) > 1:
                    remedy = f"ask {each.name} to join again with -n {len(each.workers) - 1}"
            raise ConfigError(
                "this run is full: all places for other machines are taken", remedy=remedy
            )
        return workers

    def _other_guests(self) -> list[MembershipRecord]:
        return [each for each in self._now.roster.present if min(each.workers, default=0) > 0]

    def _choices(self) -> list[tuple[int, ...]]:
        """Return the sets of places that this machine could take, the best first.

        A second worker never gets the place of a machine that takes a break, or is still expected.
        """
        now = self._now
        others = now.roster.others
        free = free_places(now.setup.places, now.own, others, now.roster.present)
        may_return = [each for each in others if each.step and each.state != "removed"]
        kept = {place for each in may_return for place in each.workers} - {*now.own.workers}
        guests = self._other_guests()
        unclaimed = {*free} - {place for each in guests for place in each.workers}
        expected = max(0, now.setup.expected_guests - 1 - len(guests))
        allowed = max(1, len(now.own.workers), len(unclaimed) - expected)
        choices = []
        for count in range(min(now.setup.wanted_places, allowed), 0, -1):
            for position, first in enumerate(free):
                further = [place for place in free[position + 1 :] if place not in kept]
                if len(further) >= count - 1:
                    choices.append(tuple(sorted([first, *further[: count - 1]])))
        return sorted(choices, key=lambda each: len({*now.own.workers} - {*each}))

    def on_refusal(self, workers: Sequence[int], now_s: float) -> None:
        """Record that the servers have reserved these worker numbers for another machine."""
        if {*workers} & {*self._now.own.workers} and now_s < self._patient_until_s:
            self._next_s = now_s + AGAIN_S
        else:
            self._refused.add(tuple(workers))

    def _check_may_change_worker(self, place: int) -> None:
        """Raise ConfigError if this machine cannot give up its worker number `place`."""
        now = self._now
        if not now.setup.places:
            raise ConfigError(
                f"worker {place} of this run has been started again elsewhere",
                remedy="stop the other process first",
            )
        newest = max(
            map(trained_steps_of, machines_serving_a_model(now.roster.present)), default=-1
        )
        if now.stored.spans and is_trained_further(trained_steps_of(now.own), newest):
            count = len(now.own.workers)
            if now.setup.wanted_places < count:
                raise ConfigError(
                    f"this machine has the newest model (step {now.stored.step}), and needs its "
                    f"{count} workers to continue from it",
                    remedy=f"add -n {count} until another machine has the model",
                )
            raise ConfigError(
                f"this machine has the newest model (step {now.stored.step}), but another one has "
                f"taken over its worker {place}",
                remedy="stop that machine, and let it join again after this one",
            )


def free_places(
    places: Sequence[int],
    own: MembershipRecord,
    others: Sequence[MembershipRecord],
    present: Sequence[MembershipRecord],
) -> list[int]:
    """Return the unused worker numbers in `places`, in the order that machine `own` prefers.

    The best is its former place. Next come those whose machines are needed least if they return: a
    checkpoint can only be used at the place where it was taken. Of two machines that return to the
    same place, the one with the newer model gets it.
    """
    holders = [each for each in present if each.run or rank_as_leader(each) > rank_as_leader(own)]
    taken = {worker for each in holders for worker in each.workers}

    def rank(place: int) -> tuple[bool, int]:
        steps = [each.step for each in others if place in each.workers and each.state != "removed"]
        return place not in own.workers, max(steps, default=-1)

    return sorted((place for place in places if place not in taken), key=rank)


def unique_name(name: str, others: Sequence[MembershipRecord]) -> str:
    """Return `name`, with a numeric suffix if another machine of the run already uses it."""
    taken = {each.name for each in others if each.workers}
    numbered = (f"{name[: NAME_LENGTH - 4]}-{number}" for number in range(2, len(taken) + 2))
    return next(each for each in (name, *numbered) if each not in taken)
