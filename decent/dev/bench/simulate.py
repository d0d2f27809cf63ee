"""Benchmark the vectorised simulator against simpler programs that compute the same.

    per_event   DADAO on a ridge regression with 5 features, ring of 16 workers. The other program
                handles one event at a time, as published code does, with autograd and a matrix
                exponential for each event.
    training    A gradient step of 1,024 workers on digits. The other programs train one model on
                as many samples: all of them in one batch, or one worker's batch at a time.
    growth      the time of an event as the number of workers grows, if asked for
    simulators  instead of all these, if asked for: whole runs of `network`, `ideal` and `dpsgd` on
                a ring, next to a plain loop of D-PSGD with torch.func.vmap, each in a new process

Other figures are medians of measurements in turn. CPU times are those of this process.
"""

from __future__ import annotations

import multiprocessing
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, grad, vmap
from torch.nn.functional import cross_entropy

from decent.config import from_dict
from decent.dynamics import Dadao, System
from decent.learning.task import load
from decent.simulation import simulate
from decent.simulation.ideal.engine import Engine
from decent.simulation.ideal.events import Events, Superposed
from decent.simulation.ideal.run import IdealRun
from decent.system.resources import peak_mb
from decent.tasks.ridge import Ridge
from decent.topology import family

Figures = dict[str, Any]
LR = 0.1
RATE = 0.1
"""models that a worker sends per local step"""
STEPS = {"network": 10, "ideal": 100, "dpsgd": 100, "plain_vmap": 100}
"""of each worker in a whole run"""


def bench_simulate(
    rounds: int = 5,
    workers: int = 1024,
    threads: int = 1,
    most: int | None = None,
    simulators: Sequence[int] = (),
    on_part: Callable[[str], None] = print,
) -> Figures:
    """Run the simulator's benchmarks with `threads` torch threads, and return their results.

    `on_part` is called with each one's name. With `most`, scaling is measured up to `most` workers.
    With numbers of workers in `simulators`, only whole runs of these sizes are measured.
    """
    torch.set_num_threads(threads)
    figures: Figures = {"threads": torch.get_num_threads()}
    parts: dict[str, Callable[[], Figures]] = {
        "per_event": lambda: measure_events(rounds),
        "training": lambda: measure_training(rounds, workers),
    }
    if most is not None:
        parts["growth"] = partial(measure_growth, most)
    if simulators:
        parts = {name: partial(measure_whole_runs, name, simulators, threads) for name in STEPS}
    for name, measure in parts.items():
        on_part(name)
        figures[name] = measure()
    return figures


def measure_events(rounds: int, seeds: int = 512) -> Figures:
    """Benchmark the simulator's events per second against a naive event-by-event loop.

    The simulator is measured with one run, and with `seeds` runs at once.
    """
    topology = family("ring", 16, rate=2.4815322)  # χ₁χ₂ = ½
    task = Ridge(samples=45)
    problem = task.objective(16)
    shares = [task.data(worker, 16).tensors for worker in range(16)]
    system = Dadao(problem.mu, problem.L).system(topology.chi_1, topology.chi_2)
    designs, targets = (torch.cat(parts) for parts in zip(*shares, strict=True))
    speeds: dict[str, list[list[float]]] = {}  # events per second, by wall time and CPU time
    for turn in range(rounds + 1):
        events = Superposed(topology, 1, seed=turn).until(10.0)
        state = torch.zeros(6, 16, 5, dtype=torch.float64)
        times_s = _wall_and_cpu_s(
            partial(simulate_event_by_event, designs, targets, system, events, state)
        )
        speeds.setdefault("one_at_a_time", []).append([len(events.time) / t for t in times_s])
        for name, count, span in (("one_run", 1, 300.0), ("many_runs", seeds, 20.0)):
            start = torch.zeros(6, 16 * count, problem.size, dtype=torch.float64)
            engine = Engine(problem, system, Superposed(topology, count, seed=turn), start)
            times_s = _wall_and_cpu_s(lambda: engine.run(span))  # noqa: B023
            done = engine.gradients + engine.exchanges
            speeds.setdefault(name, []).append([done / t for t in times_s])
    found: Figures = {"seeds": seeds}
    for k, unit in enumerate(("events_per_s", "events_per_cpu_s")):
        rates = {
            name: statistics.median(pair[k] for pair in each[1:]) for name, each in speeds.items()
        }
        found[unit] = rates
        for name in ("one_run", "many_runs"):
            found[unit][f"{name}_over_one_at_a_time"] = rates[name] / rates["one_at_a_time"]
    return found


def simulate_event_by_event(
    designs: Tensor, targets: Tensor, system: System, events: Events, state: Tensor
) -> None:
    """Compute DADAO event by event on `state` [S, n, d], in the straightforward way."""
    flow, kick, mix = (torch.tensor(each) for each in (system.flow, system.kick, system.mix))
    residual, message = torch.tensor(system.residual), torch.tensor(system.message)
    last = [0.0] * state.shape[1]

    def drift_until(worker: int, now: float) -> Tensor:
        drift = torch.linalg.matrix_exp(flow * (now - last[worker]))
        last[worker] = now
        state[:, worker] = drift @ state[:, worker]
        return state[:, worker]

    for now, i, j in zip(*(column.tolist() for column in events), strict=True):
        if j < 0:
            own = drift_until(i, now)
            x = own[0].clone().requires_grad_()
            loss = (designs[i] @ x - targets[i]).square().mean()
            (gradient,) = torch.autograd.grad(loss, x)
            state[:, i] += torch.outer(kick, gradient + residual @ own)
        else:
            difference = message @ drift_until(i, now) - message @ drift_until(j, now)
            state[:, i] -= torch.outer(mix, difference)
            state[:, j] += torch.outer(mix, difference)


def measure_training(rounds: int, workers: int) -> Figures:
    """Return the microseconds per step of simulated workers, and of a plain training loop."""
    found: Figures = {"workers": workers, "models_per_step": RATE}
    for batch in (16, 64):
        engines = {name: _digits_engine(workers, batch, name) for name in ("gossip", "a2cid2")}
        times_s: dict[str, list[float]] = {}
        for _ in range(rounds + 1):
            for name, engine in engines.items():
                times_s.setdefault(name, []).append(_seconds_per_gradient(engine, 4.0))
            all_samples_s = _plain_step_s(workers * batch, 4) / workers
            same_batch_s = _plain_step_s(batch, 100)
            times_s.setdefault("plain_all_samples", []).append(all_samples_s)
            times_s.setdefault("plain_same_batch", []).append(same_batch_s)
        us = {name: 1e6 * statistics.median(each[1:]) for name, each in times_s.items()}
        ratios = {
            f"{name}_over_{plain}": us[name] / us[plain]
            for name in engines
            for plain in ("plain_all_samples", "plain_same_batch")
        }
        found[f"batch_{batch}"] = {"us": us, **ratios}
    return found


def measure_growth(most: int) -> Figures:
    """Measure the simulator's microseconds per event for 64, 256, … workers, up to `most`."""
    rows: list[Figures] = []
    workers = 64
    while workers <= most or not rows:
        engine = _digits_engine(workers, 16, "a2cid2")
        engine.run(2.0)
        before = engine.gradients + engine.exchanges
        seconds, _ = _wall_and_cpu_s(partial(engine.run, 2.0 + max(4.0, 2048 / workers)))
        events = engine.gradients + engine.exchanges - before
        rows.append({"workers": workers, "events": events, "us_per_event": 1e6 * seconds / events})
        workers *= 4
    return {"rows": rows, "last_over_first": rows[-1]["us_per_event"] / rows[0]["us_per_event"]}


def measure_whole_runs(method: str, sizes: Sequence[int], threads: int) -> Figures:
    """Return the time and peak memory of a run of `method` with each number of workers."""
    rows = []
    for workers in sizes:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            rows.append(process.submit(_whole_run, method, workers, threads).result())
    return {"steps": STEPS[method], "ring": rows}


def _whole_run(method: str, workers: int, threads: int) -> Figures:
    """Train digits on a ring in this process, from loading the task to the mean model's test."""
    torch.set_num_threads(threads)
    steps = STEPS[method]
    run: Callable[[], object] = partial(train_plain_dpsgd, workers, steps)
    if method != "plain_vmap":
        settings = {
            "method": method,
            "workers": workers,
            "steps": steps,
            "task": {"name": "digits", "sharding": "all"},
            "topology": {"name": "ring"} if method == "dpsgd" else {"name": "ring", "rate": 1.0},
            "runtime": {"threads": threads},
            "simulation": {"records": 1},
        }
        run = partial(simulate, from_dict(settings))
    wall_s, cpu_s = _wall_and_cpu_s(run)
    return {
        "workers": workers,
        "wall_s": wall_s,
        "cpu_s": cpu_s,
        "worker_steps_per_s": workers * steps / wall_s,
        "worker_steps_per_cpu_s": workers * steps / cpu_s,
        "peak_mb": peak_mb(),
    }


def train_plain_dpsgd(workers: int, steps: int, batch: int = 16) -> dict[str, float]:
    """Train digits by D-PSGD on a ring, as a short script would. Return the mean model's test."""
    task: Any = load("digits", 0)
    model = task.model()
    X, y = task.samples

    def loss(parameters: dict[str, Tensor], inputs: Tensor, labels: Tensor) -> Tensor:
        return cross_entropy(functional_call(model, parameters, (inputs,)), labels)

    gradient = vmap(grad(loss))
    stacked = {name: torch.stack([x.detach()] * workers) for name, x in model.named_parameters()}
    for _ in range(steps):
        rows = torch.randint(0, len(y), (workers, batch))
        gradients = gradient(stacked, X[rows], y[rows])
        for name, x in stacked.items():
            stacked[name] = (x + x.roll(1, 0) + x.roll(-1, 0)) / 3 - LR * gradients[name]
    model.load_state_dict({name: x.mean(0) for name, x in stacked.items()})
    return dict(task.evaluate(model))


def _digits_engine(workers: int, batch: int, dynamics: str) -> Engine:
    config = from_dict(
        {
            "workers": workers,
            "steps": 10**6,
            "batch_size": batch,
            "task": {"name": "digits", "sharding": "all"},
            "topology": {"name": "random_regular", "rate": RATE, "options": {"degree": 4}},
            "dynamics": dynamics,
        }
    )
    return IdealRun(config).engine


def _seconds_per_gradient(engine: Engine, span: float) -> float:
    """Return the seconds per gradient event, with the exchanges in between."""
    before = engine.gradients
    seconds, _ = _wall_and_cpu_s(partial(engine.run, engine.time + span))
    return seconds / (engine.gradients - before)


def _plain_step_s(batch: int, steps: int) -> float:
    """Return the seconds of a step of one model in the usual training loop."""
    task: Any = load("digits", 0)
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    X, y = task.samples
    start = time.perf_counter()
    for _ in range(steps):
        rows = torch.randint(0, len(y), (batch,))
        optimizer.zero_grad()
        task.loss(model, (X[rows], y[rows])).backward()
        optimizer.step()
    return (time.perf_counter() - start) / steps


def _wall_and_cpu_s(action: Callable[[], object]) -> tuple[float, float]:
    """Return the wall time and the CPU time of an action, in seconds."""
    start_s = time.perf_counter()
    start_cpu_s = time.process_time()
    action()
    return time.perf_counter() - start_s, time.process_time() - start_cpu_s
