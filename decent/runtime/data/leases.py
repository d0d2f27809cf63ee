"""Which worker reads which samples of an epoch. No worker coordinates that, or waits for consent.

Each epoch is first divided into equal *lanes*, one for each worker. A sample's *place* is its lane
and its number there, counted through all epochs. Each worker has a table with the owner of every
place and a version, and tells its peers that table. Of two entries, the higher version counts.

A worker reads only its own places, and only these changes are made:

    use       the owner has trained on a place, or skips it: it gets the last version
    give      the owner passes a place to a worker that would finish before it
    inherit   the oldest worker takes the places of one that is dead, absent or has ended

So every place is used, and none twice unless its owner counted as dead.

The table is kept in the training process, because the loader needs it for each batch, and it is
part of that process's checkpoint. Tables that were sent after a later checkpoint are ignored until
the receiver has taken that one too.
"""

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from decent.worker.wire.messages import Lease, Progress

LANE = 2**44
"""the places in a lane"""
USED = 2**31
"""the last version"""
TOLERANCE_S = 1.0
"""a worker gives places away if it would finish an epoch so much later than the mean"""
FAR_SLOWER = 10
AHEAD_S = 5.0
"""the epochs that the run reaches in this time are balanced already"""
MOST_BALANCED = 8
"""if these are more, they are balanced in so many groups"""


class LeaseOwner(NamedTuple):
    """The worker process that owns some samples. The oldest process sorts first."""

    since: int
    worker: int


class PeerProgress(NamedTuple):
    """A peer's liveness, its incarnation number (`epoch`), and its latest progress report."""

    dead: bool
    epoch: int
    progress: Progress | None


class SampleLeases:
    """The table of which worker owns which samples, as known to the process `me`.

    `lengths` has the size of each worker's initial shard (lane) of an epoch.
    """

    def __init__(self, lengths: Sequence[int], me: LeaseOwner) -> None:
        self.me = me
        self.table = [Lease(k * LANE, (k + 1) * LANE, 0, k, 0) for k in range(len(lengths))]
        """sorted, and without gaps"""
        self.samples = sum(lengths)
        """in an epoch"""
        self._lengths = lengths
        self._taken: deque[range] = deque()  # by the loader, and not used yet

    def merge(self, leases: Iterable[Lease]) -> None:
        """Merge a peer's sample ownership entries into ours; the newer version wins."""
        for lease in leases:
            first = bisect_right(self.table, lease.start, key=attrgetter("stop"))
            end = bisect_left(self.table, lease.stop, key=attrgetter("start"))
            if any(lease[2:] > known[2:] for known in self.table[first:end]):
                self._merge_lease(lease)

    def locate(self, place: int) -> tuple[int, int, int]:
        """Split a global sample position into its epoch, its shard, and its offset there."""
        lane, offset = divmod(place, LANE)
        epoch, number = divmod(offset, self._lengths[lane])
        return epoch, lane, number

    # questions. `epoch` means that epoch and all before

    def count_unused(self, epoch: int, owner: LeaseOwner | None = None) -> int:
        """Count the unused samples up to and including `epoch`, of one `owner` or of all."""
        return sum(each.stop - each.start for each in self._unused_leases(epoch, owner))

    def first_epoch(self, owner: LeaseOwner | None = None) -> int | None:
        """Return the first epoch in which `owner`, or any worker, has unused samples."""
        return min(
            (self.locate(each.start)[0] for each in self._unused_leases(LANE, owner)), default=None
        )

    def count_used(self) -> int:
        """Return how many samples the workers have trained on or skipped."""
        return sum(each.stop - each.start for each in self.table if each.version == USED)

    # this worker reads

    def reserve(self, epoch: int, most: int) -> range:
        """Reserve up to `most` of this worker's samples, oldest first; return their positions.

        Reserved samples are not given away. The range is empty if none is left up to `epoch`.
        """
        free = min(self._unreserved_ranges(epoch), key=self._oldest_first_key, default=range(0))
        places = free[:most]
        if places:
            self._taken.append(places)
        return places

    def mark_used(self, count: int) -> int:
        """Mark up to `count` reserved samples as used, in order. Return how many were marked."""
        used = 0
        while self._taken and used < count:
            places = self._taken.popleft()
            now, later = places[: count - used], places[count - used :]
            self._merge_lease(Lease(now.start, now.stop, USED, 0, 0))
            used += len(now)
            if later:
                self._taken.appendleft(later)
        return used

    def put_back(self) -> None:
        """Release the samples that were reserved but not used."""
        self._taken.clear()

    def skip(self, epoch: int) -> int:
        """Mark all of this worker's samples up to `epoch` as used. Return their number."""
        self.put_back()
        self._taken.extend([*self._unreserved_ranges(epoch)])
        return self.mark_used(LANE)

    # owners change

    def take_over_orphaned(self, is_gone: Callable[[LeaseOwner], bool]) -> None:
        """Take over the unused samples of every owner that `is_gone`."""
        for lease in [*self.table]:
            if lease.version < USED and _owner_of(lease) != self.me and is_gone(_owner_of(lease)):
                self._change_owner(range(lease.start, lease.stop), self.me)

    def balance(self, epoch: int, rates: Mapping[LeaseOwner, float], batch: int) -> None:
        """Hand samples to other workers, so that all finish `epoch` at the same time.

        `rates` has the samples in a second of each worker, also of this one, which gives whole
        batches of this size.
        """
        left = {owner: self.count_unused(epoch, owner) for owner in rates}
        mean_s = sum(left.values()) / sum(rates.values())
        lacking = {owner: mean_s * rate - left[owner] for owner, rate in rates.items()}
        excess = -lacking[self.me]
        if excess <= TOLERANCE_S * rates[self.me]:
            return
        # A slow worker rounds up, because all would wait for its last batch.
        rounding = max(0.25, 1 - rates[self.me] / max(rates.values()))
        gift = batch * int(excess / batch + rounding)
        takers = {owner: count for owner, count in lacking.items() if count > 0}
        # For the same reason, a far slower one gets nothing unless it has time for a whole batch.
        slow = max(rates.values()) / FAR_SLOWER
        takers = {k: count for k, count in takers.items() if rates[k] > slow or count >= batch}
        for owner in sorted(takers, key=takers.__getitem__):
            count = round(gift * takers[owner] / sum(takers.values()))
            self._give_away(epoch, count, owner)
            gift -= count
            del takers[owner]

    def _give_away(self, epoch: int, count: int, owner: LeaseOwner) -> None:
        """Hand `count` of this worker's samples to `owner`, the latest first."""
        for free in sorted(
            self._unreserved_ranges(epoch), key=self._oldest_first_key, reverse=True
        ):
            if count > 0:
                self._change_owner(free[-count:], owner)
                count -= len(free)

    def _change_owner(self, places: range, owner: LeaseOwner) -> None:
        for lease in [*self.table]:
            start, stop = max(lease.start, places.start), min(lease.stop, places.stop)
            if start < stop and lease.version < USED:
                version = min(lease.version + 1, USED - 1)
                self._merge_lease(Lease(start, stop, version, owner.worker, owner.since))

    # the table

    def _unused_leases(self, epoch: int, owner: LeaseOwner | None) -> Iterator[Lease]:
        for lease in self.table:
            if lease.version < USED and owner in (None, _owner_of(lease)):
                lane = lease.start // LANE
                stop = min(lease.stop, lane * LANE + (epoch + 1) * self._lengths[lane])
                if lease.start < stop:
                    yield lease._replace(stop=stop)

    def _unreserved_ranges(self, epoch: int) -> Iterator[range]:
        """Yield the ranges of this worker's samples that are neither used nor reserved."""
        taken = sorted(self._taken, key=lambda each: each.start)
        for lease in self._unused_leases(epoch, self.me):
            start = lease.start
            for places in taken:
                if places.start < lease.stop and start < places.stop:
                    if start < places.start:
                        yield range(start, places.start)
                    start = places.stop
            if start < lease.stop:
                yield range(start, lease.stop)

    def _oldest_first_key(self, places: range) -> tuple[int, bool]:
        epoch, lane, _ = self.locate(places.start)
        return epoch, lane != self.me.worker

    def _merge_lease(self, new: Lease) -> None:
        """Apply the ownership entry `new` to all sample ranges that have an older entry."""
        table: list[Lease] = []
        for old in self.table:
            start, stop = max(old.start, new.start), min(old.stop, new.stop)
            parts = [old]
            if start < stop and new[2:] > old[2:]:  # the version, and then the owner
                middle = new._replace(start=start, stop=stop)
                parts = [old._replace(stop=start), middle, old._replace(start=stop)]
            for part in parts:
                if part.start == part.stop:
                    continue
                if part.start % LANE and table[-1][2:] == part[2:]:
                    part = part._replace(start=table.pop().start)
                table.append(part)
        self.table = table


def _owner_of(lease: Lease) -> LeaseOwner:
    return LeaseOwner(lease.since, lease.worker)


def rebalance_leases(
    leases: SampleLeases, own: Progress, neighbours: Mapping[int, PeerProgress], last_epoch: int
) -> None:
    """Merge the peers' ownership tables, take over dead workers' samples, and rebalance by speed.

    Only `neighbours` with the same data as in this worker's report `own` count. Samples are
    rebalanced up to `last_epoch`.
    """
    rates = {leases.me: _samples_per_second(own)}
    undecided = set[LeaseOwner]()  # they have not said yet how they read their data
    for worker, (dead, _, report) in neighbours.items():
        owner = LeaseOwner(0 if report is None else report.since, worker)
        trains = not dead and not (report is not None and report.ended)
        if report is None or report.training.reading is None:
            if trains:
                undecided.add(owner)
        elif report.training.reading.leases and report.training.data == own.training.data:
            leases.merge(report.training.reading.leases)
            if trains:
                guessed = rates[leases.me] * min(1.0, max(1, report.steps) / max(1, own.steps))
                rates[owner] = _samples_per_second(report) or guessed

    def is_gone(owner: LeaseOwner) -> bool:
        neighbour = neighbours.get(owner.worker)
        is_not_heard_yet = neighbour is not None and owner.since > neighbour.epoch + 1
        # its next process may resume with a newer table, in which more is used
        is_starting = any(each.worker == owner.worker for each in undecided)
        return not (is_not_heard_yet or is_starting or owner in rates)

    if leases.me == min([*rates, *undecided]):
        leases.take_over_orphaned(is_gone)
    epochs = [epoch for epoch in map(leases.first_epoch, rates) if epoch is not None]
    if not rates[leases.me] or not epochs:
        return
    ahead = math.ceil(AHEAD_S * sum(rates.values()) / leases.samples)
    last = min(last_epoch, min(epochs) + ahead)
    for epoch in reversed(range(last, min(epochs) - 1, -math.ceil(ahead / MOST_BALANCED))):
        leases.balance(epoch, rates, own.training.batch)


def _samples_per_second(report: Progress) -> float:
    """Return the samples that a worker uses in a second; 0 if that is not known yet."""
    return report.training.batch / max(report.step_s, 1e-9) if report.step_s else 0.0
