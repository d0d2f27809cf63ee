"""The base of simulated runs whose workers are rows of one tensor.

These are ideal simulations and round-based methods.
"""

import time
from abc import abstractmethod
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from decent.config import Config
from decent.errors import ConfigError
from decent.files.records import IdealSummary, Outcome, WorkerResult, WorkerStatus
from decent.learning.local_optimizer import LocalOptimizer, make_local_optimizer
from decent.learning.objective import BatchedTask, Objective, starting_points
from decent.learning.optimizer import check_step_size, default_optimizer, make_optimizer
from decent.learning.recipe import split_options
from decent.learning.result import ResultWriter
from decent.learning.task import load
from decent.learning.trainer import torch_seed
from decent.merge.joint import Joint, merge_vectors
from decent.model.buffers import WeightedModel
from decent.model.vector import Layout
from decent.simulation.simulated_run import SimulatedRun, Watch, evenly_spaced

RECORDS = 100
"""The points of a curve after its start, unless the user gives their number."""
MEASURED_AT_END = 64
"""The largest number of local models that are measured at the end of a run."""


class StackedRun(SimulatedRun):
    """Base class of simulations that keep all workers' parameters as rows of one tensor."""

    def __init__(self, config: Config, out: Path | None) -> None:
        asked = config.simulation.records
        records = RECORDS if asked == "auto" else asked
        # A checkpoint has this configuration, and is the same for "auto" as for its number.
        config = replace(config, simulation=replace(config.simulation, records=records))
        super().__init__(config, out, records, config.simulation.replicas)
        self._started_s = time.perf_counter()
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
    def worker_result(self, me: int) -> WorkerResult:
        """Return the `steps`, `loss` and `stats` of a worker."""

    def points_to_merge(self) -> Tensor:
        """Return the vectors that are merged, [replicas · n, d]."""
        return self.points()

    def run(self, watch: Watch) -> None:
        self._started_s = time.perf_counter()
        self._events_before = self.costs().events
        super().run(watch)

    def measures(self, points: Tensor) -> dict[str, float]:
        return self.objective.measures(points)

    def status(self) -> WorkerStatus:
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
        return {**super().details(), "ideal": ideal}

    def _events_per_s(self) -> float:
        """Return the events per second, without the time that recording took."""
        took_s = time.perf_counter() - self._started_s - self._recording_s
        return (self.costs().events - self._events_before) / max(took_s, 1e-9)

    def results(self) -> list[WorkerResult]:
        """Return each worker's result; if several seeds are simulated, those of the first.

        If there are many workers, only some of them have measures.
        """
        points = self.points()
        measured = evenly_spaced(self.n, MEASURED_AT_END)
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

    def merged_models(self) -> tuple[ResultWriter, list[WeightedModel]]:
        """Return the writer of the result, and the merged model with each worker's buffers."""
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
        return writer, replicas

    def model_at(self, point: Tensor, worker: int) -> AbstractContextManager[nn.Module]:
        """Provide a new model with these parameters, and with the buffers of `worker`."""
        return nullcontext(self.model(point, worker))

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
        return super().merge_points(points)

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
