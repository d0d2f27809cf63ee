"""Tools to test schedules and dynamics: virtual time, faults on request, random cases.

    cluster(family("ring", 8), Gossip(), MySchedule(), values=100, faults=[kill(3, at_s=5)])
    cluster(graph, Diloco(), Everyone(10), steps=50, learner=step, faults=[poison(3, step=20)])
    contacts(MySchedule(), family("ring", 8), until=100)

A `Cluster` runs the workers of a real run over a modelled network in virtual time. The same seed
gives the same run, to the bit. Times are virtual seconds; a local step takes one, unless a `Pace`
says otherwise. Workers average in pairs or all together, as the schedule says.

The strategies need hypothesis: `pip install hypothesis`.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from decent import schedule as schedule_
from decent.dynamics import Acid, Diloco, Dynamics, PlainGossip, State, System
from decent.errors import ConfigError, MissingExtra
from decent.extras import install_hint
from decent.runtime.shared.network_model import Network
from decent.schedule import Agenda, Continuous, Schedule, View, stream
from decent.schedule import get as get_schedule
from decent.simulation.cluster import Cluster, Fault, Learner, LedgerStart
from decent.simulation.cluster import Pace as Pace
from decent.store import ModelStore
from decent.topology import Topology
from decent.worker import (
    Codec,
    Driver,
    Ledger,
    Limits,
    LocalPeers,
    RunSettings,
    StepClock,
    UniformClock,
    Worker,
)
from decent.worker.deferred import ParametersLocked
from decent.worker.ledger.entries import Entry

if TYPE_CHECKING:
    from hypothesis.strategies import DrawFn, SearchStrategy

SLOTS = ("x", "x̃", "y", "ỹ", "z", "z̃")
LIMITS = Limits(chunk=4, window=2, start_s=20.0)
"""the limits of a real run, but with chunks so small that even small vectors have several"""
Averaging = Literal["all", "pairs"]


class SameMachine(LocalPeers):
    """Lets a worker read the values of all peers, as if they were on the same machine."""

    def sees(self, peer: int) -> bool:
        return True


class Guard(AbstractContextManager[object]):
    """Protects a worker's state; entering fails while its optimizer is `busy`."""

    def __init__(self) -> None:
        self.busy = False
        self._depth = 0

    def __enter__(self) -> None:
        if self.busy and not self._depth:
            raise ParametersLocked
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1


def cluster(
    topology: Topology,
    dynamics: Dynamics,
    schedule: Any,
    values: int = 8,
    *,
    initial: State | None = None,
    steps: int | None = None,
    network: Network | None = None,
    limits: Limits = LIMITS,
    clock: type[StepClock] = UniformClock,
    trace: list[dict[str, Any]] | None = None,
    ledgers: dict[int, list[Entry]] | None = None,
    seed: int = 0,
    follow: bool = True,
    codec: Codec | None = None,
    near: bool = False,
    checkpoint_every: int = 0,
    heals: bool = False,
    places: int = 0,
    shapes: tuple[tuple[int, ...], ...] = (),
    **options: Any,
) -> Cluster:
    """Build a simulated cluster of workers. By default, its network has no delays.

    `initial` has their parameters (n, d), random normal by default. Events are appended to `trace`,
    each with its worker. `ledgers` collects each worker's lines, for `decent.observe.audit`. With
    `near`, workers read each other's values, as on one machine. `options` are those of `Cluster`:
    learner, paces, weights, faults, merge. A graph that `heals` closes its gaps, and `rejoin` can
    add workers to it, up to so many `places`. A model that is behind has the weight 0 only with
    `shares_progress` or the default method; otherwise the plain sum of the models is conserved.
    With the `shapes` of the model's tensors, gossip can send low-rank factors.
    """
    if initial is None:
        initial = stream(seed, "initial").normal(size=(topology.n, values))
    events = [] if trace is None else trace

    shares_progress = options.get("shares_progress", False)
    settings = RunSettings(
        seed=seed,
        steps=steps,
        limits=limits,
        codec=codec or Codec(),
        follow=follow,
        checkpoint_every=checkpoint_every,
        heals=heals,
        places=places,
        shapes=shapes,
        shares_progress=shares_progress,
        leaves_out_stale=shares_progress or isinstance(get_schedule(schedule), Continuous),
    )

    def make(me: int, epoch: int, ledger_start: LedgerStart) -> Worker:
        ledger = None
        if ledgers is not None:
            written = ledgers.setdefault(me, [])
            if ledger_start.kept_lines is not None:
                del written[ledger_start.kept_lines :]
            is_resumed = ledger_start.is_resumed
            ledger = Ledger(written.append, seed, resumed=is_resumed, written=len(written))
        start = dynamics.initial(initial[me % len(initial)])
        driver = Driver(
            epoch=epoch,
            clock=clock(),
            record=lambda event: events.append({"worker": me, **event}),
            guard=Guard(),
            ledger=ledger,
            local_peers=SameMachine() if near else LocalPeers(),
            store=ModelStore.of_array(start[0]),
        )
        return Worker(me, topology, dynamics, get_schedule(schedule), start, settings, driver)

    workers = [make(me, 0, LedgerStart()) for me in range(topology.n)]
    network = network or Network(topology, seed=seed)
    return Cluster(workers, network, seed=seed, make=make, **options)


def contacts(
    schedule: Any,
    where: Topology | View,
    until: float,
    *,
    worker: int = 0,
    steps: int | None = None,
    seed: int = 0,
) -> list[tuple[float, int]]:
    """Return the exchanges that `schedule` plans for `worker` up to `until`, as (time, peer).

    The random numbers are those of a run with this seed. `steps` is the planned length of the run,
    for schedules that use the progress.
    """
    if isinstance(where, Topology):
        where = View.of(where, worker, seed, steps)
    agenda = Agenda(get_schedule(schedule), where, means=True)
    found: list[tuple[float, int]] = []
    while agenda.next_time <= until:
        time = max(0.0, agenda.next_time)
        progress = min(1.0, math.floor(time) / steps) if steps else None
        found += [(time, peer) for peer in agenda.due(time, progress)]
    return found


def kill(worker: int, at_s: float = 0.0) -> Fault:
    """Kill a worker's process for good."""
    return Fault(at_s, f"worker {worker} is killed", lambda cluster: cluster.kill(worker))


def restart(worker: int, at_s: float = 0.0) -> Fault:
    """Replace a worker by a new process without the state of the old one."""
    return Fault(at_s, f"worker {worker} restarts", lambda cluster: cluster.restart(worker))


def rejoin(worker: int, at_s: float = 0.0) -> Fault:
    """Replace a worker by a process that starts from its checkpoint or a neighbour's model."""
    return Fault(at_s, f"worker {worker} rejoins", lambda cluster: cluster.rejoin(worker))


def resume(at_s: float = 0.0) -> Fault:
    """Kill all processes, and resume them from their newest checkpoints if all have one."""
    return Fault(at_s, "all resume from checkpoints", lambda cluster: cluster.resume_all())


def pause(worker: int, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Pause a worker, like a laptop that sleeps; its messages wait."""

    def toggle_fault(cluster: Cluster, on: bool) -> None:
        if on:
            cluster.pause(worker)
        else:
            cluster.resume(worker)

    return _temporary_fault(f"worker {worker} pauses", at_s, for_s, toggle_fault)


def occupy(worker: int, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Return a fault in which a worker's optimizer locks the parameters for `for_s` seconds."""

    def toggle_fault(cluster: Cluster, on: bool) -> None:
        guard = cluster.workers[worker].context.deferred.guard
        assert isinstance(guard, Guard)
        guard.busy = on

    return _temporary_fault(f"worker {worker} is in its optimizer", at_s, for_s, toggle_fault)


def slow(worker: int, factor: float, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Return a fault that makes a worker's steps take `factor` times as long, for `for_s`."""

    def toggle_fault(cluster: Cluster, on: bool) -> None:
        cluster.durations.slowdown[worker] = factor if on else 1.0

    return _temporary_fault(f"worker {worker} is {factor} times slower", at_s, for_s, toggle_fault)


def cut(i: int, j: int, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Cut the link between two workers, in both directions."""

    def toggle_fault(cluster: Cluster, on: bool) -> None:
        edge = frozenset((i, j))
        if on:
            cluster.network.cut.add(edge)
        else:
            cluster.network.cut.discard(edge)

    return _temporary_fault(f"link {i}–{j} is cut", at_s, for_s, toggle_fault)


def lose(share: float, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Return a fault that raises the fraction of lost messages by `share`."""
    return _message_fault("loss", share, at_s, for_s)


def duplicate(share: float, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Return a fault that raises the fraction of messages delivered twice by `share`."""
    return _message_fault("duplicate", share, at_s, for_s)


def corrupt(share: float, at_s: float = 0.0, for_s: float = math.inf) -> Fault:
    """Return a fault that raises the fraction of payloads with a flipped bit by `share`."""
    return _message_fault("corrupt", share, at_s, for_s)


def _message_fault(name: str, share: float, at_s: float, for_s: float) -> Fault:
    """Return a fault that adds `share` to the network's error rate `name`, such as "loss"."""

    def toggle_fault(cluster: Cluster, on: bool) -> None:
        before = getattr(cluster.network, name)
        setattr(cluster.network, name, before + (share if on else -share))

    return _temporary_fault(f"{name} rises by {share}", at_s, for_s, toggle_fault)


def _temporary_fault(
    what: str, at_s: float, for_s: float, switch: Callable[[Cluster, bool], None]
) -> Fault:
    """Return a fault that `switch` turns on, and off after `for_s`."""

    def inject_fault(cluster: Cluster) -> None:
        switch(cluster, True)
        if for_s < math.inf:
            cluster.at(cluster.now_s + for_s, lambda: switch(cluster, False))

    return Fault(at_s, f"{what} for {for_s} s", inject_fault)


def after_step(worker: int, step: int, fault: Fault) -> Fault:
    """Begin `fault` when `worker` has made its step number `step`, counted from 1.

    The fault's own `at_s` counts from then. It happens once, even if the worker repeats the step
    after a restart, and also if the worker resumes at a later step.
    """

    def inject_fault(cluster: Cluster) -> None:
        pending = True

        def make_step(learner: Learner, stepping: Worker, number: int) -> None:
            nonlocal pending
            learner(stepping)
            if pending and number >= step:
                pending = False
                cluster.at(cluster.now_s + fault.at_s, lambda: fault.act(cluster))

        _replace_steps(cluster, worker, make_step)

    return Fault(0.0, f"after step {step} of worker {worker}: {fault.what}", inject_fault)


def poison(worker: int, step: int, value: float = math.nan) -> Fault:
    """Return a fault that overwrites one of a worker's parameters with `value` at `step`.

    It has no effect on a worker that has restarted.
    """

    def make_step(learner: Learner, stepping: Worker, number: int) -> None:
        learner(stepping)
        if number == step and stepping.context.epoch == 0:
            stepping.slots.array[0, step % stepping.slots.values] = value

    what = f"step {step} of worker {worker} writes {value}"
    return Fault(0.0, what, lambda cluster: _replace_steps(cluster, worker, make_step))


def magnify(worker: int, step: int, factor: float, for_steps: int = 1) -> Fault:
    """Multiply a worker's updates by `factor` from step number `step` on, as a far too high
    learning rate does."""

    def make_step(learner: Learner, stepping: Worker, number: int) -> None:
        parameters = stepping.slots.array[0]
        before = parameters.copy()
        learner(stepping)
        if step <= number < step + for_steps:
            parameters += (factor - 1) * (parameters - before)

    what = f"{for_steps} updates of worker {worker} from step {step} on are {factor} times as large"
    return Fault(0.0, what, lambda cluster: _replace_steps(cluster, worker, make_step))


def _replace_steps(
    cluster: Cluster, me: int, make_step: Callable[[Learner, Worker, int], None]
) -> None:
    """Replace the training step of worker `me` with `make_step(learner, worker, step)`."""
    learner = cluster.learner
    if learner is None:
        remedy = "pass learner=… and steps=… to cluster()"
        raise ConfigError("cannot inject a fault at a step: this run does not train", remedy=remedy)

    def step(worker: Worker) -> None:
        if worker.me == me:
            make_step(learner, worker, worker.context.clock.steps + 1)
        else:
            learner(worker)

    cluster.learner = step


def graphs(largest: int = 10) -> SearchStrategy[Topology]:
    """Generate connected graphs: a random tree plus some edges, with rates over three decades."""
    st = _import_hypothesis("strategies")

    def graph(draw: DrawFn) -> Topology:
        n = draw(st.integers(1, largest))
        edges = {(draw(st.integers(0, j - 1)), j) for j in range(1, n)}
        if n > 1:
            pair = st.tuples(st.integers(0, n - 1), st.integers(0, n - 1))
            extra = draw(st.lists(pair.filter(lambda e: e[0] != e[1]), max_size=n))
            edges |= {(min(e), max(e)) for e in extra}
        return Topology.from_edges(n, edges, [draw(st.floats(0.05, 50.0)) for _ in edges])

    return st.composite(graph)()  # type: ignore[no-any-return]


def systems(max_slots: int = len(SLOTS)) -> SearchStrategy[System]:
    """Return a Hypothesis strategy for random update rules with coefficients of order 1.

    Rates of drift are 0 or at least 1e-5, so none is lost to rounding. The kick of slot 0 is 0 or
    at least 0.5, since dividing by a tiny one would amplify rounding errors.
    """
    st = _import_hypothesis("strategies")
    arrays = _import_hypothesis("extra.numpy").arrays

    def system(draw: DrawFn) -> System:
        size = draw(st.integers(1, max_slots))
        vector = arrays(float, size, elements=st.floats(-2, 2, allow_subnormal=False))
        first = draw(st.sampled_from([0.0, 1.0, -1.0]) | st.floats(0.5, 2) | st.floats(-2, -0.5))
        kick = draw(vector) if first else np.zeros(size)
        kick[0] = first
        flow = draw(arrays(float, (size, size), elements=st.floats(-1, 1, allow_subnormal=False)))
        probe, residual, message, mix = (draw(vector) for _ in range(4))
        constants = SLOTS[:size], flow.round(5), probe, residual, kick, message, mix
        if not draw(st.booleans()):
            return System(*constants)
        outer = draw(arrays(float, (size, size), elements=st.floats(-1, 1, allow_subnormal=False)))
        return System(*constants, outer.round(5) / size, draw(st.floats(0.5, 5.0)))

    return st.composite(system)()  # type: ignore[no-any-return]


def schedules(averaging: Averaging = "pairs") -> SearchStrategy[Schedule]:
    """Return a Hypothesis strategy for schedules that average in "pairs" or over "all" workers.

    Some of the latter have exchanges between the means. Those with a window need a planned number
    of steps.
    """
    st = _import_hypothesis("strategies")
    s = schedule_
    periods = st.none() | st.floats(0.1, 4)
    plain = st.builds(s.Poisson) | st.builds(s.Periodic) | st.builds(s.OnePeer, periods)
    bounds = st.lists(st.integers(0, 10), min_size=2, max_size=2, unique=True).map(sorted)

    def window(ends: list[int], keep: bool, base: Schedule) -> Schedule:
        return s.Window(ends[0] / 10, ends[1] / 10, keep, base)

    windows = st.builds(window, bounds, st.booleans(), plain)
    if averaging == "all":
        return st.builds(s.Everyone, st.floats(1, 8), st.builds(s.Never) | plain)  # type: ignore[no-any-return]
    return plain | windows | st.builds(s.Never)  # type: ignore[no-any-return]


def methods(averaging: Averaging | None = None) -> SearchStrategy[tuple[Dynamics, Schedule]]:
    """Return a Hypothesis strategy for matching (dynamics, schedule) pairs, which average in
    "pairs", over "all" workers, or by default in either way.

    Those over "all" workers have no exchanges in pairs between their means.
    """
    st = _import_hypothesis("strategies")
    diloco = st.builds(Diloco, momentum=st.sampled_from([0.5, 0.0]))
    only_means = st.builds(schedule_.Everyone, st.floats(2, 8))
    ways = {
        "all": st.tuples(diloco | st.just(PlainGossip()), only_means),
        "pairs": st.tuples(st.sampled_from([Acid(), PlainGossip()]), schedules("pairs")),
    }
    return ways[averaging] if averaging else ways["all"] | ways["pairs"]  # type: ignore[no-any-return]


def fault_scripts(
    workers: int, until_s: float, deaths: bool = False, most: int = 4, restarts: bool = False
) -> SearchStrategy[list[Fault]]:
    """Generate lists of faults that are all over by `until_s`.

    Workers die only with `deaths`, and restart only with `restarts`.
    """
    st = _import_hypothesis("strategies")
    worker = st.integers(0, workers - 1)
    share = st.floats(0, 0.4)
    time = st.floats(0, until_s)
    span = st.tuples(time, time).map(lambda ends: (min(ends), max(ends) - min(ends)))
    makers = [
        st.builds(lambda worker, span: pause(worker, *span), worker, span),
        st.builds(lambda worker, span: occupy(worker, *span), worker, span),
        st.builds(lambda worker, span, by: slow(worker, by, *span), worker, span, st.floats(1, 5)),
        st.builds(lambda i, j, span: cut(i, j, *span), worker, worker, span),
        st.builds(lambda by, span: lose(by, *span), share, span),
        st.builds(lambda by, span: duplicate(by, *span), share, span),
        st.builds(lambda by, span: corrupt(by, *span), share, span),
    ]
    if deaths:
        makers.append(st.builds(kill, worker, time))
    if restarts:
        makers.append(st.builds(restart, worker, time))
    return st.lists(st.one_of(makers), max_size=most)  # type: ignore[no-any-return]


def step_faults(
    workers: int, steps: int, most: int = 4, *, deaths: bool = False, damage: bool = False
) -> SearchStrategy[list[Fault]]:
    """Generate lists of faults that each begin at one of the `steps` of a worker.

    Those of links, and pauses, last two seconds at most. With `deaths`, workers are killed, and
    some rejoin. With `damage`, workers get values that are not finite, and the last worker makes
    huge updates.
    """
    st = _import_hypothesis("strategies")
    worker = st.integers(0, workers - 1)
    step = st.integers(1, steps)
    span_s = st.floats(0, 2)
    share = st.floats(0, 0.4)
    passing = st.one_of(
        st.builds(pause, worker, for_s=span_s),
        st.builds(occupy, worker, for_s=span_s),
        st.builds(slow, worker, st.floats(1, 5), for_s=span_s),
        st.builds(cut, worker, worker, for_s=span_s),
        *(st.builds(fault, share, for_s=span_s) for fault in (lose, duplicate, corrupt)),
    )
    makers = [st.builds(after_step, worker, step, passing)]
    if deaths:
        down_s = st.just(math.inf) | st.floats(0, 10)
        makers.append(st.builds(_kill_at_step, worker, step, down_s))
    if damage:
        makers.append(st.builds(poison, worker, step, st.sampled_from([math.nan, math.inf])))
        factor = st.sampled_from([1e3, 1e6])
        makers.append(st.builds(magnify, st.just(workers - 1), step, factor, st.integers(1, 5)))
    return st.lists(st.one_of(makers), max_size=most)  # type: ignore[no-any-return]


def _kill_at_step(worker: int, step: int, down_s: float) -> Fault:
    """Kill a worker after one of its steps, and let it rejoin after `down_s`."""

    def switch(cluster: Cluster, down: bool) -> None:
        if down:
            cluster.kill(worker)
        else:
            cluster.rejoin(worker)

    return after_step(
        worker, step, _temporary_fault(f"worker {worker} is down", 0.0, down_s, switch)
    )


def _import_hypothesis(module: str) -> Any:
    try:
        return importlib.import_module(f"hypothesis.{module}")
    except ImportError:
        remedy = install_hint("testing")
        raise MissingExtra("hypothesis is not installed", remedy=remedy) from None
