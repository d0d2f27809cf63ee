"""The events of an ideal simulation: their times and workers. They do not depend on the state.

An event is a row of three columns: its time (in expected local steps), its worker, and its peer.
The peer is −1 for a gradient, and EVERYONE for a mean over all workers. There are three sources:

- `Scheduled` draws what a run with this schedule, seed and pace draws, worker by worker;
- `Superposed` draws many independent replicas of a Poisson run, each as one process at the total
  rate;
- `Recorded` has given events.

With R replicas, replica r of worker i is worker r·n + i.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from decent.errors import ScheduleError
from decent.schedule import EVERYONE, Agenda, Schedule, View, in_arrays, stream
from decent.schedule import get as get_schedule
from decent.simulation.cluster import Pace
from decent.topology import Topology

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
WorkerEvents = tuple[Floats, Ints]  # of one worker: times and peers
Progress = Callable[[float], float | None]
GRADIENT = -1
STEPS_AT_ONCE = 64  # steps of a worker that are drawn at a time


class Events(NamedTuple):
    """Gradient steps and exchanges as arrays of time, worker and peer, in order for each worker."""

    time: Floats
    worker: Ints
    peer: Ints

    def then(self, other: Events) -> Events:
        """Return these events, followed by the others."""
        return Events(
            np.concatenate([self.time, other.time]),
            np.concatenate([self.worker, other.worker]),
            np.concatenate([self.peer, other.peer]),
        )

    def select(self, chosen: NDArray[np.bool_] | Ints) -> Events:
        """Return the events at these positions, or those for which a mask is true."""
        return Events(self.time[chosen], self.worker[chosen], self.peer[chosen])

    @classmethod
    def none(cls) -> Events:
        return cls(np.empty(0), np.empty(0, np.int64), np.empty(0, np.int64))


class EventSource(Protocol):
    """Generates the gradient steps and exchanges of a simulation."""

    workers: int
    rate: float
    """The approximate number of events of a worker per unit of time."""

    def until(self, time: float) -> Events:
        """Return the events since the last call and before `time`."""

    @property
    def end(self) -> float | None:
        """The time after which there are no events, once it is known."""


class Scheduled:
    """Generates the gradient steps and exchanges of workers that follow a communication schedule.

    Worker i of replica r draws what it draws in a run with the seed `seed + r`. A worker stops
    after `steps` steps, or, with a Poisson pace or without gradients, at the time `steps`.
    """

    def __init__(
        self,
        topology: Topology,
        schedule: Schedule,
        *,
        seed: int = 0,
        steps: int | None = None,
        paces: list[Pace] | None = None,
        gradients: bool = True,
        replicas: int = 1,
    ) -> None:
        n = topology.n
        schedule = get_schedule(schedule)
        self.workers = n * replicas
        self.rate = gradients + topology.models_per_worker()
        paces = paces or [Pace(poisson=True)] * n
        stops_at_time = steps is not None and (not gradients or paces[0].poisson)
        self._horizon = float(steps) if stops_at_time and steps is not None else np.inf
        most = None if stops_at_time else steps
        seeds_and_workers = [(seed + r, i) for r in range(replicas) for i in range(n)]
        self._steps: list[_EventBuffer] = []
        if gradients:
            self._steps = [
                _EventBuffer(_gradient_step_times(paces[i], stream(own_seed, "pace", i), most))
                for own_seed, i in seeds_and_workers
            ]
        views = [View.of(topology, i, own_seed, steps) for own_seed, i in seeds_and_workers]
        self._contacts = [
            _scheduled_exchanges(schedule, view, partial(self._progress, k, steps))
            for k, view in enumerate(views)
        ]
        self.moment = views[0].moment  # all workers have the same clocks
        self._first_of_replica = np.repeat(np.arange(replicas) * n, n)  # for each worker

    @property
    def end(self) -> float | None:
        if self._horizon < np.inf or not self._steps:
            return self._horizon
        if not all(steps.ended for steps in self._steps):
            return None
        return float(np.nextafter(max(steps.last for steps in self._steps), np.inf))

    def until(self, time: float) -> Events:
        time = min(time, self._horizon)
        gradients = _concatenate_events([steps.until(time) for steps in self._steps])
        time = min(time, self.end or time)
        contacts = _concatenate_events([contacts_until(time) for contacts_until in self._contacts])
        # All workers yield a mean over all at the same time: keep that of worker 0.
        contacts = contacts.select((contacts.peer != EVERYONE) | (contacts.worker == 0))
        peer = contacts.peer + self._first_of_replica[contacts.worker]
        peer = np.where(contacts.peer == EVERYONE, EVERYONE, peer)
        events = gradients.then(contacts._replace(peer=peer))
        return events.select(np.argsort(events.time, kind="stable"))

    def _progress(self, worker: int, steps: int | None, time: float) -> float | None:
        """Return the fraction of a worker's steps that is done at `time`."""
        if steps is None:
            return None
        done = self._steps[worker].count_until(time) if self._steps else int(time)
        return min(1.0, done / steps)


def _concatenate_events(parts: Sequence[WorkerEvents]) -> Events:
    """Return the events of all workers, one worker after the other."""
    if not parts:
        return Events.none()
    times, peers = zip(*parts, strict=True)
    workers = np.repeat(np.arange(len(parts)), [len(each) for each in times])
    return Events(np.concatenate(times), workers, np.concatenate(peers))


class _EventBuffer:
    """The events of one worker, from an iterator of arrays that is only read as far as needed."""

    def __init__(self, arrays: Iterator[WorkerEvents]) -> None:
        self._arrays = arrays
        self._times = np.empty(0)  # drawn, but not yet returned
        self._peers = np.empty(0, np.int64)
        self._returned = 0
        self._latest = self._times  # the times of the latest call
        self.last = 0.0
        self.ended = False

    def until(self, time: float) -> WorkerEvents:
        """Return the events since the last call and before `time`."""
        while self.last < time and not self.ended:
            events = next(self._arrays, None)
            if events is None:
                self.ended = True
            elif len(events[0]):
                times, peers = events
                self._times = np.concatenate([self._times, times])
                self._peers = np.concatenate([self._peers, peers])
                self.last = float(times[-1])
        count = int(np.searchsorted(self._times, time))
        self._latest = self._times[:count]
        peers = self._peers[:count]
        self._times = self._times[count:]
        self._peers = self._peers[count:]
        self._returned += count
        return self._latest, peers

    def count_until(self, time: float) -> int:
        """Count this worker's events from the start up to `time`.

        `time` must not precede the interval that the last call of `until` returned.
        """
        before_latest = self._returned - len(self._latest)
        return before_latest + int(np.searchsorted(self._latest, time, "right"))


def _gradient_step_times(
    pace: Pace, rng: np.random.Generator, most: int | None
) -> Iterator[WorkerEvents]:
    """Yield the times of a worker's gradient steps in arrays, at most `most` steps in total."""
    time = 0.0
    left = np.inf if most is None else most
    while left > 0:
        times = time + np.cumsum(pace.draw(rng, int(min(STEPS_AT_ONCE, left))))
        time = times[-1]
        left -= len(times)
        yield times, np.full(len(times), GRADIENT)


def _scheduled_exchanges(
    schedule: Schedule, view: View, progress: Progress
) -> Callable[[float], WorkerEvents]:
    """Return a function that lists a worker's next scheduled exchanges, up to a given time.

    They come in arrays if the schedule offers that, and otherwise one by one, as in a real run.
    """
    arrays = in_arrays(schedule, view)
    if arrays is not None:
        return _EventBuffer(arrays).until
    view.moment.readings.allow_only_graph()
    agenda = Agenda(schedule, view, means=True)

    def until(time: float) -> WorkerEvents:
        times: list[float] = []
        peers: list[int] = []
        while (now := max(0.0, agenda.next_time)) < time:
            for peer in agenda.due(now, progress(now)):
                times.append(now)
                peers.append(peer)
        return np.array(times), np.array(peers, dtype=np.int64)

    return until


class Superposed:
    """Poisson gradients at rate 1 per worker, and Poisson exchanges at the rates of the edges.

    There are many independent replicas. All events of a replica are drawn as one Poisson process,
    the superposition of those of its workers and edges.
    """

    def __init__(
        self, topology: Topology, replicas: int, seed: int = 0, gradients: bool = True
    ) -> None:
        self._n = topology.n
        self._replicas = replicas
        self.workers = topology.n * replicas
        self.end = None
        self.rate = gradients + topology.models_per_worker()
        self._with_gradients = topology.n if gradients else 0
        self._rng = stream(seed, "superposed")
        self._now = 0.0
        self.connect(np.array(topology.edges), np.array(topology.rates))

    def connect(self, edges: NDArray[Any], rates: Floats) -> None:
        """Let exchanges happen on `edges` [E, 2] at `rates` [E] from now on.

        Calling this between two runs of the engine gives a topology that changes with time.
        """
        workers = np.arange(self._with_gradients)
        gradients = np.stack([workers, np.full(self._with_gradients, GRADIENT)], axis=1)
        self._kinds = np.concatenate([gradients, edges.reshape(-1, 2)]).astype(np.int64)
        weights = np.concatenate([np.ones(self._with_gradients), rates])
        self._total = float(weights.sum())
        self._cumulative = np.cumsum(weights) / max(self._total, 1e-300)

    def until(self, time: float) -> Events:
        """Return the events since the last call and before `time`.

        Given their number, the times of a Poisson process are sorted uniform draws. These are
        drawn as exponential gaps divided by their sum.
        """
        duration = max(0.0, time - self._now)
        counts = self._rng.poisson(self._total * duration, self._replicas)
        ends = np.cumsum(counts + 1)  # each replica has one gap more than events
        reached = np.cumsum(self._rng.exponential(size=int(ends[-1])))
        start = np.concatenate([[0.0], reached[ends[:-1] - 1]])
        length = reached[ends - 1] - start
        replica = np.repeat(np.arange(self._replicas), counts + 1)
        times = self._now + duration * (reached - start[replica]) / length[replica]
        is_event = np.ones(len(times), dtype=bool)
        is_event[ends - 1] = False
        times = times[is_event]
        replica = replica[is_event]
        self._now = max(self._now, time)
        kind = np.searchsorted(self._cumulative, self._rng.random(len(replica)), "right")
        worker, peer = self._kinds[np.minimum(kind, len(self._cumulative) - 1)].T
        first = self._n * replica
        return Events(times, worker + first, np.where(peer < 0, GRADIENT, peer + first))


class Recorded:
    """A source of recorded events: columns of time, worker and peer (−1 for a gradient), in order
    of time.

    Raises ScheduleError if they are not valid events of `workers` workers.
    """

    def __init__(self, workers: int, time: Floats, worker: Ints, peer: Ints) -> None:
        self.workers = workers
        try:
            columns = [np.asarray(each, np.float64) for each in (time, worker, peer)]
        except (TypeError, ValueError) as error:
            raise ScheduleError(
                f"a column of events has values that are not numbers: {error}",
                remedy="give the time, worker and peer of each event",
            ) from None
        self._check_events(*columns)
        self._events = Events(columns[0], columns[1].astype(np.int64), columns[2].astype(np.int64))
        times = self._events.time
        last = float(times[-1]) if len(times) else 0.0
        self.end = float(np.nextafter(last, np.inf))
        self.rate = 2 * len(times) / (self.end * workers)
        self._returned = 0

    def until(self, time: float) -> Events:
        start = self._returned
        self._returned = max(start, int(np.searchsorted(self._events.time, time)))
        return self._events.select(np.arange(start, self._returned))

    def _check_events(self, time: Floats, worker: Floats, peer: Floats) -> None:
        """Raise ScheduleError, which names the first invalid event."""
        if not (time.shape == worker.shape == peer.shape and time.ndim == 1):
            raise ScheduleError(
                f"columns of events have the shapes {time.shape}, {worker.shape} and {peer.shape}",
                remedy="give one time, worker and peer for each event",
            )
        invalid = ~np.isfinite(time) | (np.diff(time, prepend=0.0) < 0)
        invalid |= (worker < 0) | (worker >= self.workers) | (peer < GRADIENT)
        invalid |= (peer >= self.workers) | (peer == worker)
        invalid |= (worker != np.rint(worker)) | (peer != np.rint(peer))
        if invalid.any():
            k = int(np.argmax(invalid))
            raise ScheduleError(
                f"event {k} is invalid: time {time[k]}, worker {worker[k]:.9g}, peer {peer[k]:.9g}",
                remedy=f"give times that never decrease, and two different workers of "
                f"{self.workers}, or peer −1 for a gradient",
            )
