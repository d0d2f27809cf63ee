"""Simulate a configuration in virtual time, with the folder and the outcome of a real run."""

import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec
import numpy as np

from decent.config import Config, DynamicsTable
from decent.errors import ConfigError, RuntimeFault
from decent.files.records import Outcome
from decent.inputs import finder
from decent.inputs.trust import is_import_path
from decent.learning import Trainer
from decent.learning.held_out import own_losses
from decent.learning.task import complete_config
from decent.model.devices import torch_threads
from decent.schedule import averages_all, takes_means
from decent.simulation.ideal.run import IdealRun
from decent.simulation.network_run import NetworkRun
from decent.simulation.rounds import METHODS
from decent.simulation.rounds.run import RoundsRun
from decent.simulation.simulated_run import SimulatedRun, Watch
from decent.system.tuning import keep_freed_memory

NEW_OBJECTS = 50_000
"""between two collections of garbage in a simulation"""


def simulate(
    config: Config, out: Path | None = None, *, on_status: Watch | None = None, **options: Any
) -> Outcome:
    """Run `config` in virtual time, and return an outcome like that of `launcher.launch`.

    `on_status` is called now and then with the statuses of the workers. `options` are those of
    `IdealRun`, for ideal simulations.

    Raises ConfigError if the workers have nothing to do with each other, and RuntimeFault if all
    workers fail or a value is no longer finite.
    """
    if config.apart:
        raise ConfigError(
            "there is nothing to simulate: the workers neither exchange nor merge",
            remedy='run it by decent launch, or set merge = "mean"',
        )
    if config.work.until is not None:
        raise ConfigError("a simulation cannot have a deadline", remedy="remove work.until")
    started_s = time.perf_counter()
    interrupted = False
    workers = config.make_topology().n
    config = complete_config(config, workers, out)
    if workers == 1 and config.method.name == "network" and averages_all(config.make_schedule()):
        config = _without_averaging(config)  # a real worker alone takes no means either
    keep_freed_memory()  # each round allocates the parameters of all workers several times
    with torch_threads(config.runtime.fixed_threads), _rare_garbage_collection():
        run = _simulation_class(config)(config, out, **options)
        try:
            run.run(on_status or (lambda statuses: None))
        except KeyboardInterrupt:
            interrupted = True
        outcome = run.finish(interrupted)
    return {**outcome, "wall_s": time.perf_counter() - started_s}


@contextmanager
def _rare_garbage_collection() -> Iterator[None]:
    """Look for reference cycles less often in the block: many workers have millions of objects."""
    thresholds = gc.get_threshold()
    gc.set_threshold(NEW_OBJECTS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def _without_averaging(config: Config) -> Config:
    """Return `config` changed so that workers do not communicate before the final merge."""
    dynamics = config.dynamics
    if dynamics.name == "diloco" and takes_means(config.make_schedule()):
        dynamics = DynamicsTable(name="gossip")
    return msgspec.structs.replace(config.without_exchanges(), dynamics=dynamics)


def _simulation_class(config: Config) -> Callable[..., SimulatedRun]:
    name = config.method.name
    if is_import_path(name):
        return RoundsRun
    known = {"network": lambda: NetworkRun, "ideal": lambda: IdealRun, **METHODS}
    found = finder.make_by_name("method", name, known, config.method.options, ConfigError)
    return found if isinstance(found, type) else RoundsRun


def compare(config: Config) -> dict[str, Any]:
    """Train baselines with the steps and data of `config`, and return their results.

    `alone` is one machine that has the data of all. `isolated` has no exchanges before the merge.
    `all-reduce` is synchronous data-parallel SGD at the best of several learning rates. `sites`
    has the loss of each isolated worker on its own held-out data, if the task has such data, and
    otherwise its metrics on the task's test data.
    """
    isolated = simulate(_without_averaging(config))
    workers = config.make_topology().n
    metrics = [result["metrics"] for result in isolated["results"] if result.get("metrics")]
    names = metrics[0] if metrics else {}
    mean = {name: float(np.mean([each[name] for each in metrics])) for name in names}

    def make_trainers() -> list[Trainer]:
        return [Trainer.of(config, me, workers) for me in range(workers)]

    with torch_threads(config.runtime.fixed_threads):
        synchronous = tuned_all_reduce(make_trainers, config.steps)
        alone = _train_alone(make_trainers(), config.steps)
    found: dict[str, Any] = {
        "alone": {"merged": alone},
        "isolated": {"local_mean": mean, "merged": isolated["merged"]},
        "all-reduce": synchronous,
    }
    if "held_out" in isolated:
        found["sites"] = own_losses(isolated["held_out"])
    elif config.method.name == "network":  # other methods may ignore the schedule
        found["sites"] = {str(each["id"]): each["metrics"] for each in isolated["results"]}
    return found


def _train_alone(trainers: Sequence[Trainer], steps: int) -> dict[str, float]:
    """Train one model for `steps` steps on all workers' batches in turn; return its metrics."""
    first = trainers[0]
    for step in range(steps):
        source = trainers[step % len(trainers)]
        first.update([source.next_batch() for _ in range(source.micro_batches)])
    return first.evaluate()


def all_reduce(trainers: Sequence[Trainer], steps: int) -> tuple[dict[str, float], float]:
    """Train the first trainer's model by synchronous data-parallel SGD, the common baseline.

    Returns the task's measures after `steps` steps, and the mean training loss over the last tenth
    of them.

    In each step every worker takes the batch that it would take in a run, and the model moves along
    the mean of the n gradients, (1/n) Σ_i ∇f_i(x; ξ_i). Each batch has its own forward pass, so the
    result is also right if the loss is not a mean over samples, or if the model has batch norm.
    Raises RuntimeFault if training diverges.
    """
    losses = [
        trainers[0].update(
            [each.next_batch() for each in trainers for _ in range(each.micro_batches)]
        )
        for _ in range(steps)
    ]
    return trainers[0].evaluate(), fmean(losses[-max(1, steps // 10) :])


def tuned_all_reduce(make: Callable[[], Sequence[Trainer]], steps: int) -> dict[str, Any]:
    """Return the result of `all_reduce` at the best of several learning rates.

    `make` returns new trainers for each of them. The result has the measures as `merged`, the
    factor of the learning rate as `rate`, and the `loss`. Raises RuntimeFault if all runs diverge.

    A batch n times as large may allow a larger step. So the learning rate of the local steps is
    tried unchanged, and times √n and n. The best is the one with the lowest training loss.
    """
    best: dict[str, Any] = {}
    fault: RuntimeFault | None = None
    for power in (0, 0.5, 1):
        trainers = make()
        factor = len(trainers) ** power
        trainers[0].scale_learning_rates(factor)
        try:
            measures, loss = all_reduce(trainers, steps)
        except RuntimeFault as error:
            fault = error
            continue
        if math.isfinite(loss) and loss < best.get("loss", math.inf):
            best = {"merged": measures, "rate": factor, "loss": loss}
    if not best:
        raise fault or RuntimeFault("all-reduce diverges at every learning rate that was tried")
    return best
