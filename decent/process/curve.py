"""Record the curve of a real run of a task, `curve.jsonl`, without holding up its training.

During the training a worker only copies its parameters at the planned steps. After the final merge
it measures its own copies, and means over all workers give the mean model, the consensus distance
and the mean metrics. So it works on several machines too.

All workers have to take the same means in the same order. They decide only by the results of
earlier means, and a worker that lacks a copy takes part with a negligible weight.
"""

import io
import math
import tempfile
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decent.config import Config
from decent.errors import describe_exception
from decent.files.journal import Journal
from decent.files.run_folder import RunFolder
from decent.learning import Trainer
from decent.learning.curve_budget import AUTO_RECORDS, affordable_points
from decent.learning.trainer import keeping_random_states
from decent.model.run_adapters import merge_adapters
from decent.model.vector import Layout, to_vector
from decent.runtime import world
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.world import World

Vector = np.ndarray[Any, Any]
Mean = Callable[[Vector, float], Vector]
"""takes this worker's vector and weight to the weighted mean over all workers"""
Point = dict[str, float]

MEMORY_BYTES = 64 << 20
"""Copies beyond this size go to a temporary file. With "auto", there are no more than fit."""
NEGLIGIBLE = 1e-12
"""the weight of a worker that has nothing to contribute; a mean needs a weight above 0"""
MOST_METRICS = 64
"""of a task, that are averaged over the workers"""
LARGEST = 1e30
"""Means take only finite numbers, in the precision of the model. Larger ones count as unknown."""


class MeasuredGossip(Gossip):
    """A `Gossip` with the counters and the means that a `CurveRecorder` needs."""

    @property
    def own_steps(self) -> int:
        """The steps that this worker has made itself."""
        return int(self._state.progress.result_fields()["own_steps"])

    def sent_bytes(self) -> float:
        """Return the payload that this worker has sent so far."""
        return self._session.status().get("bytes_sent", 0.0)

    def exchanges(self) -> float:
        """Return this worker's share of all exchanges; a mean over n workers is n − 1 of them."""
        counters: Mapping[str, Any] = self._session.status()
        share_of_mean = 1 - 1 / self.topology.n
        ends = 2 if self._state.settings.method.names["codec"] == "sign" else 1  # that count one
        return float(counters.get("completed", 0) / ends + counters.get("means", 0) * share_of_mean)

    def show_distance(self, distance: float | None) -> None:
        """Show the squared distance to the optimum, because the loss does not fall to 0."""
        self._reporter.status["to_optimum"] = distance

    def uncounted_mean(self, vector: Vector, weight: float) -> Vector:
        """Return a `mean` that does not count as traffic of the run. No later one counts either."""
        self._session.begin_measurements()
        return self.mean(vector, weight)

    def add_notices(self, texts: Sequence[str]) -> None:
        """Add warnings to the run's summary."""
        for text in texts:
            self._state.result.add_notice(text)


def is_first_here(here: World, merged: Sequence[int]) -> bool:
    """Return whether this is the first of the `merged` workers that use its run folder."""
    return here.me == min(worker for worker in merged if not here.here or worker in here.here)


@dataclass(frozen=True)
class Copy:
    """A worker's figures at one step, and the place of its parameters and buffers."""

    figures: Point
    offset: int
    size: int


class CurveRecorder:
    """Records the curve of `trainer`, which is planned to take `steps` steps.

    `sent_bytes` returns the payload that this worker has sent so far, and `exchanges` its share of
    the run's exchanges.

    Call `begin`, `after_step` and `end` in the training loop, and `write` after the merge.
    """

    def __init__(
        self,
        trainer: Trainer,
        config: Config,
        steps: int,
        sent_bytes: Callable[[], float],
        exchanges: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._here = world.here()
        self._trainer = trainer
        self._steps = steps
        self._sent_bytes = sent_bytes
        self._exchanges = exchanges
        self._workers = config.make_topology().n
        self._layout = Layout.of(trainer.model)
        self._is_auto = config.runtime.records == "auto"
        is_off = config.apart or self._here.folder is None or self._here.is_baseline
        self.records = 0 if is_off else self._planned_records(config)
        """the planned number of points after the start; with 0, nothing is recorded"""
        self._merge_weight: float | None = None  # None if all workers have the same
        if self.records and config.merge.name != "mean":
            self._merge_weight = config.make_merge().weight(trainer.samples)
        place = str(self._here.folder)  # the usual one may be in memory
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES, dir=place)  # noqa: SIM115
        self._copies: dict[int, Copy] = {}  # by the number of the point
        self._next = 0  # the number of the next point
        self._own_steps = 0
        self._loss = math.nan
        self._zero_s = 0.0  # when training began, put off by the time that copying took
        self._has_joined_late = False
        self._problem = ""

    def _planned_records(self, config: Config) -> int:
        if config.runtime.records != "auto":
            return config.runtime.records
        size = self._layout.numel * np.dtype(self._layout.dtype).itemsize
        size += sum(buffer.nbytes for buffer in self._trainer.model.buffers())
        return max(0, min(AUTO_RECORDS, MEMORY_BYTES // size - 1))

    # during the training

    def begin(self, step: int, own_steps: int) -> None:
        """Start the clock at the run's `step`, which is not 0 if this worker resumes or joins."""
        self._own_steps = own_steps
        self._zero_s = time.perf_counter() - self._trainer.seconds
        self._has_joined_late = step > 0
        self._next = math.ceil(step * self.records / max(1, self._steps))
        self._copy_if_due(step)

    def after_step(self, step: int, loss: float) -> None:
        """Count a step of this worker, after which the run is at `step`."""
        self._own_steps += 1
        self._loss = loss
        self._copy_if_due(step)

    def end(self, step: int) -> None:
        """Keep the last point. Call it just before the merge, however early that is."""
        if self.records:
            self._keep([self.records], step)

    def _copy_if_due(self, step: int) -> None:
        """Keep one copy for all points that are due; there are several if steps were skipped."""
        reached = min(self.records, step * self.records // max(1, self._steps) + 1)
        if self._next < reached:
            self._keep(range(self._next, reached), step)
            self._next = reached

    def _keep(self, numbers: Sequence[int], step: int) -> None:
        started_s = time.perf_counter()
        figures = {
            "time": float(step),
            "gradients": float(self._own_steps),
            "exchanges": self._exchanges(),
            "real_seconds": started_s - self._zero_s,
            "bytes": self._sent_bytes(),
            "loss": self._loss,
        }
        parameters = torch.from_numpy(to_vector(self._trainer.model))
        data = io.BytesIO()
        torch.save((parameters, self._trainer.copy_buffers()), data)
        try:
            offset = self._file.seek(0, io.SEEK_END)
            size = self._file.write(data.getbuffer())
            self._copies |= dict.fromkeys(numbers, Copy(figures, offset, size))
        except OSError as error:
            self._problem = f"a copy of the model was not stored: {describe_exception(error)}"
        self._zero_s += time.perf_counter() - started_s

    # after the merge

    def write(self, merged: Sequence[int], mean: Mean, point_s: float) -> list[str]:
        """Measure the copies, write the curve, and return notices about what is missing in it.

        All `merged` workers have to call it, and the first of each machine writes the file.
        `point_s` is an estimate of the time that one point takes.
        """
        if not self.records or self._here.folder is None:
            return []
        writes = is_first_here(self._here, merged)
        try:
            with self._file, keeping_random_states():
                curve = self._measure_points(mean, point_s, writes)
            if writes and curve:
                journal = Journal(RunFolder(self._here.folder).curve)
                for point in curve:
                    journal(point)
                journal.close()
        except Exception as error:  # the model is saved, so the run has succeeded
            return [f"the run has no curve: {describe_exception(error)}"]
        return [f"the curve is incomplete, because {self._problem}"] if self._problem else []

    def _measure_points(self, mean: Mean, point_s: float, writes: bool) -> list[Point]:
        """Return all points that any worker has; with "auto", as many as there is time for."""
        last = self._copies.get(self.records)
        has_copy = [number in self._copies for number in range(self.records + 1)]
        own_s = last.figures["real_seconds"] if last else 0.0
        # The mean of the inverses is near the least, that of a worker which has waited for nobody.
        speed, training_s, *shares = mean(np.array([1 / point_s, own_s, *has_copy]), 1.0)
        numbers = [number for number, share in enumerate(shares) if share * self._workers > 0.5]
        if not numbers or (self._is_auto and not affordable_points(1 / speed, training_s)):
            return []
        started_s = time.perf_counter()
        end = self._measure_point(numbers[-1], mean, writes)
        if self._is_auto:
            [took_s] = mean(np.array([time.perf_counter() - started_s]), 1.0)
            count = min(len(numbers), max(2, affordable_points(took_s, training_s)))
            numbers = [numbers[round(k)] for k in np.linspace(len(numbers) - 1, 0, count)][::-1]
        curve = [*(self._measure_point(number, mean, writes) for number in numbers[:-1]), end]
        curve = [point for point in curve if "time" in point]  # unless its workers have died since
        if self._is_auto:  # a run of few steps has several points at the same step
            curve = [*{round(point["time"], 3): point for point in curve}.values()]
        return curve

    def _measure_point(self, number: int, mean: Mean, writes: bool) -> Point:
        """Return one point. Only a worker that `writes` measures the mean model."""
        copy = self._copies.get(number)
        own, buffers = self._load(copy)
        weight = NEGLIGIBLE if copy is None else 1.0
        centre = mean(own, weight)
        merged = centre
        if self._merge_weight is not None:
            weight = max(NEGLIGIBLE, weight * self._merge_weight)
            merged = mean(own, weight)
        merged, _ = merge_adapters(
            self._layout, merged.astype(own.dtype), [own], lambda each: mean(each[0], weight)
        )
        figures: Point = {}
        metrics: Point = {}
        if copy is not None:
            figures = copy.figures | {"consensus": float(np.square(own - centre).sum())}
            metrics = self._measure_model(own, buffers, "local_")
        point = self._average(figures, metrics, mean)
        if writes and not hasattr(self._trainer.task, "objective"):
            point |= self._measure_model(merged, buffers, "merged_")
        return point

    def _load(self, copy: Copy | None) -> tuple[Vector, dict[str, Tensor]]:
        """Return the parameters and buffers of a copy; zeros and nothing if there is none."""
        if copy is None:
            return np.zeros(self._layout.numel, self._layout.dtype), {}
        self._file.seek(copy.offset)
        parameters, buffers = torch.load(io.BytesIO(self._file.read(copy.size)), weights_only=True)
        return parameters.numpy(), buffers

    def _measure_model(self, vector: Vector, buffers: Mapping[str, Tensor], prefix: str) -> Point:
        """Return the task's metrics, with a `prefix`, or the measures of its own objective."""
        task: Any = self._trainer.task
        if hasattr(task, "objective"):
            return dict(task.objective(self._workers).measures(torch.from_numpy(vector)[None]))
        try:
            with self._trainer.model_at(vector, buffers) as model:
                metrics = task.evaluate(model)
            return {prefix + name: float(value) for name, value in metrics.items()}
        except Exception as error:  # the other workers wait for this one's next mean
            self._problem = f"a model could not be measured: {describe_exception(error)}"
            return {}

    def _average(self, figures: Point, metrics: Point, mean: Mean) -> Point:
        """Return the mean of each figure and metric over the workers that know it."""
        names = ["time", "gradients", "exchanges", "real_seconds", "bytes", "loss", "consensus"]
        measured = sorted(metrics)[:MOST_METRICS]
        # Metrics travel without their names. A checksum shows whether all workers have the same.
        checksum = zlib.crc32(" ".join(measured).encode()) % 1024 if measured else math.nan
        names += ["checksum", *measured]
        own = figures | metrics | {"checksum": checksum}
        values = np.full(len(names) - len(measured) + MOST_METRICS, math.nan)
        values[: len(names)] = [own.get(name, math.nan) for name in names]
        known = np.abs(values) < LARGEST
        weights = known.astype(float)
        if self._has_joined_late:  # its clock counts only if no worker was there from the start
            weights[names.index("real_seconds")] *= 1e-6
        sums, totals = mean(np.stack([np.where(known, values, 0) * weights, weights]), 1.0)
        point = {
            name: float(total_value / total)
            for name, total_value, total in zip(names, sums, totals, strict=False)
            if total > NEGLIGIBLE
        }
        if not abs(point.pop("checksum", math.nan) - checksum) < 1e-3:
            point = {name: value for name, value in point.items() if name not in measured}
        if "exchanges" in point:
            point["exchanges"] *= self._workers
        return {name: float(f"{value:.7g}") for name, value in point.items()}  # as in float32
