"""A simulated run over a modelled network: the workers of a real run, in one process."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from decent.config import Config
from decent.errors import RuntimeFault
from decent.files.journal import Journal
from decent.files.records import Fault, HeldOut, Outcome, Status, WorkerResult
from decent.files.run_folder import RunFolder, WorkerFolder
from decent.learning import Trainer
from decent.learning.fingerprint import declared_fingerprint
from decent.learning.held_out import compares_models, held_out_table
from decent.learning.optimizer import check_step_size
from decent.learning.result import ResultWriter
from decent.learning.scaled_rates import ScaledRates, joint_lr_scaling_power
from decent.merge import average, check_works_over_network, sets
from decent.model.buffers import WeightedModel
from decent.model.frozen import FrozenParameters
from decent.model.run_adapters import merge_adapters
from decent.model.vector import (
    Layout,
    Vector,
    add_residual,
    bind_to_vector,
    learnable_parameters,
    load_vector,
    to_vector,
)
from decent.simulation.cluster import Cluster, step_durations
from decent.simulation.network import Network
from decent.simulation.stacked_run import Watch
from decent.topology import Link
from decent.transport import configured
from decent.worker import Driver, Ledger, Worker
from decent.worker.wire.messages import Training

REFRESH_S = 0.2
"""Seconds between two updates of the live view."""
METRICS_EVERY = 10
"""Local steps between two lines of a worker's metrics."""


class NetworkRun:
    """A simulated run of `config`: real worker code on a modelled network, in virtual time."""

    def __init__(self, config: Config, out: Path | None) -> None:
        self.config = config
        self.out = out
        self.topology = config.make_topology()
        self.dynamics = config.make_dynamics()
        n = self.topology.n
        self.trainers = [Trainer.of(config, me, n) for me in range(n)]
        check_step_size(self.dynamics, [trainer.optimizer for trainer in self.trainers])
        self.losses = [math.nan] * n
        self._journals: list[Journal] = []
        self._folders: list[WorkerFolder | None] = [None] * n
        if out is not None:
            self._folders = [RunFolder(out).worker(me) for me in range(n)]
        self._metrics = [
            self._open_journal(None if each is None else each.metrics) for each in self._folders
        ]
        self.buffers: dict[str, Any] = {}
        self.held_out: HeldOut | None = None
        self._initial: Vector | None = None
        if compares_models(self.trainers[0].task):
            self._initial = to_vector(self.trainers[0].model)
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
        self.weights = [merge.weight(trainer.samples) for trainer in self.trainers]
        self.cluster = Cluster(
            [self._make_worker(me) for me in range(n)],
            self._make_network(),
            learner=self._train_step,
            paces=step_durations(config, n),
            weights=self.weights,
            seed=config.seed,
            shares_progress=config.shares_progress,
        )

    def _make_network(self) -> Network:
        """Build the simulated network, with default latency and bandwidth from `[simulation]`."""
        table = self.config.simulation
        bandwidth_bps = None if table.bandwidth_mbps is None else 1e6 * table.bandwidth_mbps
        default = Link(table.latency_s, bandwidth_bps)
        return Network(self.topology, default, self.config.seed, table.jitter, table.loss)

    def _open_journal(self, path: Path | None) -> Journal:
        """Open a journal, which is closed at the end. Without a `path` it writes nothing."""
        journal = Journal(path)
        self._journals.append(journal)
        return journal

    def _make_worker(self, me: int) -> Worker:
        """Create a worker whose parameter vector shares memory with its trainer's model."""
        config = self.config
        trainer = self.trainers[me]
        vector = self.dynamics.initial(to_vector(trainer.model))
        layout = bind_to_vector(trainer.model, vector[0])
        links_modelled = (
            self.topology.links is not None or config.simulation.bandwidth_mbps is not None
        )
        folder = self._folders[me]
        trace = None
        ledger = None
        if folder is not None and config.runtime.trace:
            trace = folder.trace
        if folder is not None and config.runtime.ledger is not False:
            ledger = Ledger(self._open_journal(folder.ledger), config.seed)  # of all chunks
        settings = replace(
            configured.run_settings(config, layout.numel, vector.dtype.itemsize, links_modelled),
            run="simulation",
            digest=layout.digest,
            lr_power=joint_lr_scaling_power(config.make_schedule(), [trainer.optimizer]),
            follow=config.simulation.momentum == "achieved",
        )
        worker = Worker(
            me,
            self.topology,
            self.dynamics,
            config.make_schedule(),
            vector,
            settings,
            Driver(record=self._open_journal(trace), ledger=ledger),
        )
        rates = ScaledRates([trainer.optimizer], lambda: worker.progress)
        worker.context.set_lr_factor = rates.set_factor
        worker.means.weight = self.weights[me]
        worker.run_progress.training = Training(config.steps, data=declared_fingerprint(config, me))
        if worker.slots.system.residual.any():
            trainer.optimizer.register_step_pre_hook(
                lambda *_: add_residual(
                    learnable_parameters(trainer.model).values(),
                    layout.parts(vector),
                    worker.slots.system.relative.residual.tolist(),
                )
            )
        return worker

    def _train_step(self, worker: Worker) -> None:
        """Take one local step, and note the loss."""
        me = worker.me
        self.trainers[me].steps = worker.run_progress.step
        self.losses[me] = self.trainers[me].step()
        step = self.trainers[me].steps
        if step % METRICS_EVERY == 0 or step == self.config.steps:
            self._metrics[me]({"step": step, "loss": self.losses[me]})

    def run(self, watch: Watch) -> None:
        """Simulate to the end. Raises RuntimeFault if all workers have failed."""
        shown_s = -math.inf

        def finished(cluster: Cluster) -> bool:
            nonlocal shown_s
            if time.perf_counter() > shown_s + REFRESH_S:
                shown_s = time.perf_counter()
                watch(self.status())
            return cluster.finished()

        try:
            self.cluster.run(until=finished)
        finally:
            self.close()
        if not self.cluster.alive:
            raise RuntimeFault(next(iter(self.cluster.down.values())))

    def status(self) -> list[Status]:
        """Return the present state of each worker for the live view."""
        return [self._worker_status(me, worker) for me, worker in self.cluster.workers.items()]

    def _worker_status(self, me: int, worker: Worker) -> Status:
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
        """Return the results of all workers, measured on their own models before the merge."""
        return [self._write_result(me, writer) for me, writer in enumerate(self.writers)]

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

    def merge(self) -> tuple[dict[str, float], list[int]]:
        """Put the merged parameters into the models of all workers that are alive.

        Returns the merged model's measures, and the workers that were merged. If several separate
        sets of workers have merged, these are those of the largest set.
        """
        among = sets.main_result(each.among for each in self.writers)
        own = [to_vector(self.trainers[me].model) for me in among if self._initial is not None]
        merged, factors_off = self._merged_vector(among)
        merges = self.cluster.merges
        for me in self.cluster.alive:
            result = merged if me in among else merges[me].result
            self.cluster.workers[me].slots.array[0] = result
        replicas = [
            WeightedModel(trainer.model, merges[me].weight, trainer.batches(32), trainer.task.loss)
            for me, trainer in enumerate(self.trainers)
            if me in among
        ]
        first = among[0]
        self.buffers = self.writers[first].finish_merge(
            replicas, self.config.merge, factors_off=factors_off
        )
        if self._initial is not None:
            self.held_out = self._compare_on_held_out([self._initial, *own], among)
        return self.trainers[first].evaluate(), among

    def _compare_on_held_out(
        self, vectors: Sequence[Vector], among: Sequence[int]
    ) -> HeldOut | None:
        """Evaluate each parameter vector and the merged model on every worker's held-out data.

        Returns None if there are no held-out data.
        """
        model = self.trainers[among[0]].model
        merged = to_vector(model)
        totals = np.zeros((len(vectors) + 1, len(among)))
        counts = np.zeros(len(among))
        for row, vector in enumerate([*vectors, merged]):
            load_vector(model, vector)
            for column, me in enumerate(among):
                task: Any = self.trainers[me].task
                total, counts[column] = task.held_out_loss(model, me, self.topology.n)
                totals[row, column] = total
        if not counts.any():
            return None
        return held_out_table(self.trainers[0].task, among, totals, counts)

    def _merged_vector(self, among: Sequence[int]) -> tuple[Vector, float | None]:
        """Return the merged parameters, and the error of averaging LoRA factors, if any."""
        merges = [self.cluster.merges[me] for me in among]
        merged = merges[0].result
        assert merged is not None
        layout = Layout.of(self.trainers[among[0]].model)
        weights = [merge.weight for merge in merges]
        own = [merge.vector for merge in merges]
        return merge_adapters(layout, merged, own, lambda vectors: average(vectors, weights))

    def details(self) -> Outcome:
        """Return the faults, virtual time and held-out losses, for the run's outcome."""
        faults: list[Fault] = [
            {"worker": me, "at_s": round(self.cluster.died_s[me], 3), "what": cause}
            for me, cause in self.cluster.down.items()
        ]
        outcome: Outcome = {"faults": faults, "virtual_s": self.cluster.now_s}
        if self.held_out is not None:
            outcome["held_out"] = self.held_out
        return outcome

    def close(self) -> None:
        """Finish the workers' audit logs, and close all files."""
        self.cluster.close()
        for journal in self._journals:
            journal.close()
