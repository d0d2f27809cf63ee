"""What a schedule is: a rule for when a worker contacts which neighbour.

A schedule sees its worker through a `View` and yields pairs `(time, peer)`: contact `peer` at local
`time`, whose unit is one local gradient step. If `peer` is None there is no contact, and the
schedule is only resumed at that time. `EVERYONE` is a mean over all workers, which must ask for it
at the same local time. The generator is resumed when the time has come, with `view.time` and
`view.progress` up to date, so it can look at them before it decides. The two ends of an edge do not
have to agree on anything: each starts its own half of the edge's exchanges.

Write a schedule as a class with `contacts(view)`, or as a generator function of `view`. Options are
dataclass fields. `Poisson`, `Periodic` and `OnePeer` use nothing else.
"""

import hashlib
import math
from array import array
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol, cast, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from decent.errors import ScheduleError, UnknownLength
from decent.inputs import finder
from decent.schedule.readings import Neighbour, Readings, before_training
from decent.topology import Topology

Contact = tuple[float, "int | None"]
EVERYONE = -2
"""in place of a peer: a mean over all workers, at the same local time at each of them"""
Times = NDArray[np.float64]
Workers = NDArray[np.int64]

SCHEDULES = {
    "poisson": "decent.schedule.kinds:Poisson",
    "periodic": "decent.schedule.kinds:Periodic",
    "one_peer": "decent.schedule.kinds:OnePeer",
    "never": "decent.schedule.kinds:Never",
    "continuous": "decent.schedule.kinds:Continuous",
    "everyone": "decent.schedule.kinds:Everyone",
    "window": "decent.schedule.intensity:Window",
}
MODULATED = "decent.schedule.intensity:Modulated"
MAX_REPEATS = 100_000
"""contacts at one local time after which a schedule counts as stuck"""
GIVE_STEPS = (
    "add --set steps=N with the optimizer steps of the whole training (with --private, of the site "
    "that makes the most)"
)


def stream(seed: int, *names: str | int) -> np.random.Generator:
    """Return a reproducible random generator, keyed by `seed` and `names`.

    It is the same everywhere, and does not depend on the order of calls, so a simulation and a real
    run draw the same numbers. It is Philox, with a hash of the names as its key.
    """
    text = "/".join(str(name) for name in (seed, *names))
    key = int.from_bytes(hashlib.blake2b(text.encode(), digest_size=16).digest(), "little")
    return np.random.Generator(np.random.Philox(key=key))


class Clock:
    """A clock with a piecewise constant rate, which speeds a schedule up or slows it down.

    It shows τ(t) = ∫₀ᵗ f, in local steps. The rate f is `rates[k]` from `since[k]` on, and the last
    rate continues for ever.
    """

    def __init__(self, since: Sequence[float], rates: Sequence[float]) -> None:
        self._since = np.array(since, float)
        self._rates = np.array(rates, float)
        passed = self._rates[:-1] * np.diff(self._since)
        self._reached = np.concatenate([[0.0], np.cumsum(passed)])

    def tau(self, time: Any) -> Any:
        """Convert a local time, or an array of them, to this clock's warped time τ."""
        k = np.searchsorted(self._since, time, "right") - 1
        return self._reached[k] + self._rates[k] * (time - self._since[k])

    def rate(self, time: float) -> float:
        """Return how fast this clock runs at a local time, dτ/dt."""
        return float(self._rates[np.searchsorted(self._since, time, "right") - 1])

    def when(self, tau: Times) -> Times:
        """Return the local times at which the clock shows `tau`; inf if it never does."""
        k = np.maximum(np.searchsorted(self._reached, tau, "left") - 1, 0)
        ahead = tau - self._reached[k]
        with np.errstate(divide="ignore", invalid="ignore"):
            passed = np.where(ahead > 0, ahead / self._rates[k], 0.0)
        times: Times = self._since[k] + passed
        return times


@dataclass
class Moment:
    """A worker's current time and progress, shared by all schedule views of that worker."""

    time: float = 0.0
    progress: float | None = None
    suspended: Collection[int] = ()
    clocks: list[Clock] = field(default_factory=list)
    """the clocks that modulate the schedule; each runs on the time of the previous one"""
    seen: bool = False
    """whether the schedule has looked at this moment. If not, its contacts do not depend on it"""
    readings: Readings = field(default_factory=Readings, compare=False)

    def tau(self, time: Any, clocks: int | None = None) -> Any:
        """Convert a time in local steps to the schedule's rescaled time τ.

        If `clocks` is given, only the first `clocks` of the nested clocks are applied.
        """
        for clock in self.clocks[:clocks]:
            time = clock.tau(time)
        return time

    def intensity(self, time: float) -> float:
        """Return the factor by which communication rates are scaled at a local time, dτ/dt."""
        rate = 1.0
        for clock in self.clocks:
            rate *= clock.rate(time)
            time = clock.tau(time)
        return rate


@dataclass(frozen=True)
class View:
    """A schedule's view of its worker: neighbours, rates, time and random numbers.

    `rates[peer]` is the number of exchanges per unit of time that *this* worker should start with
    that neighbour. It is half the rate of the edge, because the other end starts the other half.
    """

    worker: int
    workers: int
    rates: Mapping[int, float]
    rng: np.random.Generator
    moment: Moment = field(default_factory=Moment)
    steps: float | None = None
    """planned number of steps"""
    clocks: int = 0
    """number of the moment's clocks that this view uses"""
    seed: int = 0
    """the seed of the run"""

    @property
    def time(self) -> float:
        """Local time: the number of complete steps, plus the share of the current one."""
        self.moment.seen = True
        return float(self.moment.tau(self.moment.time, self.clocks))

    @property
    def progress(self) -> float:
        """The fraction of the planned steps that is done. Raises ScheduleError without a plan."""
        self.moment.seen = True
        if self.steps and (self.clocks or self.moment.progress is None):
            return min(1.0, self.time / self.steps)
        if self.moment.progress is None:
            message = "this schedule depends on progress, but the number of steps is not known"
            raise UnknownLength(message, remedy=GIVE_STEPS)
        return self.moment.progress

    @property
    def values(self) -> dict[str, float]:
        """The latest numbers that the script has given to `step`, by name; a task gives `loss`."""
        return self.moment.readings.read("values")

    @property
    def neighbours(self) -> dict[int, Neighbour]:
        """The present neighbours that answer, each with what is known of it."""
        found = self.moment.readings.read("neighbours")
        self.moment.readings.met.update(found)
        return {peer: Neighbour(*each) for peer, each in found.items()}

    @property
    def graph(self) -> dict[int, list[int]]:
        """The living workers, each with its neighbours."""
        found = self.moment.readings.read("graph")
        self.moment.readings.met.update(found.get(self.worker, ()))
        return {worker: [*near] for worker, near in found.items()}

    @property
    def losses(self) -> dict[int, float]:
        """The latest loss of each living worker whose report has come, and this worker's own."""
        return self.moment.readings.read("losses")

    @classmethod
    def of(cls, topology: Topology, worker: int, seed: int, steps: int | None = None) -> View:
        """Return the view of `worker` in `topology`, with the random numbers of a run's seed."""
        halves = {peer: rate / 2 for peer, rate in topology.neighbours(worker).items()}
        rng = stream(seed, "schedule", worker)
        moment = Moment(readings=Readings(partial(before_training, topology, worker)))
        return cls(worker, topology.n, halves, rng, moment, steps, seed=seed)

    def common_rng(self, *names: str | int) -> np.random.Generator:
        """Return a new generator whose numbers are equal at all workers.

        They depend only on the seed of the run and on `names`, such as the number of a round.
        """
        return stream(self.seed, "common schedule", *names)

    def by(self, clock: Clock) -> View:
        """Return a copy of this view whose time is measured by `clock`."""
        del self.moment.clocks[self.clocks :]
        self.moment.clocks.append(clock)
        steps = None if self.steps is None else clock.tau(self.steps)
        return replace(self, steps=steps, clocks=self.clocks + 1)

    def scaled(self, factor: float) -> View:
        """Return a copy of this view with all exchange rates multiplied by `factor`."""
        return replace(self, rates={peer: factor * rate for peer, rate in self.rates.items()})

    def with_one_starter(self) -> View:
        """Return a view in which one end of each edge has its whole rate, so that none collide.

        That is the end from which the other is nearer in the cycle of the workers' numbers.
        """
        me, n = self.worker, self.workers
        starts = {k for k in self.rates if ((k - me) % n, me) < ((me - k) % n, k)}
        return replace(self, rates={k: 2 * rate * (k in starts) for k, rate in self.rates.items()})

    def draw_peer(self) -> int:
        """Return a random neighbour, with probabilities proportional to the rates."""
        return self._draw_peer_by_rate(self.rates)

    def in_place_of(self, peer: int) -> int:
        """Return `peer`, or a random other neighbour if the edge to `peer` is suspended."""
        suspended = self.moment.suspended
        self.moment.seen = True
        live = {each: rate for each, rate in self.rates.items() if each not in suspended and rate}
        return self._draw_peer_by_rate(live) if peer in suspended and live else peer

    def _draw_peer_by_rate(self, rates: Mapping[int, float]) -> int:
        peers = list(rates)
        cumulative = np.cumsum(list(rates.values()))
        return peers[int(np.searchsorted(cumulative, self.rng.random() * cumulative[-1], "right"))]


@runtime_checkable
class Schedule(Protocol):
    """The interface that decides when a worker exchanges parameters, and with which neighbour."""

    def contacts(self, view: View) -> Iterator[Contact]:
        """Yield `(time, peer)`, with times in local steps that never decrease."""
        ...


def takes_means(schedule: Schedule) -> bool:
    """Return whether the schedule declares that it averages over all workers (yields EVERYONE)."""
    return bool(getattr(schedule, "takes_means", False))


def is_own(schedule: Any) -> bool:
    """Return whether a user has written the schedule, or one that it is based on."""
    if not type(schedule).__module__.startswith(f"{__package__}."):
        return True
    return hasattr(schedule, "base") and is_own(schedule.base)


def with_means(schedule: Schedule) -> Schedule:
    """Return a user's `schedule` as one that `takes_means`, because its method says so."""
    if takes_means(schedule) or not is_own(schedule):
        return schedule
    name = getattr(schedule, "name", type(schedule).__name__)
    return cast(Schedule, SimpleNamespace(name=name, contacts=schedule.contacts, takes_means=True))


def in_arrays(schedule: Schedule, view: View) -> Iterator[tuple[Times, Workers]] | None:
    """Return a schedule's exchanges in batches, as arrays of times and of peers.

    Return None if the schedule lacks `contact_arrays`, or if a subclass overrides `contacts` only.
    """
    for kind in type(schedule).__mro__:
        if "contact_arrays" in vars(kind):
            arrays: Iterator[tuple[Times, Workers]] | None = schedule.contact_arrays(view)  # type: ignore[attr-defined]
            return arrays
        if "contacts" in vars(kind):
            break
    return None


def get(choice: Any, **options: Any) -> Schedule:
    """Return the schedule that `choice` describes.

    `choice` is a name, a reference `package.module:object`, a table of a name and its options, a
    class with `contacts`, a generator function, or a schedule. All of them accept an `intensity`.
    """
    if "intensity" in options:
        more = {key: options.pop(key) for key in ("intensity", "keep_budget") if key in options}
        modulated: Schedule = finder.load_object(MODULATED, ScheduleError)(
            get(choice, **options), **more
        )
        return modulated
    if isinstance(choice, Mapping):
        if not isinstance(choice.get("name"), str):
            message = f"the schedule {choice!r} has no name"
            raise ScheduleError(message, remedy="write its name and its options in one table")
        return get(choice["name"], **{k: v for k, v in choice.items() if k != "name"})
    if isinstance(choice, str):
        choice = finder.make_by_name(
            "schedule", choice, SCHEDULES, options, ScheduleError, functions=False
        )
    if isinstance(choice, type):
        choice = choice()
    if isinstance(choice, Schedule):
        return choice
    if callable(choice):
        name = getattr(choice, "__name__", repr(choice))
        return cast(Schedule, SimpleNamespace(name=name, contacts=choice))
    remedy = "pass an object with contacts(view), or a generator function of view"
    raise ScheduleError(f"{choice!r} is not a schedule", remedy=remedy)


class Agenda:
    """Runs a worker's schedule: validates the exchanges it yields, and reports those due.

    `means` tells whether the caller can compute means over all workers. If not, a schedule that
    yields EVERYONE is refused. An agenda that `waits` has no contacts before `begin`.
    """

    def __init__(
        self, schedule: Schedule, view: View, means: bool = False, waits: bool = False
    ) -> None:
        self.is_waiting = True
        self.planned = 0
        """the steps that `begin` was given"""
        self._schedule = schedule
        self._view = view
        self._means = means
        self._name = getattr(schedule, "name", type(schedule).__name__)
        self._repeats = 0
        self._unseen = 0  # how often the schedule was resumed before it looked at the moment
        self._log = array("d")  # pairs of time and progress at each later resumption
        self._suspended: list[list[int]] = [[0]]  # [index in the log, suspended peers from then on]
        self.next_time = math.inf
        self._peer: int | None = None
        if not waits:
            self.begin()

    def begin(self, steps: int = 0) -> None:
        """Start the schedule. `steps` replaces the view's planned steps, unless it is 0."""
        self.is_waiting = False
        self.planned = steps
        self._view = replace(self._view, steps=steps or self._view.steps)
        self.moment.time = 0.0
        self.moment.progress = None
        contacts = self._schedule.contacts(self._view)
        if not isinstance(contacts, Iterable):
            message = f"schedule {self._name} returned {contacts!r}, which is not iterable"
            raise ScheduleError(message, remedy="yield a pair (time, peer) for each contact")
        self._contacts = iter(contacts)
        self.next_time = -math.inf
        self._advance_schedule()

    @property
    def moment(self) -> Moment:
        """The worker's current time and progress, as the schedule sees them."""
        return self._view.moment

    def due(
        self, time: float, progress: float | None = None, suspended: Collection[int] = ()
    ) -> Iterator[int]:
        """Yield the peers of the exchanges that are due by local `time`.

        The schedule is resumed after each.
        """
        moment = self.moment
        moment.time = time
        moment.progress = progress
        moment.suspended = suspended
        while self.next_time <= time:
            if self._peer is not None:
                yield self._peer
            seen_time = moment.time
            seen_progress = math.nan if moment.progress is None else moment.progress
            self._advance_schedule()
            if moment.seen:
                self._record_resume_time(seen_time, seen_progress)
            else:
                self._unseen += 1

    def _record_resume_time(self, time: float, progress: float) -> None:
        """Log the time, progress and suspended peers, so that `restore` can replay the schedule."""
        suspended = sorted(self.moment.suspended)
        if self._suspended[-1][1:] != suspended:
            self._suspended.append([len(self._log) // 2, *suspended])
        self._log.extend((time, progress))

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint.

        A generator cannot be copied, but it can be run again with what it has seen. If it never
        looks, a number is enough. An iterator with a `state_dict` stores its own state.
        """
        if self.is_waiting:
            return {"is_waiting": True}
        if hasattr(self._contacts, "state_dict"):
            own = self._contacts.state_dict()
            return {"planned": self.planned, "own": own, "next": [self.next_time, self._peer]}
        return {
            "planned": self.planned,
            "made": self._unseen,
            "moments": np.array(self._log),
            "suspended": self._suspended,
            "readings": np.frombuffer(self.moment.readings.log, np.uint8),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore a new agenda from a checkpoint's `state`, replaying the schedule if necessary."""
        if "is_waiting" in state:
            return
        if self.is_waiting:
            logged = bytes(state.get("readings", b""))  # an iterator with its own state has none
            with self.moment.readings.replaying(logged) if logged else nullcontext():
                self.begin(state.get("planned", 0))
        if "own" in state:
            self._contacts.load_state_dict(state["own"])  # type: ignore[attr-defined]
            self.next_time, self._peer = state["next"]
            return
        with self.moment.readings.replaying(bytes(state.get("readings", b""))):
            self._run_again(state)

    def _run_again(self, state: Mapping[str, Any]) -> None:
        moment = self.moment
        suspended = {index: peers for index, *peers in state["suspended"]}
        for _ in range(state["made"]):
            self._advance_schedule()
        for k, (time, progress) in enumerate(state["moments"].reshape(-1, 2).tolist()):
            moment.time = time
            moment.progress = None if math.isnan(progress) else progress
            moment.suspended = suspended.get(k, moment.suspended)
            self._advance_schedule()
        self._unseen = state["made"]
        self._log = array("d", state["moments"].tolist())
        self._suspended = [list(each) for each in state["suspended"]]

    def _advance_schedule(self) -> None:
        before = self.next_time
        try:
            contact = next(self._contacts, (math.inf, None))
        except NameError as error:
            raise ScheduleError(
                f"schedule {self._name}: {error}. It has a copy of the script's variables, from "
                "before the training",
                remedy='pass numbers by gossip.step(name=value), and read view.values.get("name")',
            ) from error
        except ArithmeticError, LookupError, ValueError:
            if self._view.workers > 1:
                raise
            contact = math.inf, None  # a schedule need not expect a worker without peers
        self.next_time, self._peer = self._checked_time_and_peer(contact)
        self._repeats = self._repeats + 1 if self.next_time == before else 0
        if self._repeats > MAX_REPEATS:
            raise self._invalid_yield_error(
                f"time {before} {MAX_REPEATS} times", "let the times increase"
            )

    def _checked_time_and_peer(self, contact: Any) -> Contact:
        """Validate and return a (time, peer) pair from the schedule, or raise ScheduleError."""
        try:
            when, peer = contact
            time = float(when)
        except TypeError, ValueError:
            remedy = "yield pairs (time, peer or None)"
            raise self._invalid_yield_error(repr(contact), remedy) from None
        if math.isnan(time) or time < self.next_time:
            order = f"time {time} after {self.next_time}"
            raise self._invalid_yield_error(order, "yield local times that never decrease")
        if peer == EVERYONE and not self._means:
            message = f"schedule {self._name} needs means over all workers: not supported here"
            raise ScheduleError(message, remedy='simulate it with method = "ideal"')
        if peer not in (None, EVERYONE, *self._view.rates, *self.moment.readings.met):
            neighbours = f"yield one of its neighbours {sorted(self._view.rates)}, or None"
            raise self._invalid_yield_error(
                f"peer {peer!r} on worker {self._view.worker}", neighbours
            )
        return time, None if peer is None else int(peer)

    def _invalid_yield_error(self, yielded: str, remedy: str) -> ScheduleError:
        return ScheduleError(f"schedule {self._name} yielded {yielded}", remedy=remedy)
