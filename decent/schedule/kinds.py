"""The schedules: by the rates of the edges (at random, at regular intervals, or in turn), never,
and means over all workers."""

import heapq
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count
from operator import itemgetter
from typing import Any, ClassVar, Literal, cast

import numpy as np

from decent.errors import ScheduleError
from decent.schedule.base import EVERYONE, Contact, Schedule, Times, View, Workers, get, takes_means

CONTACTS_AT_ONCE = 32


@dataclass(frozen=True)
class Poisson:
    """A schedule whose exchanges on each edge are a Poisson process (DADAO, ICML 2023, §3.1).

    With `redistribute`, contacts on a suspended edge are made on the other edges, so that the rate
    of the worker stays the same. But then χ₁ and χ₂, which determine the momentum, belong to
    another graph.
    """

    redistribute: bool = False

    def contacts(self, view: View) -> Iterator[Contact]:
        for times, peers in self.contact_arrays(view):
            for time, peer in zip(times.tolist(), peers.tolist(), strict=True):
                if self.redistribute:
                    yield time, None  # wait, to see the suspended edges at that time
                    peer = view.in_place_of(peer)
                yield time, peer

    def contact_arrays(self, view: View) -> Iterator[tuple[Times, Workers]]:
        """Yield the times and peers of exchanges in arrays of `CONTACTS_AT_ONCE`, for large
        simulations. Gaps are exponential at the total rate, and the neighbours are drawn by their
        own rates."""
        peers = np.array([peer for peer, rate in view.rates.items() if rate > 0], dtype=np.int64)
        total = sum(view.rates.values())
        if not total:
            return
        shares = np.cumsum([view.rates[peer] for peer in peers.tolist()]) / total
        time = 0.0
        while True:
            times = time + np.cumsum(view.rng.exponential(1 / total, CONTACTS_AT_ONCE))
            draws = shares[-1] * view.rng.random(CONTACTS_AT_ONCE)
            yield times, peers[np.searchsorted(shares, draws, "right")]
            time = times[-1]


@dataclass(frozen=True)
class Periodic:
    """A schedule with exchanges on each edge at intervals of 1/rate, with a random phase."""

    def contacts(self, view: View) -> Iterator[Contact]:
        intervals = {peer: 1 / rate for peer, rate in view.rates.items() if rate > 0}
        next_contacts = [
            (interval * view.rng.random(), peer) for peer, interval in intervals.items()
        ]
        heapq.heapify(next_contacts)
        while next_contacts:
            time, peer = next_contacts[0]
            yield time, peer
            heapq.heapreplace(next_contacts, (time + intervals[peer], peer))


@dataclass(frozen=True)
class OnePeer:
    """A round-robin schedule: a worker exchanges with one neighbour per round.

    The end of the edge with the lower number starts the exchange. A round takes `every` units of
    time; the default follows from the rates.

    Neighbours are taken in the order of `worker XOR peer`. On a hypercube, round k then pairs all
    workers along dimension k, and without gradients the mean is exact after log₂ n rounds (Ying et
    al., "Exponential Graph is Provably Efficient for Decentralized Deep Training", NeurIPS 2021,
    for the one-peer exponential graph). On a ring with an even number of workers, the rounds
    alternate between the two perfect matchings.

    If the rates λ of the edges differ, so does the number of turns: the m-th turn of neighbour j is
    due when λ_j·(round) reaches m, and the neighbour that is due first is taken (stride scheduling,
    Waldspurger & Weihl 1995). With equal rates, every neighbour has one turn after the other.
    """

    every: float | None = None

    def __post_init__(self) -> None:
        if self.every is not None and not self.every > 0:
            raise ScheduleError(
                f"the interval `every` must be a positive number of steps, not {self.every}"
            )

    def contacts(self, view: View) -> Iterator[Contact]:
        rates = {peer: rate for peer, rate in view.rates.items() if rate > 0}
        if not rates:
            return
        period = self.every or 1 / (2 * sum(rates.values()))  # both halves of each edge's rate
        due = [(1 / rate, view.worker ^ peer, peer) for peer, rate in rates.items()]
        heapq.heapify(due)
        for round_ in count(1):
            when, order, peer = due[0]
            heapq.heapreplace(due, (when + 1 / rates[peer], order, peer))
            yield round_ * period, peer if view.worker < peer else None


@dataclass(frozen=True)
class Never:
    """A schedule without communication: workers train alone until the final merge."""

    def contacts(self, view: View) -> Iterator[Contact]:
        return iter(())


@dataclass(frozen=True)
class Continuous:
    """A schedule in which each worker broadcasts its largest parameter changes after each step.

    A worker sends as many as its links carry. The schedule needs the complete graph. With
    `scale_lr`, the optimizers' learning rates are raised with the number of workers.
    `correct_drift` keeps workers with unlike data from pulling the model apart. With "auto", a run
    of sites begins it when their updates undo each other.
    """

    scale_lr: bool = True
    correct_drift: bool | Literal["auto"] = "auto"

    def __post_init__(self) -> None:
        if self.correct_drift not in (True, False, "auto"):
            raise ScheduleError(
                f"correct_drift cannot be {self.correct_drift!r}", remedy="use auto, true or false"
            )
        if self.correct_drift is True and not self.scale_lr:
            raise ScheduleError(
                "correct_drift changes the learning rate, which scale_lr=false forbids",
                remedy="remove one of the two",
            )

    def contacts(self, view: View) -> Iterator[Contact]:
        raise ScheduleError(
            "all-to-all averaging cannot be combined with another schedule, an intensity or "
            "an ideal simulation: it has no scheduled exchange times",
            remedy='use the schedule "everyone" there',
        )


def averages_all(schedule: Schedule) -> bool:
    """Return whether a schedule averages over all workers, continuously or periodically."""
    return isinstance(schedule, Continuous) or takes_means(schedule)


@dataclass(frozen=True)
class Everyone:
    """Averages all workers every `every` steps, with the exchanges of `base` in between.

    Without a base this is local SGD and federated averaging (McMahan et al., AISTATS 2017). With
    one it is Gossip-PGA (Chen et al., "Accelerating Gossip SGD with Periodic Global Averaging",
    ICML 2021). An `intensity` changes the times of the means as well.
    """

    every: float = 100.0
    base: Schedule | str | Mapping[str, Any] = "never"

    takes_means: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.every < math.inf:
            raise ScheduleError(
                f"the interval `every` must be a positive number of steps, not {self.every}"
            )
        object.__setattr__(self, "base", get(self.base))

    def contacts(self, view: View) -> Iterator[Contact]:
        means: Iterator[Contact] = ((k * self.every, EVERYONE) for k in count(1))
        contacts = cast(Schedule, self.base).contacts(view)
        yield from heapq.merge(contacts, means, key=itemgetter(0))
