"""The input of the launcher's decisions, and the decision to wait."""

from dataclasses import dataclass
from typing import NamedTuple

from decent.files.machines import MembershipRecord
from decent.launcher.machine.roster import Roster
from decent.launcher.machine.setup import MachineSetup
from decent.launcher.machine.stored import StoredCheckpoints

QUIET_S = 15.0
"""shorter waits are usually not mentioned"""


class WaitDecision(NamedTuple):
    """A decision to wait. The user sees `text`, if any, after `quiet_s` in the same stage."""

    text: str = ""
    quiet_s: float = QUIET_S


@dataclass
class DecisionInputs:
    """The inputs to a machine's start decisions: settings, all machines' statuses, checkpoints."""

    setup: MachineSetup
    own: MembershipRecord
    roster: Roster
    stored: StoredCheckpoints

    @property
    def peers(self) -> list[MembershipRecord]:
        """The online machines that train together with this one, under the same run name."""
        return [each for each in self.roster.present if each.run == self.own.run]

    @property
    def missing_workers(self) -> list[int]:
        """The worker numbers that no online machine runs."""
        there = {worker for each in (self.own, *self.roster.present) for worker in each.workers}
        return [worker for worker in range(self.setup.workers) if worker not in there]

    @property
    def has_enough_workers(self) -> bool:
        """True if the online machines have enough workers to begin training."""
        there = {worker for each in (self.own, *self.roster.present) for worker in each.workers}
        return len(there) >= self.setup.least

    def wait_for_missing(self) -> WaitDecision:
        """Return a `WaitDecision` whose message lists the workers that no machine has started."""
        numbers = ", ".join(map(str, self.missing_workers))
        return WaitDecision(f"waiting for worker {numbers}, which no machine has started yet")
