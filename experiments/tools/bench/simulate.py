"""Measure whole runs of the simulators, next to a plain loop of D-PSGD with torch.func.vmap.

`network`, `ideal` and `dpsgd` train digits on a ring. Each run has a new process, so its CPU time
and its peak memory are its own.
"""

import multiprocessing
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
from decent.learning.task import load
from decent.simulation import simulate
from decent.system.resources import peak_mb

Figures = dict[str, Any]
LR = 0.1
STEPS = {"network": 10, "ideal": 100, "dpsgd": 100, "plain_vmap": 100}
"""of each worker in a whole run"""


def bench_simulate(
    sizes: Sequence[int], threads: int = 1, on_method: Callable[[str], None] = print
) -> Figures:
    """Measure each method with each number of workers. `on_method` is called as one begins."""
    figures: Figures = {"threads": threads}
    for method in STEPS:
        on_method(method)
        figures[method] = measure_whole_runs(method, sizes, threads)
    return figures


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


def _wall_and_cpu_s(action: Callable[[], object]) -> tuple[float, float]:
    """Return the wall time and the CPU time of an action, in seconds."""
    start_s = time.perf_counter()
    start_cpu_s = time.process_time()
    action()
    return time.perf_counter() - start_s, time.process_time() - start_cpu_s
