"""Name a machine whose data the model cannot learn, such as data with wrong labels.

Its updates pull the model away from what the others have learned. But so do those of an honest
machine with other classes. What tells the two apart is the machine's own training loss: with honest
data it falls. experiments/niid-bench/accusations.py counts how often this rule is right.
"""

import shlex
from collections.abc import Sequence
from statistics import fmean, median
from typing import NamedTuple

from decent.files.machines import MembershipRecord

LEAST_POINTS = 8
LEAST_STEPS = 100
"""the minimum points and steps of a loss curve before its machine is judged"""
STAYS = 0.9
"""A loss has not fallen if it keeps this share of its first value, and of the others' first."""
FALLEN = 0.8
"""The others' loss has fallen if it is below this share of its first value."""
APART = 1.5
"""the minimum ratio of a harmful machine's loss to that of any other"""


class HarmfulMachine(NamedTuple):
    """The training `loss` of a `machine` stays high, while the others' has fallen to `others`."""

    machine: MembershipRecord
    loss: float
    others: float

    def describe(self) -> str:
        return (
            f"{self.machine.label} probably harms the model. Its training loss stays at "
            f"{self.loss:.3g}, while the others' has fallen to {self.others:.3g}. Check its data "
            "and labels"
        )

    def how_to_remove(self) -> str:
        if self.machine.here:
            return "That is this machine; Ctrl-C makes it leave"
        name = shlex.quote(self.machine.name)
        return f"Stop it there or, if you have invited it, run: decent invite --remove {name}"


def find_harmful_machine(members: Sequence[MembershipRecord]) -> HarmfulMachine | None:
    """Return the machine whose loss stays high although that of all others falls, if any."""
    judged = [each for each in members if len(each.losses) >= LEAST_POINTS]
    for machine in judged:
        others = [each for each in judged if each is not machine]
        if harm := _compare_losses(machine, others):
            return harm
    return None


def _compare_losses(
    machine: MembershipRecord, others: Sequence[MembershipRecord]
) -> HarmfulMachine | None:
    """Flag a machine as harmful if only its loss stays high in the later half of its steps."""
    first_step, first_loss = machine.losses[0]
    last_step = machine.losses[-1][0]
    later = range((first_step + last_step) // 2, last_step + 1)
    others = [each for each in others if _losses_in_step_range(each, later)]
    if not others or last_step - first_step < LEAST_STEPS:
        return None
    own = _losses_in_step_range(machine, later)
    loss = min(median(own), median(own[len(own) // 2 :]))  # the second shows a late fall
    others_first = fmean(each.losses[0][1] for each in others)
    others_now = max(median(_losses_in_step_range(each, later)) for each in others)
    stays = loss >= STAYS * max(first_loss, others_first)
    if stays and 0 <= others_now < min(FALLEN * others_first, loss / APART):
        return HarmfulMachine(machine, loss, others_now)
    return None


def _losses_in_step_range(machine: MembershipRecord, steps: range) -> list[float]:
    return [loss for step, loss in machine.losses if step in steps]
