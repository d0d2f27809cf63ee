"""Maintains the status that this machine sends to the others: state, steps, speed and loss."""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import fmean, median_high

from msgspec.structs import replace

from decent.files.machines import ACTIVE, MembershipRecord, ParticipationSpan, State
from decent.files.records import Outcome, WorkerStatus
from decent.launcher.machine.lineage import trained_steps_at
from decent.launcher.machine.roster import extend_loss_curve
from decent.launcher.machine.stored import StoredCheckpoints

GROUP_S = 1.0
"""the shortest interval over which the speed is measured"""
RECENT = 10
"""the number of recent measurements from which speed and loss are computed"""
MOST_VISITS = 20
VERSIONS = 1 << 32
"""Each command begins with a multiple of this as the version of its description. So the others take
it for newer than any of an earlier command, whatever this machine's clock says."""
STATES: dict[str, State] = {
    "starting": "starting",
    "ready": "ready",
    "training": "training",
    "leaving": "training",
    "merging": "merging",
}
"""the state of a worker → that of its machine. The first that any worker has counts"""


class OwnMachine:
    """Maintains `member`, the status record that this machine sends to the others.

    `before` is the record from the previous launch, or has only a name and an id. If the machine
    `is_private`, the others get no arguments, and of an error only its class.
    """

    def __init__(self, before: MembershipRecord, is_private: bool = False) -> None:
        self.is_private = is_private
        self.error_class = ""
        visits = [
            replace(each, end="lost") if each.end in ACTIVE else each for each in before.visits
        ]
        self.member = MembershipRecord(
            name=before.name,
            id=before.id,
            workers=before.workers,
            arguments=before.arguments,
            here=True,
            step=before.step,
            own_steps=before.own_steps,
            batch_size=before.batch_size,
            extra_samples=before.extra_samples,
            steps_per_s=before.steps_per_s,
            loss=before.loss,
            visits=visits[-MOST_VISITS:],
            removed=before.removed,
            losses=before.losses,
            stored_run=before.stored_run,
            milestones=before.milestones,
            led=before.led,
        )
        self.steps_of_workers: dict[int, int] = {}
        """the own steps of each worker in this visit"""
        self._counted: dict[int, int] = {}  # steps of each process that are in `own_steps`
        self._losses: deque[float | None] = deque(maxlen=RECENT)
        self._speeds: deque[float] = deque(maxlen=RECENT)
        self._timed: tuple[float, int] | None = None  # time and own steps when a group began
        self._visit: ParticipationSpan | None = None
        self.raise_version_above(before.version)

    def raise_version_above(self, version: int) -> None:
        """Raise the version of our status above `version`, so that others accept it as newer."""
        if version >= self.member.version:
            self.member.version = min(version // VERSIONS + 1, 1 << 30) * VERSIONS

    def describe(self) -> MembershipRecord:
        """Return a copy of this machine's status to send, with a new version number."""
        member = self.member
        member.version += 1
        member.losses = extend_loss_curve(member.losses, member)
        visits = [replace(each) for each in member.visits]
        documents = {**member.documents}
        if self.is_private:
            member = replace(member, arguments=[], why=self.error_class if member.why else "")
        return replace(member, losses=[], milestones=[], visits=visits, documents=documents)

    def mark_waiting(self, stored: StoredCheckpoints, may_start_over: bool) -> None:
        """Mark this machine as waiting, and record the checkpoints that it could resume from."""
        member = self.member
        member.state = "waiting"
        member.run = ""
        member.first_cut = None
        member.phase = 1
        member.checkpoints = {me: [*spans] for me, spans in stored.spans.items()}
        if stored.spans:
            member.stored_run = member.stored_run or stored.run
            member.trained = trained_steps_at(member.milestones, stored.step)
        else:
            member.trained = 0 if may_start_over else None

    def update(self, statuses: Sequence[WorkerStatus], now_s: float) -> None:
        """Update this machine's state, steps, speed and loss from its workers' statuses."""
        member = self.member
        states = {each.get("state") for each in statuses}
        member.state = next((STATES[each] for each in STATES if each in states), member.state)
        member.phase = max(each.get("phase", 1) for each in statuses)
        self.error_class = max(each.get("error_class", "") for each in statuses)
        steps = [each["step"] for each in statuses if "step" in each]
        member.step = max(steps, default=member.step)
        stepping = [each for each in statuses if "own_steps" in each]
        if not stepping:
            return
        before = member.own_steps
        for each in stepping:
            made = each["own_steps"] - each.get("steps_before", 0)
            new_steps = max(0, made - self._counted.get(each["pid"], 0))
            self._counted[each["pid"]] = made
            member.own_steps += new_steps
            worker = each["worker"]
            self.steps_of_workers[worker] = self.steps_of_workers.get(worker, 0) + new_steps
        if sizes := [each["batch_size"] for each in stepping if each.get("batch_size")]:
            size = round(fmean(sizes))
            member.extra_samples += before * ((member.batch_size or size) - size)
            member.batch_size = size
        if self._visit is None:
            first = member.step - max(self._counted[each["pid"]] for each in stepping)
            self._visit = ParticipationSpan(max(0, first), member.step)
            member.visits.append(self._visit)
        self._visit.last = member.step
        if member.own_steps > before:
            self._update_speed_and_loss(stepping, now_s)

    def _update_speed_and_loss(self, statuses: Sequence[WorkerStatus], now_s: float) -> None:
        """Update speed and loss. The speed is a median, so pauses for evaluation do not count."""
        member = self.member
        self._losses.append(_mean(each.get("loss") for each in statuses))
        member.loss = _mean(self._losses)
        since_s, steps = self._timed = self._timed or (now_s, member.own_steps)
        if now_s >= since_s + GROUP_S:
            self._speeds.append((member.own_steps - steps) / (now_s - since_s))
            self._timed = now_s, member.own_steps
            member.steps_per_s = float(f"{median_high(self._speeds):.4g}")

    def end(self, state: State, why: str = "") -> None:
        """Note that this machine's workers have ended."""
        self.member.state = state
        self.member.why = why
        self.member.__post_init__()
        if self._visit is not None:
            self._visit.end = "stopped" if state in ACTIVE else state
        self._visit = None
        self._timed = None
        self.steps_of_workers = {}

    def end_with_results(self, outcome: Outcome) -> None:
        """Set this machine's final state (done, stopped, left or failed) from the `outcome`."""
        ends = {each.get("ended") for each in outcome["results"]}
        if ends & {"merged", "apart"}:
            self.end("done")
        elif outcome["interrupted"]:
            self.end("stopped")
        elif ends == {"left"}:
            self.end("left")
        else:
            faults = [fault["what"] for fault in outcome["faults"]]
            self.end("failed", next(iter(faults), "its script ended without gossip.merge()"))


def _mean(values: Iterable[float | None]) -> float | None:
    """Return the mean of the finite values, with five digits; None if there are none."""
    finite = [each for each in values if each is not None and math.isfinite(each)]
    return float(f"{fmean(finite):.5g}") if finite else None
