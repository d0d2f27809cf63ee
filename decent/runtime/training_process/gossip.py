"""`Gossip`, through which a training script takes part in a decentralised run.

At `step()` the model is synchronised with a vector, through which a separate communicator process
exchanges parameters with peers. Training never waits for a peer. In a script that runs alone,
without `decent launch` and without a topology, `Gossip` changes nothing and costs nothing.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from numbers import Integral
from typing import Any, cast

import numpy as np
from torch import nn
from torch.optim import Optimizer

from decent import merge as merge_package
from decent.config.averaging import Averaging
from decent.dynamics import Dynamics
from decent.errors import ConfigError, ModelError, RuntimeFault
from decent.files.records import Status
from decent.learning import scaled_rates
from decent.learning.optimizer import unwrap_optimizers
from decent.learning.result import ResultWriter
from decent.merge import Merge
from decent.model.arithmetic import arithmetic_environment
from decent.model.buffers import Replica
from decent.model.inventory import inspect_model
from decent.model.memory import SomeValues
from decent.model.modules import unfrozen
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.training_process import phases, seeding, tracker
from decent.runtime.training_process.checkpointer import Checkpointer, Stateful
from decent.runtime.training_process.first_batch import FirstBatch
from decent.runtime.training_process.method import choose_method
from decent.runtime.training_process.metrics import Metrics
from decent.runtime.training_process.progress import RunProgress
from decent.runtime.training_process.schedulers import Schedulers
from decent.runtime.training_process.session import PeerSession, Session, spec_of
from decent.runtime.training_process.worker_group import group_of
from decent.runtime.world import World, resolve
from decent.schedule import Continuous
from decent.topology import Topology
from decent.topology.summary import summarise_topology
from decent.worker.continuous.step_size import largest_factor

Vector = np.ndarray[Any, Any]
LEAVE_S = 60.0
"""how long a worker that leaves may take for its last exchanges"""
ENDED_EARLY = "the run has ended before its script"
CHANGED_AFTER_MERGE = (
    "the script has changed the parameters after the merge, for example by loading a checkpoint. "
    "So its later results are shown as those of a worker's own model"
)
REPORT_S = 0.2
"""the time between two reports to the launcher, at least"""


class Gossip:
    """Lets `model` take part in a decentralised run while `optimizer` trains it.

    `optimizer` is an optimizer of torch.optim, a list of them, or an object that wraps one.

    The averaging, topology, schedule, dynamics and merge come from `decent launch`, unless they are
    given here: "all" or "pairs"; a `Topology`; a schedule as a name, an object or a generator
    function; dynamics and merge as a name or an object. `steps` is the planned number of steps,
    by which all workers end together (see `range`). `samples` is the weight of this worker if the
    merge weighs by samples. `batch_size` is the number of samples in a step; give it if machines
    differ in it, and the data do not come from a loader of `decent.shard`.

    By default, all workers average their models together from time to time. Unless `averaging` is
    set, a topology, or a schedule or dynamics for pairs, makes them average in pairs.

    Use it as a context manager: the end of the block merges, unless merge() was called before or an
    exception ends the block. A worker that ends without a merge saves its own model in its folder.
    After the merge and close(), a script may train again with another Gossip.

    Raises InputError for unusable arguments, such as a model without float parameters or a topology
    with another number of workers; and PeerRefused if a neighbour belongs to another run or has
    another model.
    """

    _closed = False
    _trained = False
    """whether step() was called"""
    _is_overdue = False
    """whether it was called after the run had ended at its last planned step"""
    _first_batch: FirstBatch | None = None
    """None before training and after the first step"""
    _merged_on_exit = False
    """whether the end of the `with` block has merged"""
    _merged_values: SomeValues | None = None
    _reported_s = -math.inf
    _common_numbers: seeding.States | None = None
    """the state of the random generators that all workers had before the training"""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer] | Any,
        *,
        averaging: Averaging | None = None,
        topology: Topology | None = None,
        schedule: Any = None,
        dynamics: str | Dynamics | None = None,
        merge: str | Merge | None = None,
        steps: int | None = None,
        samples: int = 1,
        world: World | None = None,
        batch_size: int | None = None,
    ) -> None:
        if batch_size is not None and not (isinstance(batch_size, Integral) and batch_size > 0):
            raise ConfigError(f"batch_size = {batch_size!r} is not a whole number above 0")
        self.world, self.topology = resolve(world, topology, steps)
        self._inventory = inspect_model(model)
        self._phase = self.world.add_gossip()
        self._optimizers = unwrap_optimizers(optimizer)
        self._samples = samples

        self._choose_method(averaging, topology, schedule, dynamics, merge)
        self._prepare_local_state(
            steps or self.world.steps, int(batch_size or 0), topology is not None
        )
        self._restore_checkpoint()
        if self._workers > 1 and self._group.is_first:
            self._join_peers()
        self._begin_training(steps)

    # the five steps of the start

    def _choose_method(
        self,
        averaging: Averaging | None,
        topology: Topology | None,
        schedule: Any,
        dynamics: str | Dynamics | None,
        merge: str | Merge | None,
    ) -> None:
        """Combine the configuration of the run with the script's arguments."""
        config = self.world.config
        own_merge = merge_package.get(merge) if isinstance(merge, str) else merge
        self._merge = own_merge or config.make_merge()
        merge_package.check_live(self._merge)
        self._method = choose_method(config, averaging, topology, schedule, dynamics)
        self._apart = self.world.keeps_apart(self._merge, self._method.schedule)
        self._workers = 1 if self._apart else self.topology.n
        """how many exchange with each other"""
        self._lr_power = 0.0
        if self._workers > 1:
            self._lr_power = scaled_rates.power_for(self._method.schedule, self._optimizers)
        if self.world.is_attached and self._lr_power == 1:  # it has its own factor for Adam
            self._lr_power = 0.0
        self.world = phases.begin(self.world, self._phase.number, self._workers)

    def _prepare_local_state(
        self, planned: int | None, batch_size: int, has_own_topology: bool
    ) -> None:
        """Create what a worker needs even without peers: checkpoints, progress and results."""
        world = self.world
        inventory = self._inventory
        optimizers = self._optimizers
        self._group = group_of(world, inventory, optimizers)
        self._whole_model = self._group.whole_model(inventory.model)
        self._checkpointer = Checkpointer(
            world, self._workers, inventory, self._group.whole_optimizers(optimizers)
        )
        self._schedulers = Schedulers(world.folder, world.me, optimizers)
        self._progress = RunProgress(
            world, planned, batch_size, self._schedulers, self._while_waiting
        )
        self._progress.begin(self._checkpointer.steps, self._checkpointer.steps)
        self._learnable = [*inventory.learnable.values()]
        self._frozen = inventory.stored_once
        self._result = ResultWriter(
            world.me,
            world.folder,
            planned,
            self._checkpointer.measured,
            self._learnable,
            world.here,
            self._frozen,
            world.is_attached,
        )
        self._metrics = Metrics(self._checkpointer.journal, planned, tracker.of(world))
        uses_process_group = not self._apart and self._workers == 1 and world.ranks == 1
        self._session = Session(world, inventory.model, uses_process_group)
        self._progress.connect(self._session, is_shared=False, knows_all=False)
        if world.is_attached:
            self._rates = scaled_rates.ScaledRates(optimizers, keeps_decay=True)
        else:
            scaled = optimizers if self._lr_power else []
            self._rates = scaled_rates.ScaledRates(scaled, self._progress.share)

        names = self._method.names
        self._status: Status = {
            "worker": world.me,
            "gossip": True,
            "parameters": inventory.layout.numel,
            "dtype": inventory.layout.dtype,
            "method": names,
        }
        self._result.note(method=names)
        if has_own_topology:
            self._result.note(topology=summarise_topology(names["graph"], self.topology))
        if world.phase > 1:
            self._status["phase"] = world.phase
            self._result.note(phase=world.phase)
        self._stats: dict[str, Any] = {}
        self._pid = os.getpid()
        atexit.register(self.close)

    def _restore_checkpoint(self) -> None:
        """Load the checkpoint, if this process resumes from one."""
        self._checkpointer.restore()
        found = self._checkpointer.found
        if found and found.get("progress"):
            self._progress.restore(found["progress"])

    def _join_peers(self) -> None:
        """Start the communicator, and wait until all workers can begin."""
        world = self.world
        method = self._method
        layout = self._inventory.layout
        self._result.note(parameters=layout.numel)
        if world.config.runtime.record:
            self._result.note(arithmetic=arithmetic_environment())
        weight = self._merge.weight(self._samples)
        spec = spec_of(
            world, self.topology, method, layout, self._progress.planned, weight, self._lr_power
        )
        self._session = session = PeerSession(
            world,
            spec,
            self._inventory,
            self._optimizers,
            self._own_steps,
            self._while_waiting,
            self._group.access,
        )
        if session.warnings:
            print(*session.warnings, sep="\n", flush=True)
            self._result.note(notices=session.warnings)
        self._report_status(state="starting", communicator=session.pid)
        is_shared = world.config.shares_progress_with(method.names["averaging"])
        knows_all = len(self.topology.neighbours(world.me)) == self.topology.n - 1
        self._progress.connect(session, is_shared, knows_all)
        steps = session.start()
        if self._checkpointer.found is None:
            has_joined = is_shared and world.rejoins
            self._progress.begin(session.joined_at if has_joined else steps, steps)
            self._progress.joined_after = steps
        scales_rates = isinstance(method.schedule, Continuous) and method.schedule.scale_lr
        if scales_rates and not world.is_attached:
            largest = largest_factor(self.topology.n, self._lr_power)
            told = scaled_rates.describe(self._optimizers, self._lr_power, largest)
            print(f"worker {world.me}: {told}", flush=True)
        self._report_status(state="ready")
        world.wait_for_start()

    def _begin_training(self, steps: int | None) -> None:
        """Bring all processes of this worker, their data and their seeds to the first step."""
        world = self.world
        model = self._inventory.model
        self._synchronise_group()
        found = self._checkpointer.found
        read = found.get("read") if found else None
        counts, resumed, read = self._group.broadcast((self._progress.counts, bool(found), read))
        self._resumed: bool = resumed
        self._progress.begin(*counts)
        world.readers.begin(model, self.steps, self._progress.planned, read)
        world.readers.before_pass = self._progress.before_pass
        if not world.is_attached:
            self._common_numbers = seeding.seed_worker(world, steps, self._own_steps)
        if self._workers > 1 and world.config.script.is_set:
            self._first_batch = FirstBatch(model)
        seeding.save_initial_model(world, self._inventory, self._own_steps)
        self._checkpointer.begin(self._session, self._progress.state)
        steps_before = self._progress.fields()["own_steps"]
        self._report_status(state="training", step=self.steps, steps_before=steps_before)
        world.stop.patient = True

    # training

    def step(self, **metrics: Any) -> None:
        """Count a local step and synchronise the model with peers; call it after each step.

        `metrics` are scalars, which are written to metrics.jsonl.

        Raises the communicator's error if it has failed, and InputError for a metric that is not a
        scalar or a change of the model that peers cannot follow.
        """
        progress = self._progress
        was_over = progress.is_over
        is_first = not self._trained
        self._trained = True
        progress.count_step()
        self.world.readers.step(self.steps)
        self._end_first_batch()
        reports = time.perf_counter() > self._reported_s + REPORT_S
        self._session.step(thorough=reports)
        written = self._metrics.step(self.steps, metrics)
        self._status["loss"] = written.get("loss", self._status.get("loss"))
        self._schedulers.publish(self.steps)
        self._checkpointer.check(self._own_steps)
        if (reports or is_first) and self._result.ended == "training" and not self._closed:
            progress.exchange()
        if reports:
            self._result.check_included()
            self._heed_finish()
            self._report_status()
            if self._result.ended == "training" and not self._closed:
                self._checkpointer.check_time(self._own_steps)
            if self._session.joined and self.world.asked_to_leave():
                self._leave_run()
        self.world.stop.heed(self._save_before_stop, self._while_waiting)
        progress.find_target()
        self._synchronise_group()
        if progress.is_over and (was_over or not progress.ends_by_itself):
            self._end_script()

    def range(self) -> Iterator[int]:
        """Yield the run's step before each step of this worker, until the run ends:

            for step in gossip.range():
                ...
                gossip.step()

        At the fastest worker that is `range(gossip.steps, steps)`. A slow one skips numbers, so
        that all end together, and all do to end by a deadline. Learning-rate schedulers follow.

        Raises ConfigError if neither the planned steps nor a deadline are known.
        """
        if not self._progress.planned and self.world.config.work.until is None:
            raise ConfigError(
                "gossip.range() does not know when to end",
                remedy="give Gossip(model, optimizer, steps=N), or launch with --for or --until",
            )
        return self._steps_of_run()

    def _steps_of_run(self) -> Iterator[int]:
        while True:
            step = self.catch_up()
            if self._progress.is_done:
                return
            yield step
            self._progress.skip_number(step)

    def catch_up(self) -> int:
        """Skip the steps by which this worker lags, as `range` does, and return `steps`.

        This is for a loop that cannot use `range`: call it before each step, until `done`.
        """
        self._progress.follows = True
        self._progress.skip()
        return self.steps

    def continue_at(self, step: int) -> None:
        """Begin at this step of the run, because the script has loaded a checkpoint of its own.

        Call it before the first step. Schedulers have to be at that step already.
        """
        if step > self.steps:
            self._progress.begin(step, self._own_steps)

    @property
    def done(self) -> bool:
        """True after the planned steps, at the deadline, or if a user has asked to finish."""
        return self._progress.is_done

    def _heed_finish(self) -> None:
        """End the training of all workers, if `decent finish` has asked for it."""
        if self._trained and self.world.asked_to_finish():
            self._session.finish()

    def _end_script(self) -> None:
        """Merge now, because the run is over and the script's loop does not know. Raises
        SystemExit, so that the script ends with exit code 0."""
        if self.steps >= (self._progress.planned or math.inf) and not self._is_overdue:
            self._is_overdue = True  # the loop may end by itself now
            return
        if self._result.ended != "training":
            return
        print(
            f"worker {self.world.me}: the run ends at step {self.steps}, so the model is merged "
            "and the rest of the script is skipped. A loop over gossip.range() ends by itself",
            flush=True,
        )
        self.merge()
        self.close()
        if self.world.folder is not None:  # further means and trainings of others do without it
            Endpoints(self.world.folder).publish(self.world.me, Endpoint(gone=ENDED_EARLY))
        raise SystemExit(0)

    def _leave_run(self) -> None:
        """Leave the run before its end, because `decent leave` has asked for it.

        What this worker has learned goes to its neighbours, and its model is saved. Raises
        SystemExit, so that the script ends with exit code 0.
        """
        self._report_status(state="leaving")
        self._checkpointer.check_time(self._own_steps, leaves=True)
        self._result.note(left_to=self._session.leave(LEAVE_S))
        self._result.ended = "left"
        with unfrozen(self._learnable):
            self._result.save_own_model(self._whole_model, self.steps)
        self.close()
        raise SystemExit(0)

    def _end_first_batch(self) -> None:
        """Note which data this worker was trained on first."""
        if self._first_batch is not None:
            self._result.note(first_batch=self._first_batch.close())
            self._first_batch = None

    def _synchronise_group(self) -> None:
        """Let the other processes of this worker take part in what rank 0 has done."""
        if self._group.is_first:
            self._group.lr_factor = self._session.lr_factor
            self._group.target = self._progress.target
            self._group.is_over = self._progress.is_over
            self._group.let_continue()
        else:
            self._group.follow()
            self._progress.target = self._group.target
            self._progress.is_over = self._group.is_over
        self._rates.set_factor(self._group.lr_factor)

    @property
    def steps(self) -> int:
        """The run's step: the steps done, also before a resumed run was interrupted. It differs
        from the calls of `step()` if this worker has skipped steps, or has read data of others."""
        return self._progress.step

    @property
    def _own_steps(self) -> int:
        """The steps that this worker has made itself."""
        return self._progress.own_steps

    @property
    def resumed(self) -> bool:
        """Whether this process resumes from a checkpoint."""
        return self._resumed

    @property
    def merged_among(self) -> list[int]:
        """The ids of the merged workers; empty before the merge."""
        return list(self._result.among)

    @property
    def waits_s(self) -> list[float]:
        """How long each `step()` has waited for the communicator; the latest ones of a long run."""
        return list(self._session.waits_s)

    def wait_ms(self) -> dict[str, float]:
        """Return the `median`, `max` and `total` of these waits in milliseconds, over the run."""
        return self._session.wait_ms()

    def keep(self, **objects: Stateful) -> None:
        """Include more objects in checkpoints, and restore them at once if the run is resumed.

        In a worker that joins a run late, learning-rate schedulers advance to where the others are.

        An object needs `state_dict()` and `load_state_dict()`. Model, optimizers and random
        generators are included already. Raises ConfigError for a name that is in use, ModelError
        for a state that cannot be stored.
        """
        self._checkpointer.keep(objects)
        self._schedulers.add(objects)
        if self._resumed:
            self._group.broadcast_states(objects)
        elif self.steps and not self._trained:  # it has joined a run that others had begun
            self._schedulers.advance(self._group.broadcast(self._schedulers.expected(self.steps)))

    def log(self, **metrics: Any) -> None:
        """Record results for the summary. Those before the first step are of the starting model.

        Before `merge()` they are results of this worker's model, and afterwards of the merged one,
        also after `close()` or the end of the `with` block, unless the script has changed the
        parameters since. Raises ModelError once the next Gossip of a run was created.
        """
        if self.world.folder is not None and self._phase is not self.world.phases[-1]:
            raise ModelError(
                "log() was called on a Gossip after the next one was created",
                remedy="record its results before that",
            )
        is_over = self._result.ended == "merged"
        merged = is_over and not (self._merged_values and self._merged_values.have_changed())
        if is_over and not merged and not self.world.is_attached:
            self._result.add_notice(CHANGED_AFTER_MERGE)
        numbers = self._metrics.log(self.steps, merged, metrics)
        self._result.record(numbers, merged)
        if not (self._trained or self._resumed or is_over):
            self._result.record_initial(numbers)
        if is_over or self._closed:
            self._write_result()

    def note(self, **fields: Any) -> None:
        """Add fields to this worker's result.json, which close() writes."""
        self._result.note(**fields)

    def plan(self, steps: int) -> None:
        """Replace the planned number of local steps, for example if batches become smaller."""
        self._progress.planned = steps
        self._result.note(planned=steps)
        self._metrics.planned = steps

    def merge(
        self,
        samples: int | None = None,
        batches: Iterable[Any] | None = None,
        forward: Callable[[nn.Module, Any], object] | None = None,
    ) -> list[int]:
        """Replace the model by the weighted mean over all running workers; return their ids.

        This is done once, at the end of the run, and waits until all workers have finished
        training. `samples` is the weight of this worker if the merge weighs by samples; it replaces
        the argument of `Gossip`. The configuration says what happens to buffers. Norm statistics
        are measured again if `batches` of local data are given, and averaged otherwise. If a batch
        is not the input of the model, give `forward(model, batch)` too.

        In a process that `decent` did not launch, the mean is taken over the process group of
        torch.distributed, if there is one. If the merge is "apart", the model stays as it is and
        nothing waits.

        After a `with` block that has merged, this returns the ids of the workers merged then.

        Raises RuntimeFault if no other worker is left, or if the others have merged without this
        one.
        """
        if self._merged_on_exit:
            if samples is None and batches is None:
                return self.merged_among
            self._session.restore_model()
            self._result.ended = "training"
            self._merged_on_exit = False
        self.world.readers.end()
        self._rates.close()
        if not self._group.is_first:
            self._group.follow()
            self._result.set_merged(self._group.broadcast(), self._apart)
            return self.merged_among

        weight = self._merge.weight(self._samples if samples is None else samples)
        self._result.note(weight=weight)
        self._progress.end()
        self._result.note(**self._session.end_training())
        self._result.check_included()
        model = self._whole_model
        with unfrozen(self._learnable):
            saves = self._session.saves_own_model
            self._result.begin_merge(model, self.steps, saves)
            if self._session.joined:
                self._report_status(state="merging")
            keep_own = partial(self._result.save_own_model, model, self.steps)
            among = self._session.merge(weight, keep_own if saves else lambda: None)
            self._result.set_merged(among, self._apart)
            if self._session.merged_weight is not None:  # 0 if this model was left out
                weight = self._session.merged_weight
                self._result.note(weight=weight)
            self._result.note(**self._progress.data_seen(), **self._progress.data_identity())
            if not self._apart:
                if self.world.ranks > 1:
                    batches = None
                base = self._frozen.unchanged().keys()
                replica = Replica(model, weight, batches, forward, base)
                self._result.finish_merge(
                    [replica],
                    self.world.config.merge,
                    self._mean_of_one,
                    self._session.factors_off,
                )
        self._merged_values = SomeValues(self._learnable)
        self._group.let_continue()
        self._group.broadcast(self.merged_among)
        self._write_result()  # not only in close(): some scripts end with os._exit()
        phases.show_alive(self.world)
        return self.merged_among

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Let the model have the workers' common parameters, to evaluate or save it:

            with gossip.averaged():
                accuracy = evaluate(model)

        These are the common model of continuous means, or the result of the last outer step.
        Changes to the model in the block are lost.

        Raises ConfigError if the run has neither.
        """
        with self._session.averaged():
            yield

    def mean(self, vector: Vector, weight: float = 1.0) -> Vector:
        """Return the weighted mean of any `vector` [d] over all merged workers.

        All of them must call it, in the same order. Raises ModelError before `merge()`, and
        RuntimeFault if another worker has ended without calling it.
        """
        if self.world.is_baseline:
            return np.asarray(vector)
        if self._result.ended == "apart":
            raise ModelError(
                "mean() has no workers to average over: these are kept apart, and never merged"
            )
        if self._result.ended != "merged":
            raise ModelError("mean() was called before merge()", remedy="call merge() first")
        mean = None
        if self._group.is_first:
            mean = self._session.mean(vector, weight)
            self._session.check_complete_mean()
        return np.asarray(self._group.broadcast(mean))

    def _mean_of_one(self, vectors: Iterable[Vector], weights: Sequence[float]) -> Vector:
        """Return the mean over all workers, given the vector and weight of this one."""
        [vector] = vectors
        [weight] = weights
        return self._session.mean(vector, weight)

    def close(self) -> dict[str, Any]:
        """End the communicator; return its final statistics. Further calls only return them."""
        if os.getpid() != self._pid or self._closed:
            return self._stats
        self._closed = True
        self.world.readers.end()
        self._rates.close()
        atexit.unregister(self.close)
        try:
            if self._result.ended == "training":  # perhaps because this process has to stop
                self.world.stop.expect_after(sys.exception())
                self.world.stop.heed(self._save_before_stop, self._while_waiting)
                self._save_unmerged()
            elif self._result.ended == "merging" and not self._session.saves_own_model:
                self._save_unmerged()
        finally:
            self.world.stop.patient = False
            self._end_first_batch()
            if self._common_numbers is not None:
                seeding.set_cpu_states(self._common_numbers)
            self._checkpointer.close()
            self._stats = self._session.close()
            self._metrics.close()
            self._write_result()
            self._phase.ended = self._result.ended in ("merged", "apart")
        return self._stats

    def __enter__(self) -> Gossip:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        try:
            unmerged = self._result.ended == "training" and not self._closed
            if error is None and unmerged and os.getpid() == self._pid:
                self._session.remember_model()
                self.merge()
                self._merged_on_exit = True
        finally:
            self.close()

    def _while_waiting(self) -> None:
        """Do what is due while this process waits for its communicator."""
        self._result.check_included()
        self._report_status()
        self._heed_finish()
        self._checkpointer.check(self._own_steps)
        self.world.stop.heed(self._save_before_stop, self._while_waiting)

    def _save_before_stop(self) -> None:
        """Save a checkpoint, or at least the model, because this process was asked to stop.

        The next report, and none before, says that everything is saved.
        """
        self._report_status(state="keeping")
        try:
            if not self._checkpointer.take(self._own_steps):
                self._session.sync()
                with unfrozen(self._learnable):
                    self._result.save_own_model(self._whole_model, self.steps)
        finally:
            self._status["state"] = "kept"

    def _save_unmerged(self) -> None:
        """Save this worker's own model if the script ends without a merge."""
        if not self._trained or not self._group.is_first:
            return
        if self.world.stop.leave:  # the model is in the checkpoint
            return
        with suppress(RuntimeFault):  # the launcher has ended
            self._report_status(state="keeping")
        whole = self._whole_model is self._inventory.model
        with unfrozen(self._learnable):
            self._result.save_unmerged_model(self._inventory.model, self.steps, whole)

    def _write_result(self) -> None:
        result = self._result.write(
            steps=self.steps,
            **self._progress.fields(),
            loss=self._status.get("loss"),
            stats=self._stats,
            checkpoints=self._checkpointer.report(),
            wait_ms=self._session.wait_ms(),
            notes=[*self._session.notes],
        )
        self.world.report({"phase": self.world.phase, "result": result})

    def _report_status(self, **news: Any) -> None:
        """Report the status of this worker to the launcher."""
        self._reported_s = time.perf_counter()
        self._status |= cast(Status, news) | self._session.status()
        if self._trained:
            self._status |= cast(Status, {"step": self.steps, **self._progress.fields()})
            self._status["batch_size"] = self._progress.batch_size
        self.world.report({"steps": self._progress.planned, **self._status})
