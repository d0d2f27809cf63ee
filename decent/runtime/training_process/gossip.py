"""`Gossip`, through which a training script takes part in a decentralised run.

A separate communicator process talks to the peers, and `step()` runs the jobs that it has queued
for the model. A step may wait briefly for its exchanges (`exchange.wait`), and sites with private
data wait for each other. In a script that runs alone, without `decent launch` and without a
topology, `Gossip` changes nothing and costs nothing.

`lifecycle` has the code behind its methods.
"""

import atexit
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from numbers import Integral
from typing import Any

import numpy as np
from torch import nn
from torch.optim import Optimizer

from decent.config import Config
from decent.config.averaging import Averaging
from decent.dynamics import Dynamics
from decent.errors import ConfigError, ModelError
from decent.files.worker_log import say
from decent.learning.optimizer import unwrap_optimizers
from decent.merge import Merge
from decent.model.inventory import inspect_model
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.training_process import phases, preparing
from decent.runtime.training_process.checkpointer import Stateful
from decent.runtime.training_process.lifecycle import shutdown, start
from decent.runtime.training_process.lifecycle.control import StopRequestPoller
from decent.runtime.training_process.lifecycle.exact_means import EXACT_MEANS, would_spoil_values
from decent.runtime.training_process.lifecycle.merger import Merger
from decent.runtime.training_process.lifecycle.reporter import Reporter
from decent.runtime.training_process.lifecycle.schedule_copy import ScheduleCopy
from decent.runtime.training_process.lifecycle.state import WorkerSettings, WorkerState
from decent.runtime.training_process.method import ExchangeMethod, choose_merge, choose_method
from decent.runtime.training_process.metrics import metrics_as_numbers
from decent.runtime.training_process.session import Session
from decent.runtime.world import World, resolve
from decent.schedule import is_own
from decent.topology import Topology

Vector = np.ndarray[Any, Any]
ENDED_EARLY = "the run has ended before its script"
CHANGED_AFTER_MERGE = (
    "the script has changed the parameters after the merge, for example by loading a checkpoint. "
    "So its later results are shown as those of a worker's own model"
)
REPORT_S = 0.2
"""the minimum time between two reports to the launcher"""


class Gossip:
    """Lets `model` take part in a decentralised run while `optimizer` trains it.

    `optimizer` is an optimizer of torch.optim, a list of them, or an object that wraps one.

    The averaging, topology, schedule, dynamics and merge come from `decent launch`, unless they are
    given here: "all", "gossip", "local-sgd", "diloco", "once" or "pairs"; a `Topology`; a schedule
    as a name, an object or a generator function; dynamics and merge as a name or an object. `steps`
    is the planned number of steps, by which all workers end together (see `range`). `samples` is
    the weight of this worker if the merge weighs by samples. `batch_size` is the number of samples
    in a step; give it if machines differ in it, and the data do not come from a loader of
    `decent.shard`.

    By default, each worker sends its compressed changes to all others after its steps. A topology,
    or a schedule or dynamics for pairs, makes them average in pairs unless `averaging` is set.

    Use it as a context manager: the end of the block merges, unless merge() was called before or an
    exception ends the block. A worker that ends without a merge saves its own model in its folder.
    After the merge and close(), a script may train again with another Gossip.

    Raises InputError for unusable arguments, such as a model without float parameters or a topology
    with another number of workers; and PeerRefused if a neighbour belongs to another run or has
    another model.
    """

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
        world, self.topology = resolve(world, topology, steps)
        inventory = inspect_model(model)
        self._phase = world.add_gossip()
        optimizers = unwrap_optimizers(optimizer)
        chosen_merge = choose_merge(world.config, merge)
        method = self._choose_method(world.config, averaging, topology, schedule, dynamics)
        if self.topology.n > 1 and would_spoil_values(method, optimizers, world):
            say(f"worker {world.me}: a parameter is tiny or huge, so the means are exact")
            averaging = "local-sgd"
            method = choose_method(world.config.with_arguments(EXACT_MEANS))
        if topology is None and averaging is not None and self.topology.n > 1:
            topology = method.config.make_topology(steps)  # a method has its own graph and rate
            self.topology = topology
        settings = WorkerSettings(
            topology=self.topology,
            method=method,
            merge=chosen_merge,
            apart=world.trains_in_isolation(chosen_merge, method.schedule),
            samples=samples,
            planned=steps or world.steps,
            batch_size=int(batch_size or 0),
        )
        self.world = phases.begin(world, self._phase.number, settings.workers)

        self._state = WorkerState(self.world, settings, inventory, optimizers, self._while_waiting)
        self._reporter = Reporter(self._state, has_own_topology=topology is not None)
        self._control = StopRequestPoller(self._state, self._reporter, self.close)
        self._merger = Merger(self._state, self._reporter)
        self._is_overdue = False
        """whether step() was called after the run had ended at its last planned step"""
        atexit.register(self.close)

        self._restore_checkpoint()
        self._own_schedule: ScheduleCopy | None = None
        if settings.workers > 1 and self._state.group.is_first:
            start.join_peers(self._state, self._reporter, self._while_waiting)
            if is_own(method.schedule):
                self._own_schedule = ScheduleCopy(method.schedule)
        start.begin_training(self._state, self._reporter, steps)

    def step(self, **metrics: Any) -> None:
        """Count a local step and synchronise the model with peers; call it after each step.

        `metrics` are scalars, which are written to metrics.jsonl. A schedule has them as `values`.

        Raises the communicator's error if it has failed, and InputError for a metric that is not a
        scalar or a change of the model that peers cannot follow.
        """
        state = self._state
        progress = state.progress
        was_over = progress.is_over
        is_first = not state.has_stepped
        state.has_stepped = True
        progress.count_step()
        self.world.readers.step(self.steps)
        if not self.world.is_attached:  # whose script counts its own steps
            state.recorder.on_step(self.steps)
        reports = time.perf_counter() > self._reporter.sent_s + REPORT_S
        if is_first:
            start.check_privacy(state)
        if self._own_schedule and state.is_training and not self.world.has_privacy:
            state.session.tell_values(metrics_as_numbers(metrics))
            if warning := self._own_schedule.warning_after_step():
                say(f"worker {self.world.me}: {warning}")
                state.result.add_notice(warning)
        state.end_step(thorough=reports)
        written = state.metrics.step(self.steps, metrics)
        if not self.world.has_privacy:  # the launcher would tell the other machines
            self._reporter.status["loss"] = written.get("loss", self._reporter.status.get("loss"))
        state.schedulers.publish(self.steps)
        state.checkpointer.check(progress.own_steps)
        if (reports or is_first) and state.is_training:
            progress.exchange_data_positions()
        if reports:
            self._control.poll_after_step()
        self._control.stop_if_asked()
        progress.find_target()
        state.exchange_moments()
        state.synchronise_group()
        if progress.is_over and (was_over or not progress.loop_stops_with_run):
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
        if not self._state.progress.planned and self.world.config.work.until is None:
            raise ConfigError(
                "gossip.range() does not know when to end",
                remedy="give Gossip(model, optimizer, steps=N), or launch with --for or --until",
            )
        return self._steps_of_run()

    def _steps_of_run(self) -> Iterator[int]:
        while True:
            step = self.catch_up()
            if self._state.progress.is_done:
                return
            yield step
            self._state.progress.advance_past_step(step)

    def catch_up(self) -> int:
        """Skip the steps by which this worker lags behind the run, and return the new step.

        This is for a loop that cannot use `range`: call it before each step, until `done`.
        """
        self._state.progress.follows = True
        self._state.progress.skip()
        return self.steps

    def continue_at(self, step: int) -> None:
        """Begin at this step of the run, because the script has loaded a checkpoint of its own.

        Call it before the first step. Schedulers have to be at that step already.
        """
        if step > self.steps:
            self._state.progress.begin(step, self._state.progress.own_steps)

    @property
    def done(self) -> bool:
        """True after the planned steps, at the deadline, or if a user has asked to finish."""
        return self._state.progress.is_done

    @property
    def steps(self) -> int:
        """The number of steps that the run has done, including those before it was resumed.

        It differs from the calls of `step()` if this worker has skipped steps, or has read data of
        others.
        """
        return self._state.progress.step

    @property
    def resumed(self) -> bool:
        """Whether this process resumes from a checkpoint."""
        return self._state.resumed

    @property
    def merged_among(self) -> list[int]:
        """The ids of the workers whose models went into the final average; empty before it."""
        return list(self._state.result.among)

    @property
    def waits_s(self) -> list[float]:
        """How long each step has spent on the exchange's arithmetic; the latest of a long run."""
        return list(self._session.waits.latest_s)

    def wait_ms(self) -> dict[str, float]:
        """Return the `median`, `max` and `total` of `waits_s`, in ms."""
        return self._session.waits.summary_ms()

    def keep(self, **objects: Stateful) -> None:
        """Include more objects in checkpoints, and restore them at once if the run is resumed.

        In a worker that joins a run late, learning-rate schedulers advance to where the others are.

        An object needs `state_dict()` and `load_state_dict()`. Model, optimizers and random
        generators are included already. Raises ConfigError for a name that is in use, ModelError
        for a state that cannot be stored.
        """
        state = self._state
        state.checkpointer.register_objects(objects)
        state.schedulers.add(objects)
        if state.resumed:
            state.group.broadcast_states(objects)
        elif self.steps and not state.has_stepped:  # it has joined a run that others had begun
            state.schedulers.advance(
                state.group.broadcast(state.schedulers.expected_step_counts(self.steps))
            )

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
        state = self._state
        is_over = state.result.ended == "merged"
        merged = is_over and not state.recorder.has_model_changed()
        if is_over and not merged and not self.world.is_attached:
            state.result.add_notice(CHANGED_AFTER_MERGE)
        numbers = state.metrics.log(self.steps, merged, metrics)
        if merged:
            state.recorder.record_merged(numbers)
        else:  # after the merge, the script may have loaded a model of any step
            state.result.record_metrics(numbers, is_merged=False)
            state.result.record_step(numbers, None if is_over else self.steps)
        if not (state.has_stepped or state.resumed or is_over):
            state.result.record_initial(numbers)
        if is_over or state.is_closed:
            self._reporter.write_result()

    def note(self, **fields: Any) -> None:
        """Add fields to this worker's result.json, which close() writes."""
        self._state.result.add_fields(**fields)

    def plan(self, steps: int) -> None:
        """Replace the planned number of local steps, for example if batches become smaller."""
        self._state.progress.planned = steps
        self._state.result.add_fields(planned=steps)
        self._state.metrics.planned = steps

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
        with preparing.outside_turn():
            self._merger.merge(samples, batches, forward)
        return self.merged_among

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the workers' averaged parameters during the block, to evaluate or save them:

            with gossip.averaged():
                accuracy = evaluate(model)

        These are the common model of the default method, or the result of the last outer step. With
        gossip, this worker waits for a mean of all models; the others need not ask for it. Changes
        to the model in the block are lost.

        Raises ConfigError if workers average in `pairs`, each at its own pace.
        """
        with self._session.averaged():
            self._state.recorder.is_averaged = True
            yield

    def mean(self, vector: Vector, weight: float = 1.0) -> Vector:
        """Return the weighted mean of any `vector` [d] over all merged workers.

        All of them must call it, in the same order. Raises ModelError before `merge()`, and
        RuntimeFault if another worker has ended without calling it.
        """
        return self._merger.mean(vector, weight)

    def close(self) -> dict[str, Any]:
        """End the communicator; return its final statistics. Further calls only return them."""
        state = self._state
        if os.getpid() != state.pid or state.is_closed:
            return self._reporter.stats
        state.is_closed = True
        state.recorder.is_closed = True
        self.world.readers.end()
        state.release_optimizers()
        atexit.unregister(self.close)
        try:
            shutdown.save_unfinished_work(state, self._reporter, self._control)
        finally:
            shutdown.release_resources(state, self._reporter)
            self._phase.ended = state.result.ended in ("merged", "apart")
        return self._reporter.stats

    def __enter__(self) -> Gossip:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        try:
            if error is None and self._state.is_training and os.getpid() == self._state.pid:
                self._merger.merge_on_exit(self.merge)
        finally:
            self.close()

    @property
    def _session(self) -> Session:
        return self._state.session

    def _while_waiting(self) -> None:
        self._control.poll_while_waiting()

    # subclasses override these

    def _choose_method(self, config: Config, *arguments: Any) -> ExchangeMethod:
        """Return how to average, given the `arguments` averaging, topology, schedule, dynamics."""
        return choose_method(config, *arguments)

    def _restore_checkpoint(self) -> None:
        """Load the checkpoint, if this process resumes from one."""
        self._state.restore_checkpoint()

    def _end_script(self) -> None:
        """Do the final merge and raise SystemExit(0), if the script trains past the run's end."""
        if self.steps >= (self._state.progress.planned or math.inf) and not self._is_overdue:
            self._is_overdue = True  # the loop may end by itself now
            return
        if self._state.result.ended != "training":
            return
        say(
            f"worker {self.world.me}: the run ends at step {self.steps}, so the model is merged "
            "and the rest of the script is skipped. A loop over gossip.range() ends by itself"
        )
        self.merge()
        self.close()
        if self.world.folder is not None:  # further means and trainings of others do without it
            Endpoints(self.world.folder).publish(self.world.me, Endpoint(gone=ENDED_EARLY))
        raise SystemExit(0)
