"""The list of all workers of a run, as one of them knows it.

Each member has a small record, which only it changes, with a higher version each time. Others can
only say that this version is suspect, as in SWIM (Das, Gupta & Motivala 2002). A member that hears
so refutes it with a new version. Otherwise each worker declares it dead, by its own clock. Another
worker's word that a member is dead counts as a suspicion, so one that was cut off from all others
does no harm when it returns.

The workers that a run begins with count as members before their records have come.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from decent.worker.context import Context
from decent.worker.wire.messages import Health, Member, Progress, Role

PROMPT_BYTES_PER_S = 6000.0
"""The records of all workers that divide their work by them change at most so fast."""
RECORDS_PER_S = 8.0
"""in the whole run, if they only tell steps and speeds"""
MOST_AWAITED = 256
"""In a larger run, workers begin without each other's records, and send their own in turn."""
LAST_VERSION = 2**53 - 1


class MemberEntry(NamedTuple):
    """A `record`, the `number` of the list's change that brought it, and its `source`."""

    record: Member
    number: int
    source: int


class Members:
    """The members among so many `places`. The run began with the first `founders` of them."""

    def __init__(self, context: Context, founders: int, places: int) -> None:
        self.places = places
        self.entries: dict[int, MemberEntry] = {}
        """by worker, in the order of their numbers"""
        self.changes = 0
        self.absent = {*range(founders, places)} - {context.me}
        """the numbers that are unused, or whose worker is dead"""
        self.joining: set[int] = set()
        self.spares: set[int] = set()
        self.moved: set[int] = set()
        """workers that have entered or left these sets, or have restarted; the user clears it"""
        self.lost_s: dict[int, float] = {}
        """when each dead member was given up, unless it is gone for good"""
        self.is_urgent = False
        """whether a change should not wait for the next heartbeat; the user clears it"""
        self.is_late = False
        """whether this worker has come after the start, and so believes who is dead"""
        self.own = Member(context.me, context.epoch)
        self._context = context
        self._is_large = founders > MOST_AWAITED
        self._suspected_s: dict[int, float] = {}
        self._publish_at_s = -math.inf
        self._is_accused = False

    @property
    def count(self) -> int:
        return self.places - len(self.absent)

    def record_of(self, worker: int) -> Member:
        """Return the latest record of `worker`. If none has come, its epoch is −1."""
        entry = self.entries.get(worker)
        return Member(worker, -1) if entry is None else entry.record

    @property
    def others(self) -> list[int]:
        """The other members, and those that were members once."""
        known = {*range(self.places)} - self.absent | self.entries.keys()
        return sorted(known - {self._context.me})

    @property
    def awaited(self) -> list[int]:
        """The members whose first record is needed before training begins."""
        return [] if self._is_large else [k for k in self.others if k not in self.entries]

    def is_overdue(self, worker: int) -> bool:
        """Return whether a suspect has had the time that a living one usually needs to answer."""
        since_s = self._suspected_s.get(worker, math.inf)
        return self._context.now_s > since_s + self._context.limits.silent_s / 2

    def having(self, health: Health) -> list[int]:
        return sorted(k for k, each in self.entries.items() if each.record.health is health)

    def since(self, number: int) -> Iterator[MemberEntry]:
        """Yield the entries that have changed after the change with this `number`, oldest first."""
        newer = []
        for entry in reversed(self.entries.values()):
            if entry.number <= number:
                break
            newer.append(entry)
        return reversed(newer)

    # this worker's record

    def start(self) -> None:
        if self._is_large:
            self._publish_at_s = self._context.now_s + self._context.me / RECORDS_PER_S

    def publish(self, role: Role, progress: Progress | None) -> None:
        """Make a new version of this worker's record, if it has changed and that is due."""
        context = self._context
        own = self.own
        cannot_wait = self._is_accused or role is not own.role
        if not self._is_large:
            cannot_wait |= not own.version or _decisions(progress) != _decisions(own.progress)
        if not cannot_wait and (context.now_s < self._publish_at_s or progress == own.progress):
            return
        version = min(LAST_VERSION, own.version + 1)
        self.own = replace(own, version=version, role=role, cut=context.cut, progress=progress)
        self._is_accused = False
        self._store(self.own, context.me)
        share_s = (
            size_of(self.own) / PROMPT_BYTES_PER_S if _is_prompt(progress) else 1 / RECORDS_PER_S
        )
        self._publish_at_s = context.now_s + self.count * share_s

    # the other members

    def hear(self, record: Member, source: int) -> bool:
        """Take a `record` that the peer `source` has sent. Return whether it was new."""
        worker = record.worker
        if worker == self._context.me:
            self._hear_of_itself(record)
            return False
        if worker >= self.places:
            return False
        if record.health in (Health.SUSPECT, Health.DEAD):
            is_believed = (
                record.health is Health.DEAD and self.is_late and worker not in self.entries
            )
            is_dead = is_believed or worker in self.absent
            record = replace(record, health=Health.DEAD if is_dead else Health.SUSPECT)
        if _age(record) <= _age(self.record_of(worker)):
            return False
        self._store(record, source)
        return True

    def _hear_of_itself(self, record: Member) -> None:
        own = self.own
        if record.epoch == own.epoch and _age(record) > _age(own):
            self.own = replace(own, version=record.version)
        elif own.version:  # which replaces that record everywhere
            return
        self._is_accused = True
        self.is_urgent = True

    def accuse(self, worker: int, health: Health) -> None:
        """Note what this worker has found out about the present version of another."""
        record = self.record_of(worker)
        if health > record.health and (worker in self.entries or worker not in self.absent):
            self._store(replace(record, health=health), self._context.me)

    def extend_timeouts(self, silence_s: float) -> None:
        """Give all suspects more time, because this worker could not listen."""
        self._suspected_s = {k: since_s + silence_s for k, since_s in self._suspected_s.items()}

    def declare_deaths(self) -> None:
        """Give up the suspects that have not answered. The others do so too, without being told."""
        limits = self._context.limits
        patience_s = max(limits.dead_s - limits.silent_s, 2 * limits.beat_s)
        for worker, since_s in list(self._suspected_s.items()):
            if self._context.now_s >= since_s + patience_s:
                entry = self.entries[worker]
                record = replace(entry.record, health=Health.DEAD)
                self.entries[worker] = entry._replace(record=record)
                self._sort_into_sets(record)

    def _store(self, record: Member, source: int) -> None:
        before = self.record_of(record.worker)
        self.changes += 1
        self.entries.pop(record.worker, None)
        self.entries[record.worker] = MemberEntry(record, self.changes, source)
        has_begun = record.epoch > before.epoch and not (self._is_large and before.epoch < 0)
        if has_begun:
            self.moved.add(record.worker)
        if (
            has_begun
            or record.health
            or (before.health, before.role) != (record.health, record.role)
        ):
            self.is_urgent = True
            self._sort_into_sets(record)
        self.is_urgent |= _is_prompt(record.progress)

    def _sort_into_sets(self, record: Member) -> None:
        worker = record.worker
        self._suspected_s.pop(worker, None)
        if record.health is Health.SUSPECT:
            self._suspected_s[worker] = self._context.now_s
        if record.health is Health.DEAD:
            self.lost_s.setdefault(worker, self._context.now_s)
        else:
            self.lost_s.pop(worker, None)
        for workers, belongs in (
            (self.absent, record.health >= Health.DEAD),
            (self.joining, record.role is Role.JOINING),
            (self.spares, record.role is Role.SPARE),
        ):
            if belongs != (worker in workers):
                workers ^= {worker}
                self.moved.add(worker)

    # checkpoints

    def state(self) -> dict[str, Any]:
        """Return who is there. Records are sent again when a run resumes."""
        return {"present": sorted({*range(self.places)} - self.absent)}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Expect the members of a checkpoint, in place of the founders."""
        for worker in {*self.others} - {*state["present"]}:
            self.accuse(worker, Health.DEAD)
        self.absent -= {*state["present"]}


def size_of(record: Member) -> int:
    """Return the bytes that `record` takes in a message."""
    return len(msgspec.msgpack.encode(record))


def _age(record: Member) -> tuple[int, int, int]:
    """Return a key by which the newer of two records of a worker sorts last."""
    return record.epoch, record.version, record.health


def _is_prompt(progress: Progress | None) -> bool:
    """Return whether workers divide batches or epochs by this report."""
    if progress is None:
        return False
    reading = progress.training.reading
    return progress.training.part is not None or bool(reading and reading.leases)


def _decisions(progress: Progress | None) -> object:
    """Return the parts of a report that change rarely, and for which other workers may wait."""
    if progress is None:
        return None
    training = progress.training
    part = training.part
    of_script = part and (part.stage, part.divisions, part.restore, part.shared)
    return progress.ended, training.data, training.reading is None, of_script
