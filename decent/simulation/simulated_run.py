"""What all simulators share: the curve of a run, and its ending with a merge and an outcome.

The run folder gets `merged.safetensors` and `curve.jsonl`, whose keys docs/files.md explains. The
last point of the curve is the state before the merge.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from decent.config import Config
from decent.files.journal import Journal
from decent.files.records import Outcome, WorkerResult, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.learning.objective import consensus_distance
from decent.learning.result import ResultWriter
from decent.learning.task import Task
from decent.learning.trainer import keeping_random_states
from decent.merge import average
from decent.model.buffers import WeightedModel
from decent.model.run_adapters import has_adapters, merge_adapters
from decent.model.vector import Layout, Vector

Watch = Callable[[list[WorkerStatus]], object]
MEASURED_IN_RUN = 4
"""The largest number of local models that are measured at one point of the curve."""
LOCAL_MEASUREMENTS = 10
"""How often local models are measured in a long curve. A short one has them at every point."""
SHORT_CURVE = 20
"""The most points of a short curve, after its start."""


def evenly_spaced(workers: int, most: int) -> list[int]:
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


class RunCosts(NamedTuple):
    """The costs of a run so far, summed over all workers and replicas."""

    time: float  # in expected steps
    gradients: float
    exchanges: float
    seconds: float = 0.0  # virtual
    bytes: float | None = None  # of payloads that were sent; None if that is unknown

    @property
    def events(self) -> float:
        return self.gradients + self.exchanges


class SimulatedRun(ABC):
    """Base class of simulators. Call `run`, and then `finish`."""

    task: Task
    weights: Tensor
    """of each worker in the merge"""
    _layout: Layout

    def __init__(self, config: Config, out: Path | None, records: int, replicas: int = 1) -> None:
        self.config = config
        self.out = out
        self.topology = config.make_topology()
        self.n = self.topology.n
        self.replicas = replicas
        self.records = records
        """the number of points of the curve after its start"""
        self.measured = MEASURED_IN_RUN
        self.curve: list[dict[str, float]] = []
        self.buffers: dict[str, Any] = {}
        self.factors_off: float | None = None
        """how far the mean factors of adapters were off in the latest merge"""
        self._journal = Journal(None)
        self._recording_s = 0.0

    @abstractmethod
    def train(self, watch: Watch) -> None:
        """Simulate to the end, recording the training curve and passing progress to `watch`."""

    @abstractmethod
    def costs(self) -> RunCosts:
        """Return the costs so far."""

    @abstractmethod
    def points(self) -> Tensor:
        """Return the parameters of the workers that are `alive`, [replicas · workers, d]."""

    @abstractmethod
    def loss(self) -> float | None:
        """Return the mean of the workers' latest losses, or None if there is none."""

    @abstractmethod
    def measures(self, points: Tensor) -> dict[str, float]:
        """Return what the task's own objective measures of one replica's parameters, if any."""

    @abstractmethod
    def model_at(self, point: Tensor, worker: int) -> AbstractContextManager[nn.Module]:
        """Provide a model with these parameters and the buffers of `worker`, to measure it."""

    @abstractmethod
    def results(self) -> list[WorkerResult]:
        """Return the results of all workers, measured on their own models before the merge."""

    @abstractmethod
    def merged_models(self) -> tuple[ResultWriter, list[WeightedModel]]:
        """Return the writer of the result, and the workers' models with the merged parameters."""

    @property
    def alive(self) -> Sequence[int]:
        """The workers that have not failed."""
        return range(self.n)

    def per_worker(self, costs: RunCosts) -> tuple[float, float]:
        """Return the gradients and bytes of `costs` for an average worker."""
        workers = self.n * self.replicas
        return costs.gradients / workers, (costs.bytes or 0) / workers

    def run(self, watch: Watch) -> None:
        """Simulate from the present state to the end, and write the curve."""
        self._journal = Journal(RunFolder(self.out).curve if self.out else None)
        try:
            for point in self.curve:
                self._journal(point)
            with keeping_random_states():
                np.random.seed(self.config.seed % 2**32)  # for a user's compressor or task
                self.train(watch)
        finally:
            self._journal.close()

    # the curve

    def record(self) -> None:
        """Measure the workers' current models, and append the metrics to the training curve.

        With several replicas, it has the mean of each measure over them, and the standard error.
        """
        started_s = time.perf_counter()
        costs = self.costs()
        gradients, sent = self.per_worker(costs)
        point = {
            "time": costs.time,
            "gradients": gradients,
            "exchanges": costs.exchanges / self.replicas,
            "virtual_seconds": costs.seconds,
        }
        if costs.bytes is not None:
            point["bytes"] = sent
        loss = self.loss()
        if loss is not None:
            point["loss"] = loss
        with keeping_random_states():
            points = self.points()
            point |= self._measure_replicas(points)
            if not hasattr(self.task, "objective"):  # which has measures of its own
                point |= self._measure_models(points)
        self.curve.append(point)
        self._journal(point)
        self._recording_s += time.perf_counter() - started_s

    def _measure_replicas(self, points: Tensor) -> dict[str, float]:
        """Return the consensus distance and the objective's measures."""
        by_replica = [
            {"consensus": consensus_distance(replica), **self.measures(replica)}
            for replica in torch.split(points, len(self.alive))
        ]
        measures = {}
        for name in by_replica[0]:
            values = [each[name] for each in by_replica]
            measures[name] = float(np.mean(values))
            if self.replicas > 1:
                measures[f"{name}_error"] = float(np.std(values, ddof=1) / self.replicas**0.5)
        return measures

    def _measure_models(self, points: Tensor) -> dict[str, float]:
        """Return the metrics of the model that a merge would give, and of a few workers' models."""
        alive = self.alive
        with self.model_at(self.merge_points(points), alive[0]) as model:
            merged = self.task.evaluate(model)
        measures = {f"merged_{name}": float(value) for name, value in merged.items()}
        if self.records > SHORT_CURVE and len(self.curve) % (self.records // LOCAL_MEASUREMENTS):
            return measures
        is_common_start = self.config.init == "common" and not self.costs().gradients
        local = []
        predictions = []
        for row in evenly_spaced(len(alive), 1 if is_common_start else self.measured):
            with self.model_at(points[row], alive[row]) as model:
                local.append(merged if is_common_start else self.task.evaluate(model))
                if hasattr(self.task, "predictions") and self.measured > 1:
                    predictions.append(self.task.predictions(model))
        measures |= {f"local_{name}": fmean(each[name] for each in local) for name in local[0]}
        if predictions:
            measures["divergence"] = jensen_shannon_divergence(predictions)
        return measures

    def merge_points(self, points: Tensor) -> Tensor:
        """Merge the first rows of `points`, one for each live worker, into one parameter vector."""
        weights = self.weights[list(self.alive)]
        rows = points[: len(weights)]
        merged = (weights / weights.sum()).to(rows) @ rows
        if not has_adapters(self._layout):
            return merged
        vector = self._with_adapters(merged.cpu().numpy(), [*rows.cpu().numpy()], weights.tolist())
        return torch.from_numpy(vector).to(merged)

    def _with_adapters(self, mean: Vector, own: list[Vector], weights: list[float]) -> Vector:
        """Return the `mean` of the vectors `own`, with adapters that have their mean change."""
        merged, self.factors_off = merge_adapters(
            self._layout, mean, own, lambda vectors: average(vectors, weights)
        )
        return merged

    # the ending

    def finish(self, interrupted: bool) -> Outcome:
        """Measure the workers' models, merge them unless `interrupted`, and return the outcome."""
        results = self.results()
        merged, merged_among = ({}, []) if interrupted else self.merge()
        return {
            "results": results,
            "merged": merged,
            "merged_among": merged_among,
            "buffers": self.buffers,
            "interrupted": interrupted,
            **self.details(),
        }

    def merge(self) -> tuple[dict[str, float], list[int]]:
        """Merge the workers' models (of the first seed, if there are several), and save the result.

        Returns the merged model's measures, and the workers that were merged.
        """
        writer, models = self.merged_models()
        self.buffers = writer.finish_merge(models, self.config.merge, factors_off=self.factors_off)
        return self.evaluate_merged(models[0].model, writer.among), writer.among

    def evaluate_merged(self, model: nn.Module, among: list[int]) -> dict[str, float]:
        """Return the metrics of the `model` that was merged from the workers `among`."""
        return self.task.evaluate(model)

    def details(self) -> Outcome:
        """Return the curve, the virtual time and the faults. It is called after the merge."""
        return {"curve": self.curve, "virtual_s": self.costs().seconds, "faults": []}
