"""What a machine knows when it decides, and its answer if it cannot go on yet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from decent.files.machines import Member
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.setup import Setup
from decent.launcher.machine.stored import Stored

QUIET_S = 15.0
"""shorter waits are usually not mentioned"""


class Wait(NamedTuple):
    """The machine waits. After `quiet_s` in the same stage it shows the `text`, if there is one."""

    text: str = ""
    quiet_s: float = QUIET_S


@dataclass
class Situation:
    """The machine `own`, the others in its `roster`, and the model that its folder has."""

    setup: Setup
    own: Member
    roster: Roster
    stored: Stored

    @property
    def peers(self) -> list[Member]:
        """The present machines of this machine's generation."""
        return [each for each in self.roster.present if each.run == self.own.run]

    @property
    def missing_workers(self) -> list[int]:
        """The workers of the run that no present machine has."""
        there = {worker for each in (self.own, *self.roster.present) for worker in each.workers}
        return [worker for worker in range(self.setup.workers) if worker not in there]

    def wait_for_missing(self) -> Wait:
        """Return the wait for those workers."""
        numbers = ", ".join(map(str, self.missing_workers))
        return Wait(f"waiting for worker {numbers}, which no machine has started yet")
