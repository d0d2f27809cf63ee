"""A simulated run of a round-based method."""

import math
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from torch import Tensor

from decent.config import Config
from decent.errors import ConfigError
from decent.files.records import Outcome, TopologySummary, WorkerResult
from decent.inputs.trust import is_import_path
from decent.learning.local_optimizer import LocalOptimizer
from decent.model.devices import find_device
from decent.simulation import round_names, rounds
from decent.simulation.rounds.problem import Problem, Round, rounds_to_record
from decent.simulation.rounds.simulated import Clocks, SimulatedChannel
from decent.simulation.rounds.steps import WithPeriod
from decent.simulation.simulated_run import RunCosts, Watch
from decent.simulation.stacked_run import StackedRun
from decent.topology.edges import check_matrix_size
from decent.transport.configured import make_codec

REFRESH_S = 0.2
"""Seconds between two updates of the live view."""
BYPASSED = (
    "the method reports more exchanges than it has sent through its Problem, so its bytes are "
    "unknown, and its seconds lack the time of the other messages. Send them by problem.mix, "
    "problem.matrix, problem.swap or problem.mean"
)


def check_averaging(config: Config) -> None:
    """Raise ConfigError if the setting `averaging` contradicts the chosen method."""
    averaging = round_names.method_labels(config)["averaging"]
    is_set = "averaging" not in config.defaulted
    if is_set and config.method.name in rounds.METHODS and config.averaging != averaging:
        raise ConfigError(
            f'averaging = "{config.averaging}", but the method {config.method.name!r} has the '
            f'averaging "{averaging}"',
            remedy="remove averaging",
            key="averaging",
            value=config.averaging,
        )


def summarise_graph(config: Config, problem: Problem, models_per_step: float) -> TopologySummary:
    """Summarise the graph that the method has used, and the models sent per step.

    χ₁ and χ₂ are None: they depend on edge rates, which no round-based method follows.
    """
    name = round_names.graph_of_method(config)
    if name is None:
        edges = len(problem.topology.edges)
    elif is_import_path(config.method.rounds) and round_names.uses_rounds_key(config):
        edges = len(problem.mixing.first_edges(config.steps))
    elif name == "one_peer_exponential":
        period = range(problem.n.bit_length())
        edges = len({edge for k in period for edge in problem.mixing.edges(k)})
    elif name == "arcs":
        edges = len(round_names.arcs_of(config))
    else:
        edges = problem.n * (problem.n - 1) // 2
    return {
        "name": round_names.method_labels(config)["graph"],
        "family": name or problem.topology.family,
        "n": problem.n,
        "edges": edges,
        "chi_1": None,
        "chi_2": None,
        "models_per_step": models_per_step,
    }


class RoundsRun(StackedRun):
    """A simulated run of a synchronous method such as D-PSGD, for `config.steps` steps per worker.

    Raises ConfigError if the task does not suit the method, and RuntimeFault if it diverges.
    """

    def __init__(self, config: Config, out: Path | None = None) -> None:
        if round_names.needs_matrix(config):  # before the data of all workers are created
            check_matrix_size(config.workers or 0)
        super().__init__(config, out)
        if self.replicas > 1:
            raise ConfigError(
                f"simulation.replicas = {self.replicas} is not possible with a round-based method",
                remedy="run it with several seeds instead",
            )
        check_averaging(config)
        self.method = rounds.get(config.method.name, **config.method.options)
        device = find_device(config.simulation.device)
        self.objective = self.objective.to(device)
        points = self.initial_points().to(device).contiguous()
        step_from_theory = hasattr(self.objective, "mu") and config.optimizer is None
        all_equal = bool((self.weights == self.weights[0]).all())
        self._uses_optimizer = False
        self._model_bytes = points[0].nbytes
        self.clocks = Clocks(config, self.topology)
        codec = make_codec(config)
        shapes = getattr(self.objective, "shapes", ())  # of a model
        self.channel = SimulatedChannel(self.clocks, codec, shapes)
        self.problem = Problem(
            self.objective,
            config.make_rounds(self.topology),
            self.topology,
            points,
            optimizer=None if step_from_theory else lambda: self._local_optimizer(points),
            weights=None if all_equal else self.weights,
            channel=self.channel,
            has_common_start=config.init == "common",
            seed=config.seed,
        )
        self.latest = Round(points, 0, 0)

    def _local_optimizer(self, points: Tensor) -> LocalOptimizer:
        self._uses_optimizer = True
        return self.optimizer(points)

    def train(self, watch: Watch) -> None:
        steps = self.config.steps
        shown_s = -math.inf
        recorded = -1.0
        for latest in rounds_to_record(self.method, self.problem, gradients=steps):
            self.latest = latest
            while self.clocks.steps.mean() <= latest.gradients - 1:  # it asks the objective itself
                self.clocks.step(np.arange(self.n))
            passed = latest.gradients * self.records // steps  # points after the start
            is_due = passed > recorded or latest.gradients >= steps
            if is_due:
                recorded = passed
                self.record()
            if is_due or time.perf_counter() > shown_s + REFRESH_S:
                shown_s = time.perf_counter()
                watch([self.status()])

    def merge(self) -> tuple[dict[str, float], list[int]]:
        """Merge the workers' models. That takes as long as a mean over all workers."""
        self.channel.count_mean(self.points(), self.channel.codec.for_means[1])
        return super().merge()

    def details(self) -> Outcome:
        return {
            **super().details(),
            "unused": self._unused_keys(),
            "topology": summarise_graph(self.config, self.problem, self._models_per_step()),
            "notices": [*self._notices()],
        }

    def _notices(self) -> Iterator[str]:
        yield from self.channel.encoding.notices()
        if self._bypasses:
            yield BYPASSED
        if isinstance(self.method, WithPeriod) and self.method.period > self.config.steps:
            yield f"the run is shorter than method.period = {self.method.period}. Lower that"

    def _models_per_step(self) -> float:
        """Return how many models a worker has sent for each of its steps."""
        models = 2 * self.latest.messages / self.n
        if self.curve and "bytes" in self.curve[-1]:
            models = self.curve[-1]["bytes"] / self._model_bytes
        return models / (self.latest.gradients or 1)

    def _unused_keys(self) -> list[str]:
        """Return the keys without effect that do not follow from the configuration alone."""
        keys = [*getattr(self.method, "unused_keys", ())]
        if not self._uses_optimizer:
            keys.append("optimizer.*")
            if not is_import_path(self.config.task.name):
                keys.append("task.lr")
        if hasattr(self.task, "objective"):
            keys.append("batch_size")
        return keys

    @property
    def _bypasses(self) -> bool:
        """Whether the method moves values between rows by itself, where no channel sees it."""
        return self.latest.messages > self.channel.exchanges + 0.25

    def costs(self) -> RunCosts:
        """Return the costs so far. The seconds are those of the slowest worker."""
        gradients = self.latest.gradients
        seconds = float(self.clocks.now_s.max())
        sent = None if self._bypasses else float(self.channel.bytes.sum())
        return RunCosts(gradients, self.n * gradients, self.latest.messages, seconds, sent)

    def points(self) -> Tensor:
        return self.latest.points

    def loss(self) -> float | None:
        return self.problem.loss

    def worker_result(self, me: int) -> WorkerResult:
        """Return a worker's steps and bytes; its own loss is not known."""
        stats = {"completed": self.latest.messages / self.n}
        if not self._bypasses:
            sent = int(self.channel.bytes[me])
            stats |= {"bytes_sent": sent, "models_sent": sent / self._model_bytes}
        return {"steps": round(self.latest.gradients), "loss": math.nan, "stats": stats}
