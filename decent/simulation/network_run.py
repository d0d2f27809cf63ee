"""A simulated run over a modelled network: the workers of a real run, in one process."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from torch import Tensor, nn

from decent.config import Config
from decent.errors import ConfigError, RuntimeFault
from decent.files.journal import Journal
from decent.files.records import FaultRecord, Outcome, WorkerResult, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.inputs.churn import read_churn
from decent.learning import Trainer
from decent.learning.curve_budget import AUTO_RECORDS, affordable_points
from decent.learning.fingerprint import declared_fingerprint
from decent.learning.optimizer import check_step_size
from decent.learning.result import ResultWriter
from decent.learning.scaled_rates import ScaledRates, joint_lr_scaling_power
from decent.merge import check_works_over_network, sets
from decent.model.buffers import WeightedModel
from decent.model.devices import find_devices
from decent.model.frozen import FrozenParameters
from decent.model.vector import (
    Layout,
    Vector,
    add_residual,
    bind_to_vector,
    learnable_parameters,
    to_vector,
)
from decent.runtime.shared.network_model import Network
from decent.simulation.churn import ChurnReplay
from decent.simulation.cluster import ABSENT, Cluster, step_durations
from decent.simulation.comparison import SimulatedModelComparison
from decent.simulation.simulated_run import RunCosts, SimulatedRun, Watch
from decent.store import ModelStore
from decent.transport import configured
from decent.worker import Driver, Ledger, Worker
from decent.worker.wire.messages import Training

REFRESH_S = 0.2
"""The least seconds between two updates of the live view."""
VIEW_SHARE = 0.03
"""The largest share of the time that these updates take, which matters with many workers."""
STATELESS_TASKS = ("digits", "fashion-mnist", "text", "ridge", "logistic", "consensus")
"""All workers share one of these. Any other task may keep the state of its worker."""
MANY_WORKERS = 100
"""In larger runs, a worker that has ended its steps sends as few heartbeats as its peers allow. On
a large ring, those of the long merge would be most of all events."""
METRICS_EVERY = 10
"""Local steps between two lines of a worker's metrics."""


def _check_devices(config: Config) -> None:
    """Raise ConfigError for a GPU, because the workers' parameters are arrays of NumPy."""
    for key, name in (("runtime", config.runtime.device), ("simulation", config.simulation.device)):
        if name != "auto" and any(torch.device(each).type != "cpu" for each in find_devices(name)):
            raise ConfigError(
                f'{key}.device = "{name}", but a simulation of the network computes on the CPU',
                remedy="remove it, or use decent launch. --method ideal and the round-based "
                "methods compute on simulation.device",
            )


class CurveBudget:
    """Measures how many points a curve can afford. It `is_open` until their number is chosen."""

    def __init__(self, is_open: bool) -> None:
        self.is_open = is_open
        self._first_point_s = 0.0
        self._began_s = 0.0  # the processor time when training began

    def time_first_point(self, record: Callable[[], None]) -> None:
        started_s = time.process_time()
        record()
        self._began_s = time.process_time()
        self._first_point_s = self._began_s - started_s

    def close(self, factor: int, intervals: int) -> int:
        """Return the affordable points, after the first of so many `intervals` of training.

        Each takes `factor` times as long as the first one.
        """
        self.is_open = False
        training_s = (time.process_time() - self._began_s) * intervals
        return affordable_points(self._first_point_s * factor, training_s)


class NetworkRun(SimulatedRun):
    """A simulated run of `config`: real worker code on a modelled network, in virtual time."""

    def __init__(self, config: Config, out: Path | None) -> None:
        _check_devices(config)
        asked = config.simulation.records
        records = min(AUTO_RECORDS, config.steps or 1) if asked == "auto" else asked
        super().__init__(config, out, records)
        self.dynamics = config.make_dynamics()
        n = self.n
        first = Trainer.of(config, 0, n)
        self.task = first.task
        shared = self.task if config.task.name in STATELESS_TASKS else None
        self.trainers = [first, *(Trainer.of(config, me, n, shared) for me in range(1, n))]
        self._layout = Layout.of(self.trainers[0].model)
        check_step_size(self.dynamics, [trainer.optimizer for trainer in self.trainers])
        self.losses = [math.nan] * n
        self._steps = [0] * n  # the run's step at each worker
        self._all_steps = 0  # their sum
        self._budget = CurveBudget(is_open=asked == "auto")
        self._hooks = [ExitStack() for _ in range(n)]  # of each worker on its optimizer
        self._journals: dict[Path | None, Journal] = {}
        self._metrics = [
            self._open_journal(RunFolder(out).worker(me).metrics if out else None)
            for me in range(n)
        ]
        self._comparison = SimulatedModelComparison(self.trainers)
        self.writers = [
            ResultWriter(
                me,
                out,
                config.steps,
                parameters=[*learnable_parameters(trainer.model).values()],
                frozen=FrozenParameters(trainer.model),
            )
            for me, trainer in enumerate(self.trainers)
        ]
        merge = config.make_merge()
        check_works_over_network(merge)
        weights = [merge.weight(trainer.samples) for trainer in self.trainers]
        self.weights = torch.tensor(weights, dtype=torch.float64)
        churn = read_churn(Path(config.simulation.churn)) if config.simulation.churn else None
        self.cluster = Cluster(
            [self._make_worker(me) for me in range(n)],
            Network.of(config, self.topology),
            learner=self._train_step,
            paces=step_durations(config, n),
            weights=weights,
            seed=config.seed,
            shares_progress=config.shares_progress,
            on_progress=self._count_progress,
            encodes_heartbeats=False,  # they are most of the messages of a large run
            make=self._replace_machine,
            absent=churn.absent_at_start if churn else (),
        )
        self._replay = ChurnReplay(self.cluster, churn, self._before_change) if churn else None
        self._at_change = RunCosts(0, 0, 0), (0.0, 0.0)  # in all, and for an average machine

    def _before_change(self) -> None:
        """Keep the costs so far, because a machine is about to join or to be lost."""
        costs = self.costs()
        self._at_change = costs, self.per_worker(costs)

    def _present(self) -> dict[int, str]:
        """Return the names of the machines that are in the run, by their workers."""
        if self._replay:
            return self._replay.names
        return {me: self.topology.name(me) for me in range(self.n)}

    def per_worker(self, costs: RunCosts) -> tuple[float, float]:
        """Divide the costs between two changes by the machines that were there."""
        before, (gradients, sent) = self._at_change
        machines = len(self._present())
        gradients += (costs.gradients - before.gradients) / machines
        return gradients, sent + ((costs.bytes or 0) - (before.bytes or 0)) / machines

    def _replace_machine(self, me: int, epoch: int, ledger_start: object) -> Worker:
        """Return worker `me` on a new machine, which has nothing of the one before."""
        self._hooks[me].close()
        self.trainers[me].optimizer.state.clear()
        self.losses[me] = math.nan
        return self._make_worker(me, epoch)

    def _open_journal(self, path: Path | None) -> Journal:
        """Open a journal, which is closed at the end. Without a `path` it writes nothing."""
        if path not in self._journals:
            self._journals[path] = Journal(path)
        return self._journals[path]

    def _make_worker(self, me: int, epoch: int = 0) -> Worker:
        """Create a worker whose parameter vector shares memory with its trainer's model."""
        config = self.config
        trainer = self.trainers[me]
        vector = self.dynamics.initial(to_vector(trainer.model))
        layout = bind_to_vector(trainer.model, vector[0])
        links_modelled = (
            self.topology.links is not None or config.simulation.bandwidth_mbps is not None
        )
        folder = RunFolder(self.out).worker(me) if self.out else None
        trace = None
        ledger = None
        if folder is not None and config.runtime.trace:
            trace = folder.trace
        if folder is not None and config.runtime.ledger is not False:
            ledger = Ledger(self._open_journal(folder.ledger), config.seed, resumed=epoch > 0)
        settings = replace(
            configured.run_settings(config, layout.numel, vector.dtype.itemsize, links_modelled),
            run="simulation",
            digest=layout.digest,
            shapes=layout.shapes,
            lr_power=joint_lr_scaling_power(config.make_schedule(), [trainer.optimizer]),
            follow=config.simulation.momentum == "achieved",
        )
        store = ModelStore.of_array(vector[0])
        worker = Worker(
            me,
            self.topology,
            self.dynamics,
            config.make_schedule(),
            vector,
            settings,
            Driver(epoch, record=self._open_journal(trace), ledger=ledger, store=store),
        )
        rates = ScaledRates([trainer.optimizer], lambda: worker.progress)
        self._hooks[me].callback(rates.close)
        worker.context.set_lr_factor = rates.set_factor
        worker.means.weight = float(self.weights[me])
        worker.run_progress.training = Training(config.steps, data=declared_fingerprint(config, me))
        if worker.slots.system.residual.any():
            hook = trainer.optimizer.register_step_pre_hook(
                lambda *_: add_residual(
                    learnable_parameters(trainer.model).values(),
                    layout.flat_views(vector),
                    worker.slots.system.relative.residual.tolist(),
                )
            )
            self._hooks[me].callback(hook.remove)
        return worker

    def _train_step(self, worker: Worker) -> None:
        """Take one local step, and note the loss."""
        me = worker.me
        self.trainers[me].steps = worker.run_progress.step
        self.losses[me] = self.trainers[me].step()
        worker.tell_values({"loss": self.losses[me]})
        step = self.trainers[me].steps
        if step % METRICS_EVERY == 0 or step == self.config.steps:
            self._metrics[me]({"step": step, "loss": self.losses[me]})

    def train(self, watch: Watch) -> None:
        """Simulate to the end. Raises RuntimeFault if all workers have failed."""
        show_at_s = -math.inf

        def finished(cluster: Cluster) -> bool:
            nonlocal show_at_s
            now_s = time.perf_counter()
            if now_s > show_at_s:
                before_s = time.thread_time()
                watch(self.status())
                show_at_s = now_s + max(REFRESH_S, (time.thread_time() - before_s) / VIEW_SHARE)
            if cluster.down:  # the others may have waited only for a worker that has failed
                self._record_due_points()
            return cluster.finished()

        try:
            self._budget.time_first_point(self.record)
            self.cluster.run(until=finished)
        finally:
            self.close()
        if not self.cluster.alive:
            raise RuntimeFault(next(iter(self.cluster.down.values())))

    def _count_progress(self, worker: Worker) -> None:
        """Note the run's step at a worker, and extend the curve if it has begun."""
        step = min(worker.run_progress.step, self.config.steps)
        self._all_steps += step - self._steps[worker.me]
        self._steps[worker.me] = step
        if step == self.config.steps and self.n > MANY_WORKERS:
            limits = worker.context.limits
            beat_s = max(limits.beat_s, 0.8 * limits.silent_s)
            worker.context.limits = replace(limits, beat_s=beat_s)
        if self.curve:
            self._record_due_points()

    def _record_due_points(self) -> None:
        """Record at even shares of the living workers' steps, and last after all of them."""
        down = self.cluster.down
        planned = (self.n - len(down)) * self.config.steps
        done = self._all_steps - sum(self._steps[me] for me in down)
        while len(down) < self.n and len(self.curve) <= self.records:
            if done * self.records < planned * len(self.curve):
                return
            if self._budget.is_open:
                self._fit_curve_to_budget()
            else:
                self.record()

    def _fit_curve_to_budget(self) -> None:
        """Choose the number of points, when the first one after the start would be due."""
        # With a common start, only one model was measured in the first point.
        models = 1 + min(self.n, self.measured) if self.config.init == "common" else 1
        affordable = self._budget.close(models, self.records)
        self.records = max(1, min(self.records, affordable))
        if not affordable:
            self.measured = 1

    @property
    def alive(self) -> Sequence[int]:
        """The workers that have a model, and have not failed."""
        alive = self.cluster.alive
        return [me for me in alive if not self.cluster.workers[me].joining] or alive

    def costs(self) -> RunCosts:
        """Return the costs so far; a mean over all workers is n − 1 exchanges."""
        contexts = [self.cluster.workers[me].context for me in self._present()]
        lost = self._replay.lost if self._replay else []
        stats = [vars(each.stats) for each in contexts] + [each["stats"] for each in lost]
        means = [each["means"] for each in stats]
        ends = 2 if self.config.exchange.codec == "sign" else 1  # that count an exchange
        return RunCosts(
            time=self.cluster.now_s / self.config.simulation.step_s,
            gradients=sum(each.clock.steps for each in contexts)
            + sum(each["own_steps"] for each in lost),
            exchanges=sum(each["completed"] for each in stats) / ends + sum(means) - max(means),
            seconds=self.cluster.now_s,
            bytes=sum(each["bytes_sent"] for each in stats),
        )

    def points(self) -> Tensor:
        """Return copies of the live workers' parameters, [workers, d]."""
        return torch.from_numpy(np.stack([self._present_parameters(me) for me in self.alive]))

    def _present_parameters(self, me: int) -> Vector:
        """Return a worker's parameters with its pending momentum, without changing the worker."""
        worker = self.cluster.workers[me]
        slots = worker.slots
        now = worker.context.clock.time(self.cluster.now_s)
        parameters: Vector = slots.array[0].copy()
        if len(slots.array) > 1:
            for chunk, since in enumerate(slots.state()["times"]):
                passage = slots.systems[chunk].relative.passage(since, max(since, now))
                span = slots.slice_of(chunk)
                parameters[span] = passage[0] @ slots.array[:, span]
        return parameters

    def loss(self) -> float | None:
        losses = [self.losses[me] for me in self.alive if not math.isnan(self.losses[me])]
        return fmean(losses) if losses else None

    def measures(self, points: Tensor) -> dict[str, float]:
        if not hasattr(self.task, "objective"):
            return {}
        measures: dict[str, float] = self.task.objective(self.n).measures(points)
        return measures

    def model_at(self, point: Tensor, worker: int) -> AbstractContextManager[nn.Module]:
        return self.trainers[worker].model_at(point.numpy())

    def status(self) -> list[WorkerStatus]:
        """Return the present state of each worker for the live view."""
        return [
            self._worker_status(me, self.cluster.workers[me]) | {"name": name}
            for me, name in sorted(self._present().items())
        ]

    def _worker_status(self, me: int, worker: Worker) -> WorkerStatus:
        stats = worker.context.stats
        state = "training"
        if me in self.cluster.down:
            state = "dead"
        elif me in self.cluster.merges:
            state = "merging"
        return {
            "worker": me,
            "state": state,
            "step": worker.run_progress.step,
            "steps": self.config.steps,
            "loss": self.losses[me],
            "exchanges": round(stats.started + stats.answered + stats.means),
            "models_sent": stats.models_sent,
            "bytes_sent": stats.bytes_sent,
            "bytes_received": stats.bytes_received,
            "last_distance": stats.last_distance,
            "skipped": stats.skipped.total(),
        }

    def results(self) -> list[WorkerResult]:
        return [
            self._write_result(me, self.writers[me]) | {"name": name}
            for me, name in sorted(self._present().items())
        ]

    def _write_result(self, me: int, writer: ResultWriter) -> WorkerResult:
        trainer = self.trainers[me]
        worker = self.cluster.workers[me]
        if me in self.cluster.down:
            return {"id": me, "steps": trainer.steps}
        reduction = self.cluster.merges.get(me)
        if reduction is None:
            writer.save_own_model(trainer.model, trainer.steps)
        else:
            writer.begin_merge(trainer.model, trainer.steps)
        writer.record_current_metrics(**trainer.evaluate())
        if reduction is not None and reduction.result is not None:
            writer.set_merged(list(reduction.among))
        writer.add_fields(parameters=worker.slots.values, stats=worker.context.stats.as_dict())
        own_steps = worker.context.clock.steps
        return writer.write(
            steps=worker.run_progress.step, own_steps=own_steps, loss=self.losses[me]
        )

    def merged_models(self) -> tuple[ResultWriter, list[WeightedModel]]:
        """Put the merged parameters into the models of all workers that are alive.

        If several separate sets of workers have merged, the largest set is returned.
        """
        among = sets.main_result(each.among for each in self.writers)
        self._comparison.add_own_models(among)
        merges = self.cluster.merges
        mean = merges[among[0]].result
        assert mean is not None
        weights = [merges[me].weight for me in among]
        merged = self._with_adapters(mean, [merges[me].vector for me in among], weights)
        for me in self.alive:
            result = merged if me in among else merges[me].result
            self.cluster.workers[me].slots.array[0] = result
        models = []
        for me, weight in zip(among, weights, strict=True):
            trainer = self.trainers[me]
            batches = trainer.batches(32) if [*trainer.model.buffers()] else None
            models.append(WeightedModel(trainer.model, weight, batches, trainer.task.loss))
        return self.writers[among[0]], models

    def evaluate_merged(self, model: nn.Module, among: list[int]) -> dict[str, float]:
        """Return the merged model's metrics, and compare it with the others on held-out data."""
        self._comparison.compare_with_merged(among)
        return self.trainers[among[0]].evaluate()

    def details(self) -> Outcome:
        """Return the curve, virtual time, faults and held-out losses, for the run's outcome."""
        faults: list[FaultRecord] = [
            {"worker": me, "at_s": round(self.cluster.died_s[me], 3), "what": cause}
            for me, cause in self.cluster.down.items()
            if cause != ABSENT
        ]
        outcome: Outcome = {**super().details(), "faults": faults}
        if self._replay and self._replay.lost:
            outcome["lost_machines"] = self._replay.lost
        if self._replay and self._replay.unused:
            outcome["notices"] = [
                f"the run ended before the last {self._replay.unused} lines of the trace. To "
                "replay all, raise steps or simulation.step_s"
            ]
        if self._comparison.table is not None:
            outcome["held_out"] = self._comparison.table
        return outcome

    def close(self) -> None:
        """Finish the workers' audit logs, and close all files."""
        self.cluster.close()
        for journal in self._journals.values():
            journal.close()
