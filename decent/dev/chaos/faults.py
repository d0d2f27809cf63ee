"""Plan the faults of a chaos run: which ones, at which step of which worker, and what they affect.

All faults are drawn from a seed before anything starts, so the same seed, settings and topology
always give the same faults. Fault k belongs to the k-th interval of 1/rate seconds, begins at the
step that is planned for that time, and has its own random stream. docs/developer-tools.md describes
each kind.

Three things are avoided, because no protocol survives them. No edge is silent for so long that a
worker declares a living peer dead. Workers are killed for good only while at least two thirds
survive, connected with each other. And only one worker makes huge updates, so that a majority shows
what is normal.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, get_args

import numpy as np
from numpy.random import Generator

from decent.config.averaging import works_on_edges
from decent.errors import ConfigError
from decent.schedule import stream
from decent.topology import Topology
from decent.topology.edges import Edge
from decent.topology.healing import first_of_each_group

Kind = Literal[
    "kill",
    "pause",
    "partition",
    "delay",
    "duplicate",
    "corrupt",
    "reorder",
    "slow",
    "restart",
    "nan",
    "huge",
    "diverge",
]
KINDS: tuple[Kind, ...] = get_args(Kind)
SILENCING = ("partition", "slow", "pause")
"""kinds of faults during which no message may pass an edge"""
RESTARTING = ("restart", "nan")
"""kinds that end a worker, which is then restarted"""
MAGNIFYING = ("huge", "diverge")
"""kinds that multiply a worker's learning rate; its values may overflow, which ends it"""
DAMAGING = ("nan", *MAGNIFYING)
"""kinds that change a worker's values"""
RARE = (*RESTARTING, *MAGNIFYING)
"""kinds that take a worker out of the training for a while"""
RARITY = 0.25
"""how often a kind in `RARE` is drawn, relative to the other kinds"""
SHARES = {"duplicate": (0.2, 1.0), "reorder": (0.2, 1.0), "corrupt": (0.1, 0.5)}
"""kinds that affect only a share of the messages → the smallest and the largest share"""
AMOUNTS = {"delay": (0.02, 1.0), "slow": (3e3, 3e5), "huge": (1e3, 1e6), "diverge": (30.0, 300.0)}
"""seconds of a delay, bytes per second of a slow edge, and factors of the learning rate: the
smallest and the largest"""
DIVERGING_STEPS = (10, 50)
"""the shortest and the longest stretch with a learning rate that is too high"""
PROCESSES = ("training", "communicator", "both")
TARGETS = {
    "corrupt": ("header", "payload", "either"),
    "pause": PROCESSES,
    "restart": PROCESSES,
    "nan": ("one nan", "one inf", "all nan", "all inf"),
}
SURVIVORS = 2 / 3
"""the share of the workers that are never killed for good"""
MAJORITY = 3
"""the fewest survivors among which one that makes huge updates is a minority"""
LONGEST = 0.3
"""the longest fault, as a part of the time after which a peer is declared dead"""
LONGEST_SILENCE = 0.6
"""the longest silence of an edge, as a fraction of the timeout that declares a peer dead"""
PAUSE_S = 1.5
"""In a pause this long between two faults a heartbeat gets through, which ends the silence."""
DRAWS = 50
"""how often a fault is drawn again if it would silence an edge for too long"""


@dataclass(frozen=True)
class FaultSettings:
    """The kinds of faults to inject, their rate per second, and how long to inject them.

    They last `duration_s`, which is the planned time of the training, and `tail_s` more, for the
    merge.
    """

    kinds: tuple[Kind, ...] = KINDS
    rate: float = 4.0
    duration_s: float = 30.0
    tail_s: float = 10.0

    def __post_init__(self) -> None:
        for name, value in (("--rate", self.rate), ("--duration", self.duration_s)):
            if not (value > 0 and math.isfinite(value)):
                raise ConfigError(f"{name} {value}", "a finite number above 0")

    def steps(self, step_s: float) -> int:
        """Return the number of local steps of the run, if each takes `step_s` seconds."""
        return math.ceil(self.duration_s / step_s)


@dataclass(frozen=True)
class PlannedFault:
    """A fault that begins in step number `step` of `worker`, counted from 1.

    It affects that worker, or one `edge` of it, for `span_s` seconds or `span_steps` steps. The
    merge has no steps, so its faults begin `after_s` seconds after the worker's last step. `at_s`
    is the time of the training for which the fault was planned.

    `amount` is the seconds of a delay, the bytes per second of a slow edge, the share of the
    messages, or the factor of the learning rate. `target` is the processes, frames or values that
    are affected.
    """

    index: int
    at_s: float
    kind: Kind
    worker: int = 0
    step: int = 1
    after_s: float = 0.0
    edge: Edge | None = None
    span_s: float = 0.0
    span_steps: int = 0
    amount: float = 0.0
    target: str = ""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields that have a value."""
        return {name: value for name, value in asdict(self).items() if value not in (None, "")}

    def affects(self, edge: Edge) -> bool:
        """Return whether this is a fault of `edge`, or of a worker at one of its ends."""
        if self.edge is None:
            return self.worker in edge
        return self.edge == edge


def default_kinds(averaging: str | None) -> tuple[Kind, ...]:
    """Return the kinds of faults to inject by default for this averaging mode.

    Pairwise averaging gets no huge updates, because detecting them needs a majority.
    """
    if not works_on_edges(averaging):
        return KINDS
    return tuple(kind for kind in KINDS if kind not in MAGNIFYING)


def parse_kinds(text: str) -> tuple[Kind, ...]:
    """Return the kinds in a text such as "kill,pause", in the order of `KINDS`."""
    named = {each.strip() for each in text.split(",") if each.strip()}
    unknown = sorted(named - {*KINDS})
    if unknown or not named:
        message = f"--faults {text!r} names no kind of fault"
        if unknown:
            message = f"--faults: there is no kind of fault {unknown[0]!r}"
        raise ConfigError(message, remedy=f"choose from {', '.join(KINDS)}")
    return tuple(kind for kind in KINDS if kind in named)


def plan_faults(
    seed: int,
    settings: FaultSettings,
    topology: Topology,
    step_s: float = 0.05,
    dead_s: float = 15.0,
) -> list[PlannedFault]:
    """Draw the random faults of a chaos test, `settings.rate` per second, in time order.

    There are fewer if no kind is possible at some time, as when no edge may be silent any more.
    `step_s` is the planned time of a step, and `dead_s` the time after which a worker declares a
    silent peer dead.
    """
    count = math.ceil(settings.rate * (settings.duration_s + settings.tail_s))
    victims = _choose_victims(seed, topology, count) if "kill" in settings.kinds else {}
    unreliable = _choose_byzantine_worker(seed, topology, victims.values())
    survivors = _Survivors(topology, unreliable, dead_s)
    silences = OutageLimiter(topology.edges, dead_s)
    kinds: list[Kind] = [kind for kind in settings.kinds if kind != "kill"]
    if unreliable is None:
        kinds = [kind for kind in kinds if kind not in MAGNIFYING]
    faults: list[PlannedFault] = []
    for index in range(count):
        rng = stream(seed, "chaos", index)
        at_s = round((index + float(rng.random())) / settings.rate, 4)
        step = min(math.floor(at_s / step_s) + 1, settings.steps(step_s))
        after_s = round(max(0.0, at_s - settings.duration_s), 4)
        kill = PlannedFault(index, at_s, "kill", step=step, after_s=after_s)
        if after_s:
            kinds = [kind for kind in kinds if kind not in RARE]
        if index in victims:
            survivors.remove(victims[index])
            faults.append(replace(kill, worker=victims[index], target=str(rng.choice(PROCESSES))))
        elif kinds and survivors.edges:
            for _ in range(DRAWS):
                fault = survivors.draw(replace(kill, kind=_draw_fault_kind(kinds, rng)), rng)
                if silences.allow(fault, at_s):
                    faults.append(fault)
                    break
    return faults


def _draw_fault_kind(kinds: Sequence[Kind], rng: Generator) -> Kind:
    weights = np.array([RARITY if kind in RARE else 1.0 for kind in kinds])
    return kinds[int(rng.choice(len(kinds), p=weights / weights.sum()))]


def _choose_victims(seed: int, topology: Topology, count: int) -> dict[int, int]:
    """Return the workers to kill for good, by the index of the fault that kills them."""
    rng = stream(seed, "chaos", "kill")
    most = min(topology.n - math.ceil(SURVIVORS * topology.n), count)
    chosen: list[int] = []
    for worker in map(int, rng.permutation(topology.n)):
        if len(chosen) < most and len(first_of_each_group(topology, {*chosen, worker})) == 1:
            chosen.append(worker)
    indices = sorted(map(int, rng.choice(count, len(chosen), replace=False)))
    return dict(zip(indices, chosen, strict=True))


def _choose_byzantine_worker(seed: int, topology: Topology, victims: Iterable[int]) -> int | None:
    """Choose the worker that will send huge updates; None if too few survive to outvote it."""
    survivors = sorted({*range(topology.n)} - {*victims})
    if len(survivors) < MAJORITY:
        return None
    return int(stream(seed, "chaos", "unreliable").choice(survivors))


class _Survivors:
    """The workers that no fault has killed so far, and the edges between them."""

    def __init__(self, topology: Topology, unreliable: int | None, dead_s: float) -> None:
        self._workers = list(range(topology.n))
        self.edges = list(topology.edges)
        self._unreliable = unreliable
        self._dead_s = dead_s

    def remove(self, worker: int) -> None:
        self._workers.remove(worker)
        self.edges = [edge for edge in self.edges if worker not in edge]

    def draw(self, fault: PlannedFault, rng: Generator) -> PlannedFault:
        """Return `fault` at a random worker or edge, with a random strength and length."""
        kind = fault.kind
        if kind in TARGETS:
            fault = replace(fault, target=str(rng.choice(TARGETS[kind])))
        if kind in SHARES:
            fault = replace(fault, amount=round(float(rng.uniform(*SHARES[kind])), 4))
        if kind in AMOUNTS:
            fault = replace(fault, amount=float(f"{_log_uniform(rng, *AMOUNTS[kind]):.4g}"))
        if kind in MAGNIFYING:
            assert self._unreliable is not None
            span_steps = 1 if kind == "huge" else int(rng.integers(*DIVERGING_STEPS, endpoint=True))
            return replace(fault, worker=self._unreliable, span_steps=span_steps)
        if kind in RESTARTING:
            return replace(fault, worker=int(rng.choice(self._workers)))
        span_s = round(_log_uniform(rng, 0.2, LONGEST * self._dead_s), 4)
        if kind == "pause":
            return replace(fault, worker=int(rng.choice(self._workers)), span_s=span_s)
        edge = self.edges[int(rng.integers(len(self.edges)))]
        return replace(fault, worker=int(rng.choice(edge)), edge=edge, span_s=span_s)


class OutageLimiter:
    """Keeps faults from silencing an edge for so long that a living peer is declared dead."""

    def __init__(self, edges: Iterable[Edge], dead_s: float) -> None:
        self._edges = list(edges)
        self._dead_s = dead_s
        self._silent: dict[Edge, tuple[float, float]] = {}  # the latest silence: start and end

    def allow(self, fault: PlannedFault, now_s: float) -> bool:
        """Return whether `fault` may begin now. If so, remember the silence that it causes."""
        if fault.kind not in SILENCING:
            return True
        silent: dict[Edge, tuple[float, float]] = {}
        for edge in filter(fault.affects, self._edges):
            start_s, end_s = self._silent.get(edge, (now_s, now_s))
            if now_s > end_s + PAUSE_S:
                start_s = now_s
            end_s = max(end_s, now_s + fault.span_s)
            if end_s - start_s > LONGEST_SILENCE * self._dead_s:
                return False
            silent[edge] = start_s, end_s
        self._silent |= silent
        return True


def _log_uniform(rng: Generator, low: float, high: float) -> float:
    return float(np.exp(rng.uniform(math.log(low), math.log(max(low, high)))))
