"""The other machines of a run: the latest description of each, and whether it is still there."""

import math
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from decent.files.machines import ACTIVE, MembershipRecord, State

STATUS_S = 1.0
"""the time between two statuses of a machine"""
FEW_MACHINES = 8
"""with more machines present than this, statuses are sent proportionally less often"""
MISSED = 5
"""the number of missed statuses after which a machine does not count as present"""
SILENT_S = MISSED * STATUS_S
MOST_LOSSES = 100
"""points of a machine's curve"""
MOST_ABSENT = 16
"""how many machines that have gone are remembered, unless more were present at one time"""
FORGET_S = 120.0
"""Others are forgotten this long after the last news of them. One that returns sends everything
again (see `rendezvous_server.AWAY_S`)."""


class Roster:
    """Tracks the other machines' statuses, starting with those `known` from the run folder. A
    machine that has sent no status for `lost_s` is lost."""

    def __init__(
        self, now_s: float, known: Iterable[MembershipRecord] = (), lost_s: float = 15.0
    ) -> None:
        self._members = {each.id: each for each in known if not each.here}
        self._heard_s: dict[str, float] = {}
        self._recorded_s = dict.fromkeys(self._members, now_s)  # also what others have told of it
        self._most_absent = MOST_ABSENT
        self._lost_s = lost_s
        self._began_s = now_s
        self._now_s = now_s
        self.removed = {id for each in known for id in each.removed}
        """the ids of machines that were removed from the run"""
        self.status_s = STATUS_S
        """the interval in seconds at which each machine sends its status (heartbeat)"""
        self.others: list[MembershipRecord] = []
        """all other machines that this one remembers, in the state in which it sees them"""
        self.absent: list[MembershipRecord] = []
        """those that have gone, and of which newcomers are told"""
        self.present: list[MembershipRecord] = []
        """the machines that take part now, sorted by worker number"""
        self._update_lists()

    def advance(self, now_s: float) -> None:
        """Update which machines have timed out. Time in which we were suspended does not count."""
        self._set_time(now_s)
        self._update_lists()
        self._forget_old_machines()

    def has_recent_news_of(self, member: MembershipRecord) -> bool:
        return self._now_s < self._recorded_s.get(member.id, -math.inf) + FORGET_S

    def record_status(self, member: MembershipRecord, is_new: bool, now_s: float) -> None:
        """Record another machine's status. It `is_new` if that machine has just sent it."""
        before = self._members.get(member.id)
        if before is not None and member.version <= before.version and not is_new:
            return  # each machine repeats the same absent ones
        self._set_time(now_s)
        if before is None or member.version > before.version:
            losses = before.losses if before and before.losses else member.losses
            self._members[member.id] = replace(
                member, here=False, losses=extend_loss_curve(losses, member)
            )
            self._recorded_s[member.id] = self._now_s
            if member.id not in self.removed:
                self.removed |= {*member.removed}
        if is_new and (before is None or member.version >= before.version):
            self._heard_s[member.id] = self._now_s
        self._update_lists()

    def confirm_alive(self, workers: Iterable[int]) -> None:
        """Treat exchanges with `workers` as heartbeats, so that their machines do not time out.

        This does not apply to a machine whose worker number another one has taken.
        """
        heard = {*workers} - {worker for each in self.present for worker in each.workers}
        for each in self.others:
            if each.state == "silent" and each.id in self._heard_s and heard & {*each.workers}:
                self._heard_s[each.id] = self._now_s - MISSED * self.status_s

    def machine_of(self, worker: int, run: str) -> MembershipRecord | None:
        """Return the machine that most recently reported running `worker` in `run`, or None."""
        had_it = [each for each in self.others if worker in each.workers and each.run == run]
        return max(had_it, key=lambda each: self._heard_s.get(each.id, -math.inf), default=None)

    def _is_lost(self, member: MembershipRecord) -> bool:
        silent_s = MISSED * self.status_s
        if member.id not in self._heard_s:
            return self._now_s >= self._began_s + silent_s
        return self._now_s >= self._heard_s[member.id] + max(self._lost_s, 2 * silent_s)

    def _set_time(self, now_s: float) -> None:
        passed_s = now_s - self._now_s
        if passed_s > SILENT_S:
            self._heard_s = {id: at_s + passed_s for id, at_s in self._heard_s.items()}
        # It falls slowly, because the others' next statuses still come at the longer interval.
        self.status_s = max(STATUS_S, self.status_s - min(max(0.0, passed_s), STATUS_S))
        self._now_s = max(self._now_s, now_s)

    def _forget_old_machines(self) -> None:
        kept = {each.id for each in self.absent}
        for each in self.others:
            is_needed = each.id in kept or each.state in (*ACTIVE, "silent", "done")
            if not is_needed and not self.has_recent_news_of(each):
                del self._members[each.id], self._recorded_s[each.id]
                self._heard_s.pop(each.id, None)
        self.others = [each for each in self.others if each.id in self._members]

    def _update_lists(self) -> None:
        self.status_s = max(self.status_s, STATUS_S * len(self.present) / FEW_MACHINES)
        others = []
        for member in self._members.values():
            state = self._state_of(member)
            others.append(member if state == member.state else replace(member, state=state))
        self.others = others
        present = [each for each in others if each.state in ACTIVE]
        self.present = sorted(present, key=lambda each: each.workers)
        self._most_absent = max(self._most_absent, len(present))
        gone = [each for each in others if each.state not in (*ACTIVE, "silent")]
        self.absent = sorted(gone, key=_importance, reverse=True)[: self._most_absent]

    def _state_of(self, member: MembershipRecord) -> State:
        if member.id in self.removed:
            return "removed"
        if member.state not in ACTIVE and member.state != "silent":
            return member.state
        heard_s = self._heard_s.get(member.id)
        if heard_s is not None and self._now_s < heard_s + MISSED * self.status_s:
            return member.state
        return "lost" if self._is_lost(member) else "silent"


def _importance(member: MembershipRecord) -> tuple[bool, int, int, str]:
    """Rank a machine that has gone. One that has removed others matters most, then the newest."""
    return bool(member.removed), member.trained or 0, member.step, member.id


def extend_loss_curve(
    losses: Sequence[tuple[int, float]], member: MembershipRecord
) -> list[tuple[int, float]]:
    """Return the loss curve with the machine's current loss, thinned to MOST_LOSSES points."""
    if member.state != "training" or member.loss is None:
        return [*losses]
    kept = [point for point in losses if point[0] < member.step]
    if kept and kept[-1][1] == member.loss:  # a spare has no new one
        return kept
    if kept and member.step - kept[-1][0] < (member.step - kept[0][0]) / MOST_LOSSES:
        return kept
    if len(kept) >= MOST_LOSSES:
        kept = kept[::2]
    return [*kept, (member.step, member.loss)]
