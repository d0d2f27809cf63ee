"""The input of the launcher's decisions (`Situation`), and the decision to wait (`Wait`)."""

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
    """A decision to wait. The user sees `text`, if any, after `quiet_s` in the same stage."""

    text: str = ""
    quiet_s: float = QUIET_S


@dataclass
class Situation:
    """The inputs to a machine's start decisions: settings, all machines' statuses, checkpoints."""

    setup: Setup
    own: Member
    roster: Roster
    stored: Stored

    @property
    def peers(self) -> list[Member]:
        """The online machines that train together with this one, under the same run name."""
        return [each for each in self.roster.present if each.run == self.own.run]

    @property
    def missing_workers(self) -> list[int]:
        """The worker numbers that no online machine runs."""
        there = {worker for each in (self.own, *self.roster.present) for worker in each.workers}
        return [worker for worker in range(self.setup.workers) if worker not in there]

    def wait_for_missing(self) -> Wait:
        """Return a `Wait` whose message lists the workers that no machine has started."""
        numbers = ", ".join(map(str, self.missing_workers))
        return Wait(f"waiting for worker {numbers}, which no machine has started yet")
