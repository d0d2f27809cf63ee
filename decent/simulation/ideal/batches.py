"""Batches of events: no worker occurs twice in a batch, so its events can run at the same time.

An event only depends on the earlier events of its own workers. So each batch has all events that
are next for all of their workers, and there are as many batches as events in the longest chain. If
gradients are expensive (`patient`), they wait until no exchange is possible before them, so that
more of them are in one batch. The results do not depend on the order of the batches, as long as
each worker's events stay in order.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from decent.simulation.ideal.events import Events, Floats, Ints

TAIL = 0.25
"""At the end of a window, batches that are smaller than this share of the largest one wait for the
next window."""


class EventBatches(NamedTuple):
    """Simulation events, grouped into batches in which no worker occurs twice.

    The columns have a row for each visit, that is, for each worker of an event: one for a gradient
    and two for an exchange. Batch b has `sizes[b]` = (gradients g, exchanges e): first the g rows
    of its gradients, then e rows of the first ends of exchanges, then e rows of the second ends.
    """

    worker: Ints
    elapsed: Floats  # since the worker's previous event
    time: Floats
    side: Ints  # 0: a gradient; 1, 2: first and second end of an exchange
    sizes: list[tuple[int, int]]


def batch_events(
    events: Events,
    last: Floats,
    *,
    patient: bool = False,
    whole: bool = True,
    clock: Callable[[Floats], Floats] = lambda time: time,
) -> tuple[EventBatches, Events]:
    """Group `events` into batches without a shared worker; also return those that are deferred.

    With `whole`, no events wait. `last` [workers] has the time of each worker's latest event and is
    updated. These times, and those that elapse, are measured by `clock`.
    """
    visits = EventsByWorker(events, len(last))
    batch = visits.batches(patient)
    sizes = _batch_sizes(events, batch)
    if not whole:
        sizes = sizes[: _count_without_small_tail(sizes)]
    rows = sum(g + 2 * e for g, e in sizes)
    batch_of_visit = batch[visits.event]
    order = np.argsort((3 * batch_of_visit + visits.side) * len(batch) + visits.event)[:rows]
    worker = visits.worker[order]
    time = events.time[visits.event[order]]
    elapsed = visits.elapsed(clock(events.time), last)[order]
    last[worker] = clock(time)  # a worker's events are in order, so the latest one is assigned last
    waiting = events.select(batch >= len(sizes))
    return EventBatches(worker, elapsed, time, visits.side[order], sizes), waiting


class EventsByWorker:
    """An index of simulation events by worker: each worker's events in order, concatenated.

    An exchange is a visit to each of its two workers. `worker`, `event`, `mate` and `side` are
    columns with an entry for each visit. `mate` is the position of the visit to the other end of
    the event; for a gradient it is the visit's own position.
    """

    def __init__(self, events: Events, workers: int) -> None:
        count = len(events.time)
        self.events = count
        pairs = np.flatnonzero(events.peer >= 0)
        worker = np.concatenate([events.worker, events.peer[pairs]])
        event = np.concatenate([np.arange(count), pairs])
        order = np.argsort(worker * count + event)  # one sort by a single key is faster than two
        self.worker = worker[order]
        self.event = event[order]
        position = np.empty(len(order), dtype=np.int64)
        position[order] = np.arange(len(order))
        mate = position.copy()
        mate[pairs] = position[count:]
        mate[count:] = position[pairs]
        self.mate = mate[order]
        self.side = np.where(events.peer[self.event] < 0, 0, 1 + (order >= count))
        self.start = np.searchsorted(self.worker, np.arange(workers + 1))

    def elapsed(self, time: Floats, last: Floats) -> Floats:
        """Return for each event of each worker the time since that worker's previous event."""
        times = time[self.event]
        previous = np.roll(times, 1)
        first = self.start[:-1][self.start[:-1] < self.start[1:]]
        previous[first] = last[self.worker[first]]
        elapsed: Floats = times - previous
        return elapsed

    def batches(self, patient: bool = False) -> Ints:
        """Return a batch index for each event, such that no worker occurs twice in a batch."""
        batch = np.zeros(self.events, dtype=np.int64)
        head = self.start[:-1].copy()  # for each worker, its next visit
        end = self.start[1:]
        waiting = np.flatnonzero(head < end)  # workers
        number = 0
        while len(waiting):
            visit = head[waiting]
            mate = self.mate[visit]
            ready = head[self.worker[mate]] == mate
            if patient:
                exchanges = ready & (mate != visit)
                if exchanges.any():
                    ready = exchanges
            batch[self.event[visit[ready]]] = number
            head[waiting[ready]] += 1
            waiting = waiting[head[waiting] < end[waiting]]
            number += 1
        return batch


def _batch_sizes(events: Events, batch: Ints) -> list[tuple[int, int]]:
    """Return the numbers of gradients and exchanges in each batch."""
    kinds = 2 * batch + (events.peer >= 0)
    counts = np.bincount(kinds, minlength=2 * (int(batch.max(initial=-1)) + 1))
    return [(int(g), int(e)) for g, e in counts.reshape(-1, 2)]


def _count_without_small_tail(sizes: list[tuple[int, int]]) -> int:
    """Return the number of batches without the small ones at the end."""
    events = np.array([g + e for g, e in sizes])
    large = np.flatnonzero(events >= TAIL * events.max(initial=0))
    return int(large[-1]) + 1 if len(large) else 0


def group_batches(plan: EventBatches, most: int) -> Iterator[tuple[slice, list[tuple[int, int]]]]:
    """Group consecutive event batches; yield each group's slice of `plan` and its batch sizes.

    A group has at most `most` rows, unless a single batch has more.
    """
    start = 0
    rows = 0
    group: list[tuple[int, int]] = []
    for size in plan.sizes:
        gradients, exchanges = size
        more = gradients + 2 * exchanges
        if group and rows + more > most:
            yield slice(start, start + rows), group
            start += rows
            rows = 0
            group = []
        group.append(size)
        rows += more
    if group:
        yield slice(start, start + rows), group
