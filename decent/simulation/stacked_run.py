"""The base of simulated runs whose workers are rows of one tensor.

These are ideal simulations and round-based methods. The run folder gets `merged.safetensors` and
`curve.jsonl`. A line of the curve has the time in expected steps, gradients per worker, all
exchanges, the consensus distance, the loss, the measures of the objective, and the task's measures
of the model that a merge would give at that time, with the prefix `merged_`.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from decent.config import Config
from decent.errors import ConfigError
from decent.files.journal import Journal
from decent.files.records import IdealSummary, Outcome, Status, WorkerResult
from decent.files.run_folder import RunFolder
from decent.learning.local_optimizer import LocalOptimizer, make_local_optimizer
from decent.learning.objective import BatchedTask, Objective, consensus_distance, starting_points
from decent.learning.optimizer import check_step_size, default_optimizer, make_optimizer
from decent.learning.recipe import split_options
from decent.learning.result import ResultWriter
from decent.learning.task import load
from decent.learning.trainer import torch_seed
from decent.merge import average
from decent.merge.joint import Joint, merge_vectors
from decent.model.buffers import WeightedModel
from decent.model.run_adapters import has_adapters, merge_adapters
from decent.model.vector import Layout

Watch = Callable[[list[Status]], object]
RECORDS = 100
"""The points of a curve after its start, unless the user gives their number."""
MEASURED_AT_END = 64
"""The largest number of local models that are measured at the end of a run."""
MEASURED_IN_RUN = 4
"""The largest number of local models that are measured at one point of the curve."""
LOCAL_MEASUREMENTS = 10
"""How often local models are measured in the course of a run."""


def _evenly_spaced(workers: int, most: int) -> list[int]:
    """Return at most `most` of the numbers 0 … workers − 1, evenly spaced."""
    chosen: list[int] = np.linspace(0, workers - 1, min(workers, most)).round().astype(int).tolist()
    return chosen


def jensen_shannon_divergence(predictions: Sequence[Tensor]) -> float:
    """Return the Jensen–Shannon divergence of the models' probabilities, [samples, classes] each.

    This is H(mean p) − mean H(p) in nats, averaged over the samples.
    """
    probabilities = torch.stack([*predictions]).double()
    mean = probabilities.mean(0, keepdim=True)
    entropies = torch.special.entr(torch.cat([mean, probabilities])).sum(2).mean(1)
    return float(entropies[0] - entropies[1:].mean())


class Costs(NamedTuple):
    """The costs of a run so far, summed over all workers and replicas."""

    time: float  # in expected steps
    gradients: float
    exchanges: float
    seconds: float = 0.0  # virtual
    bytes: float | None = None  # of payloads that were sent; None if that is unknown

    @property
    def events(self) -> float:
        """The number of gradients and exchanges."""
        return self.gradients + self.exchanges


class StackedRun(ABC):
    """Base class of simulations that keep all workers' parameters as rows of one tensor."""

    def __init__(self, config: Config, out: Path | None) -> None:
        asked = config.simulation.records
        self.records = RECORDS if asked == "auto" else asked
        """the number of points of the curve after its start"""
        config = replace(config, simulation=replace(config.simulation, records=self.records))
        self.config = config
        self.out = out
        self.topology = config.make_topology()
        self.n = self.topology.n
        self.replicas = config.simulation.replicas
        self.curve: list[dict[str, float]] = []
        self.buffers: dict[str, Any] = {}
        self.factors_off: float | None = None
        """how far the mean factors of adapters were off in the latest merge"""
        self._started_s = time.perf_counter()
        self._recording_s = 0.0
        self._events_before = 0.0  # of the run that this one resumes
        torch.manual_seed(torch_seed(config.seed, "ideal"))
        self.task = load(config.task.name, config.seed, **config.task.options)
        with torch.random.fork_rng([]):
            self._layout = Layout.of(self.task.model())
        self.objective = self._make_objective()
        samples = getattr(self.objective, "samples", [1] * self.n)
        self.merge_operator = config.make_merge()
        weights = [self.merge_operator.weight(each) for each in samples]
        self.weights = torch.tensor(weights, dtype=torch.float64)

    @abstractmethod
    def train(self, watch: Watch) -> None:
        """Simulate to the end, recording the training curve and passing progress to `watch`."""

    @abstractmethod
    def costs(self) -> Costs:
        """Return the simulated time and the numbers of gradients and exchanges so far."""

    @abstractmethod
    def points(self) -> Tensor:
        """Return the parameters of all workers, [replicas · n, d]."""

    @abstractmethod
    def loss(self) -> float | None:
        """Return the mean of the workers' latest losses, or None if the objective has no loss."""

    @abstractmethod
    def worker_result(self, me: int) -> WorkerResult:
        """Return the `steps`, `loss` and `stats` of a worker."""

    def points_to_merge(self) -> Tensor:
        """Return the vectors that are merged, [replicas · n, d]."""
        return self.points()

    def run(self, watch: Watch) -> None:
        """Simulate from the present state to the end, and write the curve."""
        self._journal = Journal(RunFolder(self.out).curve if self.out else None)
        self._started_s = time.perf_counter()
        self._events_before = self.costs().events
        try:
            for point in self.curve:
                self._journal(point)
            self.train(watch)
        finally:
            self._journal.close()

    def record(self) -> None:
        """Measure the workers' current models, and append the metrics to the training curve.

        With several replicas, it has the mean of each measure over them, and the standard error.
        """
        started_s = time.perf_counter()
        costs = self.costs()
        points = self.points()
        by_replica = [
            {"consensus": consensus_distance(replica), **self.objective.measures(replica)}
            for replica in torch.split(points, self.n)
        ]
        names = list(by_replica[0])
        measures = {name: float(np.mean([each[name] for each in by_replica])) for name in names}
        loss = self.loss()
        if loss is not None:
            measures["loss"] = loss
        if self.replicas > 1:
            for name in names:
                deviation = np.std([each[name] for each in by_replica], ddof=1)
                measures[f"{name}_error"] = float(deviation / self.replicas**0.5)
        if isinstance(self.objective, BatchedTask):  # other objectives have measures of their own
            merged_measures = self.task.evaluate(self.model(self.merge_points(points), 0))
            measures |= {f"merged_{name}": float(value) for name, value in merged_measures.items()}
            interval = max(1, self.records // LOCAL_MEASUREMENTS)
            if len(self.curve) % interval == 0:
                measures |= self._measure_local_models(points)
        point = {
            "time": costs.time,
            "gradients": costs.gradients / (self.n * self.replicas),
            "exchanges": costs.exchanges / self.replicas,
            "virtual_seconds": costs.seconds,
            **measures,
        }
        if costs.bytes is not None:
            point["bytes"] = costs.bytes / (self.n * self.replicas)
        self.curve.append(point)
        self._journal(point)
        self._recording_s += time.perf_counter() - started_s

    def _measure_local_models(self, points: Tensor) -> dict[str, float]:
        """Return the mean metrics of a few workers' models, and how their predictions differ."""
        models = [self.model(points[me], me) for me in _evenly_spaced(self.n, MEASURED_IN_RUN)]
        by_model = [self.task.evaluate(model) for model in models]
        measures = {f"local_{name}": fmean(each[name] for each in by_model) for name in by_model[0]}
        if hasattr(self.task, "predictions"):
            predictions = [self.task.predictions(model) for model in models]
            measures["divergence"] = jensen_shannon_divergence(predictions)
        return measures

    def status(self) -> Status:
        """Return the present state for the live view."""
        costs = self.costs()
        latest = self.curve[-1] if self.curve else {}
        shown = ("consensus", "distance")
        measures = {name: value for name, value in latest.items() if name in shown}
        step = int(costs.gradients / (self.n * self.replicas)) or int(costs.time)
        return {
            "worker": 0,
            "state": "training",
            "step": step,
            "end": self.config.steps,
            "time": costs.time,
            "events": round(costs.events),
            "events_per_s": self._events_per_s(),
            "loss": self.loss(),
            "measures": measures,
        }

    def details(self) -> Outcome:
        """Return the simulation's event counts, speed and training curve, for the run's outcome."""
        costs = self.costs()
        ideal: IdealSummary = {
            "time": costs.time,
            "events": round(costs.events),
            "events_per_s": self._events_per_s(),
            "gradients": round(costs.gradients),
            "exchanges": costs.exchanges,
            "replicas": self.replicas,
            "last": self.curve[-1] if self.curve else {},
        }
        return {"ideal": ideal, "curve": self.curve, "virtual_s": costs.seconds}

    def _events_per_s(self) -> float:
        """Return the events per second, without the time that recording took."""
        took_s = time.perf_counter() - self._started_s - self._recording_s
        return (self.costs().events - self._events_before) / max(took_s, 1e-9)

    def results(self) -> list[WorkerResult]:
        """Return each worker's result; if several seeds are simulated, those of the first.

        If there are many workers, only some of them have measures.
        """
        points = self.points()
        measured = _evenly_spaced(self.n, MEASURED_AT_END)
        metrics = {me: self.task.evaluate(self.model(points[me], me)) for me in measured}
        return [
            {
                "id": me,
                **self.worker_result(me),
                "parameters": self.objective.size,
                "metrics": metrics.get(me, {}),
            }
            for me in range(self.n)
        ]

    def merge(self) -> tuple[dict[str, float], list[int]]:
        """Merge the workers' models (of the first seed, if there are several), and save the result.

        Returns the merged model's measures, and the workers that were merged.
        """
        merged_point = self.merge_points(self.points_to_merge())
        writer = ResultWriter(0, self.out)
        # Without buffers the merged model is the same at all workers, so that one is enough.
        workers = range(self.n if self.objective.state() else 1)
        replicas = [
            WeightedModel(
                self.model(merged_point, me),
                float(self.weights[me]),
                self.objective.batches(me),
                self.task.loss,
            )
            for me in workers
        ]
        writer.set_merged(list(range(self.n)))
        self.buffers = writer.finish_merge(
            replicas, self.config.merge, factors_off=self.factors_off
        )
        return self.task.evaluate(replicas[0].model), writer.among

    def model(self, point: Tensor, worker: int) -> nn.Module:
        """Return a model of the task with these parameters, and with the buffers of `worker`."""
        model = self.task.model()
        self.objective.load(worker, point, model)
        return model

    def merge_points(self, points: Tensor) -> Tensor:
        """Merge the first n rows of `points`, one for each worker, into one parameter vector."""
        if isinstance(self.merge_operator, Joint):
            rows = points[: self.n].cpu().double().numpy()
            base = self.initial_points()[0].double().numpy()
            return torch.from_numpy(merge_vectors(self.merge_operator, rows, base=base)).to(points)
        merged = (self.weights / self.weights.sum()).to(points) @ points[: self.n]
        if not has_adapters(self._layout):
            return merged
        weights = self.weights.tolist()
        vector, self.factors_off = merge_adapters(
            self._layout,
            merged.cpu().numpy(),
            [*points[: self.n].cpu().numpy()],
            lambda vectors: average(vectors, weights),
        )
        return torch.from_numpy(vector).to(merged)

    def initial_points(self) -> Tensor:
        """Return the parameters at the start, [replicas · n, d].

        Replica r has those of a run with the seed `seed + r`.
        """
        replicas = [
            starting_points(self.task, self.n, self.config.seed + r, self.config.init)
            for r in range(self.replicas)
        ]
        return torch.cat(replicas) if len(replicas) > 1 else replicas[0]

    def optimizer(self, points: Tensor) -> LocalOptimizer:
        """Return the optimizer of the workers' local steps, as in a real run."""
        model = self.task.model()
        recipe = None
        own = getattr(self.task, "optimizer", default_optimizer)
        if self.config.optimizer is None:
            optimizer = own(model)
        else:
            table, recipe = split_options(self.config.optimizer, self.config.steps)
            optimizer = make_optimizer(table, model, own)
        if self.config.method.name == "ideal":
            check_step_size(self.config.make_dynamics(), [optimizer])
        return make_local_optimizer(optimizer, len(points), points, recipe)

    def _make_objective(self) -> Objective:
        """Return the task's own objective, or one that stacks the models of all workers."""
        if hasattr(self.task, "objective"):
            objective: Objective = self.task.objective(self.n)
            return objective
        if self.replicas > 1:
            raise ConfigError(
                f"simulation.replicas = {self.replicas} needs a convex task (ridge, logistic or "
                f"consensus), not {self.task.name!r}",
                remedy="run it with several seeds instead",
            )
        config = self.config
        return BatchedTask(
            self.task, self.n, config.seed, config.batch_size, config.simulation.device
        )
