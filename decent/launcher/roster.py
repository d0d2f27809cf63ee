"""Who takes part in a run on several machines: this machine's description of itself, and the latest
one of every other machine."""

from __future__ import annotations

import math
import secrets
import socket
import time
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import fmean, median_high

from msgspec.structs import replace

from decent.config import Config
from decent.files.machines import ACTIVE, Member, State, Visit
from decent.files.records import Outcome, Status

STATUS_S = 1.0
"""between two statuses of a machine"""
FEW_MACHINES = 8
"""in a run with more, statuses are rarer in proportion"""
MISSED = 5
"""statuses after which a machine does not count as present"""
SILENT_S = MISSED * STATUS_S
GROUP_S = 1.0
"""steps are timed in groups that take at least so long"""
RECENT = 10
"""so many groups give the speed, and so many reports the loss"""
MOST_LOSSES = 100
"""points of a machine's curve"""
MOST_VISITS = 20
STATES: dict[str, State] = {
    "starting": "starting",
    "ready": "ready",
    "training": "training",
    "leaving": "training",
    "merging": "merging",
}
"""the state of a worker → that of its machine. The first that any worker has counts"""


def machine_name(config: Config) -> str:
    """Return the name of this machine in a run."""
    return config.runtime.machine or socket.gethostname().partition(".")[0]


class Roster:
    """The machines of a run, beginning with those that are `known` from a run folder.

    A machine that has sent no status for `lost_s` is lost.
    """

    def __init__(self, known: Iterable[Member] = (), lost_s: float = 15.0) -> None:
        self._others = {each.id: each for each in known if not each.here}
        self._heard_s: dict[str, float] = {}
        self._lost_s = lost_s
        self._began_s = time.perf_counter()
        self._asked_s = self._began_s
        self.removed = {id for each in known for id in each.removed}
        """the ids of machines that were removed from the run"""

    @property
    def status_s(self) -> float:
        """The time between two statuses of a machine."""
        return STATUS_S * max(1.0, len(self._others) / FEW_MACHINES)

    def hear(self, member: Member, is_new: bool) -> None:
        """Take a description of another machine. It `is_new` if that machine has just sent it."""
        before = self._others.get(member.id)
        if before is None or member.version > before.version:
            losses = before.losses if before and before.losses else member.losses
            self._others[member.id] = replace(member, here=False, losses=with_loss(losses, member))
            if member.id not in self.removed:
                self.removed = self.removed | {*member.removed}
        if is_new and (before is None or member.version >= before.version):
            self._heard_s[member.id] = time.perf_counter()

    def _now_s(self) -> float:
        """Return the time. If this machine was suspended, the others have not been silent."""
        now_s = time.perf_counter()
        passed_s = now_s - self._asked_s
        self._asked_s = now_s
        if passed_s > SILENT_S:
            self._heard_s = {
                id: min(now_s, at + passed_s) for id, at in self._heard_s.copy().items()
            }
        return now_s

    def confirm(self, workers: Iterable[int]) -> None:
        """Note that our workers hear these, whatever the servers know of their machines."""
        heard = {*workers}
        for each in self.others:
            if each.state == "silent" and each.id in self._heard_s and heard & {*each.workers}:
                self._heard_s[each.id] = time.perf_counter() - MISSED * self.status_s

    @property
    def others(self) -> list[Member]:
        """All other machines, in the state in which this one sees them."""
        members = self._others.copy().values()
        return [replace(each, state=self._state_of(each)) for each in members]

    @property
    def present(self) -> list[Member]:
        """The other machines that take part now, by their workers."""
        found = [each for each in self.others if each.state in ACTIVE]
        return sorted(found, key=lambda each: each.workers)

    def _state_of(self, member: Member) -> State:
        if member.id in self.removed:
            return "removed"
        if member.state not in (*ACTIVE, "silent"):
            return member.state
        now_s = self._now_s()
        silent_s = MISSED * self.status_s
        if member.id not in self._heard_s:
            return "silent" if now_s < self._began_s + silent_s else "lost"
        silence_s = now_s - self._heard_s[member.id]
        if silence_s < silent_s:
            return member.state
        return "silent" if silence_s < max(self._lost_s, 2 * silent_s) else "lost"


def with_loss(losses: Sequence[tuple[int, float]], member: Member) -> list[tuple[int, float]]:
    """Return a curve with the present loss of a machine, and at most MOST_LOSSES points."""
    if member.state != "training" or member.loss is None:
        return [*losses]
    kept = [point for point in losses if point[0] < member.step]
    if kept and member.step - kept[-1][0] < (member.step - kept[0][0]) / MOST_LOSSES:
        return kept
    if len(kept) >= MOST_LOSSES:
        kept = kept[::2]
    return [*kept, (member.step, member.loss)]


class OwnMachine:
    """Keeps `member`, this machine's description, up to date. `before` is that of its last visit.

    The id of a new machine begins with `prefix`.
    """

    def __init__(self, config: Config, before: Member | None = None, prefix: str = "") -> None:
        member = before or Member(name=machine_name(config), id=prefix + secrets.token_hex(6))
        visits = [
            replace(each, end="lost") if each.end in ACTIVE else each for each in member.visits
        ]
        self.member = Member(
            name=config.runtime.machine or member.name,
            id=member.id,
            version=member.version,
            workers=member.workers,
            arguments=[*config.script.arguments],
            here=True,
            step=member.step,
            own_steps=member.own_steps,
            batch_size=member.batch_size,
            steps_per_s=member.steps_per_s,
            loss=member.loss,
            visits=visits[-MOST_VISITS:],
            removed=member.removed,
            losses=member.losses,
        )
        self._counted: dict[int, int] = {}  # steps of each process that are in `own_steps`
        self._losses: deque[float | None] = deque(maxlen=RECENT)
        self._speeds: deque[float] = deque(maxlen=RECENT)
        self._timed: tuple[float, int] | None = None  # time and own steps when a group began
        self._visit: Visit | None = None

    def describe(self) -> Member:
        """Return a new description for the other machines."""
        member = self.member
        member.version = max(time.time_ns(), member.version + 1)
        member.losses = with_loss(member.losses, member)
        return replace(member, losses=[], visits=[replace(each) for each in member.visits])

    def update(self, statuses: Sequence[Status]) -> None:
        """Take the latest statuses of this machine's workers."""
        member = self.member
        states = {each.get("state") for each in statuses}
        member.state = next((STATES[each] for each in STATES if each in states), member.state)
        stepping = [each for each in statuses if "own_steps" in each]
        if not stepping:
            return
        before = member.own_steps
        for each in stepping:
            steps = each["own_steps"] - each.get("steps_before", 0)
            member.own_steps += max(0, steps - self._counted.get(each["pid"], 0))
            self._counted[each["pid"]] = steps
        member.step = max(each["step"] for each in stepping)
        member.model_step = member.step
        member.batch_size = max(each.get("batch_size", 0) for each in stepping)
        if self._visit is None:
            first = member.step - max(self._counted[each["pid"]] for each in stepping)
            self._visit = Visit(max(0, first), member.step)
            member.visits.append(self._visit)
        self._visit.last = member.step
        if member.own_steps > before:
            self._measure(stepping)

    def _measure(self, statuses: Sequence[Status]) -> None:
        """Take speed and loss after further steps. The speed is a median, so that a pause for an
        evaluation does not count."""
        member = self.member
        self._losses.append(_mean(each.get("loss") for each in statuses))
        member.loss = _mean(self._losses)
        now_s = time.perf_counter()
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

    def end_with(self, outcome: Outcome) -> None:
        """Do the same, given the outcome of its own workers."""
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
