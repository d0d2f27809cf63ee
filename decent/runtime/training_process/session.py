"""How a training process takes part in a run: alone, in a process group, or with peers.

`Session` is for a worker without peers, which costs nothing, and for the ranks of an existing
process group of torch.distributed, over which it takes means. `PeerSession` is for a worker that
exchanges with peers through a communicator process.
"""

from __future__ import annotations

import copy
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar, cast

import msgspec
import numpy as np
import torch
from torch import distributed, nn
from torch.optim import Optimizer

from decent.dynamics import system_on, with_schedule
from decent.dynamics.outer import ANCHOR
from decent.errors import ConfigError, ModelError, RuntimeFault
from decent.files.records import Status
from decent.files.worker_log import say
from decent.learning import disagreement
from decent.learning.optimizer import check_step_size
from decent.model.inventory import ParameterInventory
from decent.model.run_adapters import has_adapters, merge_adapters
from decent.model.vector import Layout, load_vector, to_vector
from decent.runtime.data.leases import Neighbour
from decent.runtime.shared.communicator_process import CommunicatorProcess, CommunicatorSpec
from decent.runtime.shared.endpoints import Endpoints
from decent.runtime.shared.locks import TrainingLock, TurnCounter
from decent.runtime.shared.waiting import IF_STUCK, Reminder
from decent.runtime.training_process import async_model_sync, common_start
from decent.runtime.training_process.async_model_sync import AsyncModelSync
from decent.runtime.training_process.method import ExchangeMethod
from decent.runtime.training_process.model_sync import (
    ATTACHED_SHARE,
    ModelSync,
    ParameterAccess,
)
from decent.runtime.training_process.optimizer_hooks import OptimizerHooks
from decent.runtime.world import World
from decent.schedule import Continuous
from decent.system.resources import cores
from decent.topology import Topology
from decent.transport import configured
from decent.worker import CheckpointSpan, Limits
from decent.worker.continuous.sender import NOTABLY_UNSENT
from decent.worker.ledger.probes import RandomProjections, StepMeter
from decent.worker.memos import ReceivedMemo
from decent.worker.wire import messages as m

Vector = np.ndarray[Any, Any]
T = TypeVar("T")
ANSWER_S = 30.0
"""how long the communicator may take to answer, beyond what it waits for itself"""
PUBLISHED_S = 3.0
"""within this time all machines know that a worker has failed"""
MANY_STEPS = 20
"""local steps after which a worker is expected to have changed its model, and to have sent that"""
SPARING = 0.2
"""the effort of a communicator that takes its time from a script which should end sooner"""
LEAST_EFFORT = 0.04
"""of such a communicator, for each thread that trains on the CPU"""
LEAD = 8
"""steps by which training may be ahead of the work that its communicator has to do"""
LEAD_WAIT_S = 0.02
"""the longest wait of a step that is further ahead"""
POLL_S = 0.0005
COPY_S = 5.0
"""time in which the parameters of any model reach the communicator"""


class Session:
    """The session of a worker that trains without a communicator; the base of `PeerSession`.

    Means are taken over the process group of torch.distributed, if there is one and this worker
    `uses_process_group`.
    """

    joined = False
    """whether a communicator exchanges the parameters with peers"""
    waits_s: Iterable[float] = ()
    """how long each of the latest steps waited for the communicator"""
    wait_ms: Callable[[], dict[str, float]] = dict
    notes: Sequence[str] = ()
    """warnings about parameters and optimizers"""
    pid: int | None = None
    """the process id of the communicator"""
    factors_off: float | None = None
    """how far the mean factors of low-rank adapters were off (see `run_adapters`)"""
    saves_own_model = True
    """whether this worker's own model is saved before the merge"""
    merged_weight: float | None = None
    """this worker's weight in the merge, if a communicator has decided it"""
    joined_at = 0
    """the run's step when this worker was ready"""

    def __init__(self, world: World, model: nn.Module, uses_process_group: bool = True) -> None:
        self._model = model
        self._me = world.me
        self._is_finishing = False
        self._unmerged: dict[str, Any] | None = None
        exists = distributed.is_available() and distributed.is_initialized()
        self._grouped = uses_process_group and exists
        if self._grouped and world.n > 1:  # all begin with the parameters of rank 0
            load_vector(model, self.mean(to_vector(model), float(world.me == 0)))

    @property
    def lr_factor(self) -> float:
        """The factor for the learning rates in the next step."""
        return 1.0

    @property
    def leader_progress(self) -> float:
        """The fraction of its planned steps that the most advanced peer has done."""
        return 0.0

    @property
    def is_finishing(self) -> bool:
        """Whether a user has asked to end the run now, at any worker."""
        return self._is_finishing

    def tell_values(self, values: Mapping[str, float]) -> None:
        """Give the schedule the numbers of the step that is counted next."""

    def finish(self) -> None:
        """Ask all workers to end their training now."""
        self._is_finishing = True

    def tell_progress(self, training: m.Training, at_once: bool) -> bool:
        """Send the progress to the communicator without blocking. Return whether it was sent."""
        return True

    def neighbours(self, wait_s: float | None) -> tuple[m.Progress, dict[int, Neighbour]] | None:
        """Return this worker's progress report and its peers' status; None on a timeout.

        After a timeout, a later call returns the answer.
        """
        return None

    def step(self, thorough: bool) -> None:
        """Count a local step. With `thorough`, check model and communicator too."""

    def sync(self) -> None:
        """Synchronise the model with the parameter vector that is exchanged with peers."""

    def end_training(self) -> dict[str, Any]:
        """Synchronise the model after the last step, and return warnings for result.json.

        There are some if this worker has not sent what it has learned, or has learned nothing.
        """
        return {}

    def checkpoint_step(self, last: int, every: int) -> float:
        """Return the step after which the next checkpoint is due, given the `last` one."""
        return last + every if every else math.inf

    def checkpoint(
        self, copy: Callable[[], T], last: CheckpointSpan
    ) -> tuple[T, CheckpointSpan | None]:
        """Snapshot the training state with `copy`, while the communicator snapshots its own.

        Return what `copy` returns, and the name of the checkpoint. The name is None, and there is
        no checkpoint, if the merge has begun.
        """
        return copy(), CheckpointSpan(last.cut, last.cut + 1)

    def merge(self, weight: float, keep_own: Callable[[], None]) -> list[int]:
        """Replace the model by the weighted mean over all workers; return their ids.

        `keep_own` is called when the model is what this worker contributes.
        """
        if not self._grouped:
            return [self._me]
        own = to_vector(self._model)
        merged = self._with_adapters(Layout.of(self._model), self.mean(own, weight), own, weight)
        load_vector(self._model, merged)
        return list(range(distributed.get_world_size()))

    def _with_adapters(self, layout: Layout, merged: Vector, own: Vector, weight: float) -> Vector:
        """Return `merged` with its LoRA factors set to represent the workers' mean weight update.

        `own` is what this worker has contributed to it.
        """

        def mean(vectors: Sequence[Vector]) -> Vector:
            [vector] = vectors
            return self.low_precision_mean(vector, weight)

        merged, self.factors_off = merge_adapters(layout, merged, [own], mean)
        return merged

    def leave(self, within_s: float) -> list[int]:
        """Exchange once more with each neighbour, because this worker leaves before the merge.

        Return the neighbours that were reached within this time.
        """
        return []

    def remember_model(self) -> None:
        """Keep a copy of the model for `restore_model`."""
        if self._grouped:  # otherwise a merge does not change the parameters
            self._unmerged = copy.deepcopy(self._model.state_dict())

    def restore_model(self) -> None:
        """Restore the model from before the merge, so that it can be merged with other weights.

        Raises ModelError if a communicator has done the merge, because it has ended.
        """
        if self._unmerged is not None:
            self._model.load_state_dict(self._unmerged)
            self._unmerged = None

    def begin_measurements(self) -> None:
        """Leave all further means out of this worker's traffic. All workers have to call it."""

    def check_complete_mean(self) -> None:
        """Raise RuntimeFault if a worker exited without taking part in the last `mean` call."""

    def mean(self, vector: Vector, weight: float) -> Vector:
        """Return the weighted mean of `vector` over all merged workers."""
        if not self._grouped:
            return vector
        total = torch.cat([torch.from_numpy(vector) * weight, torch.tensor([weight], device="cpu")])
        if distributed.get_backend() == "nccl":  # which needs GPU memory
            total = total.cuda()
        distributed.all_reduce(total)
        result: Vector = (total[:-1] / total[-1]).cpu().numpy()
        return result

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Load the workers' averaged parameters during the block (see `Gossip.averaged`)."""
        yield

    def low_precision_mean(self, vector: Vector, weight: float) -> Vector:
        """Average `vector` over the workers in model precision, at half the traffic of `mean`."""
        return self.mean(vector, weight)

    def status(self) -> Status:
        """Return the communicator's counters, for the worker's status report."""
        return {}

    def close(self) -> dict[str, Any]:
        """End the communicator; return its final statistics."""
        return {}


class PeerSession(Session):
    """The session of a worker that exchanges parameters with peers through a communicator.

    `spec` names the neighbours, and `steps` is the number of local steps done so far.

    `meanwhile` is called repeatedly while this process waits. `access` is described in `ModelSync`.
    """

    joined = True

    def __init__(
        self,
        world: World,
        spec: CommunicatorSpec,
        inventory: ParameterInventory,
        optimizers: list[Optimizer],
        steps: int,
        meanwhile: Callable[[], None],
        access: ParameterAccess | None = None,
    ) -> None:
        check_step_size(spec.dynamics, optimizers)
        system = system_on(with_schedule(spec.dynamics, spec.schedule), spec.topology)
        has_residual = bool(system.residual.any())
        if has_residual and access is not None:
            raise ConfigError(
                f"dynamics {spec.dynamics.name!r} changes gradients, which is not possible if "
                "several processes train a worker",
                remedy="use other dynamics, such as a2cid2",
            )
        self._world = world
        self._model = inventory.model
        self._is_finishing = False
        self._training = m.Training()
        self._meanwhile = meanwhile
        self.overlap_s = 0.0
        """the time in each step that the host and a GPU work in parallel, unless it waits"""
        self._copying_s = deque[float](maxlen=3)
        """what the latest waits for peers have cost in copies of the model"""
        self._has_asked = False
        """whether an answer about the neighbours is under way"""
        self._has_common_model = False
        """whether `take_common_model` has replaced this worker's own model"""
        self._rounds = 0
        """the round of the next mean"""
        self._merged = set[int]()
        """the workers in the merge"""
        self._began_s = 0.0
        """when training began, in seconds of the trace"""
        self._first_step = steps
        """the local steps before it began in this process"""
        self._averaged = set[int]()
        """the workers in the last mean"""
        self._shared = shared = spec.shared_state()
        self._strides: StepMeter | None = None
        if spec.audited_chunks is not None:
            self._strides = StepMeter(
                shared.state[0],
                spec.settings.limits.chunk,
                spec.audited_chunks,
                RandomProjections(spec.settings.seed),
                shared.step_sums,
            )
        inside = TurnCounter(shared) if spec.record else self._strides
        self._lock = TrainingLock(shared.fd, inside)
        every_step = spec.record or has_residual
        self._model_sync = self._make_model_sync(inventory, access, every_step)
        if world.is_attached:
            self._model_sync.max_share = ATTACHED_SHARE
            if len(optimizers) == 1:
                self._model_sync.use_one_pass()
        self._is_continuous = isinstance(spec.schedule, Continuous)
        # With continuous means it is nearly the merged model, and a large one takes long to write.
        is_large = shared.state[0].nbytes > configured.WHOLE_MERGE_BYTES[False]
        self.saves_own_model = not (self._is_continuous and is_large)
        uses_writes = system.at_means or self._is_continuous
        if uses_writes and not spec.record:  # a replay could not repeat when they are seen
            self._model_sync.watch_writes()
        self._hooks = OptimizerHooks(
            inventory,
            optimizers,
            self._model_sync,
            shared,
            self._lock,
            has_residual,
            warns=not world.is_attached,
        )
        self.waits_s = self._lock.waits_s
        self.wait_ms = self._lock.wait_ms
        self.notes = self._hooks.notes

        # The communicator loads and times its kernels while the models are compared.
        undecided = replace(spec, adopts=None)
        self._communicator = CommunicatorProcess(undecided, shared, meanwhile, world.lock)
        try:
            comparison = common_start.compare_with_first_worker(
                world, inventory, disagreement.describe_setup(optimizers), shared, meanwhile
            )
            shared.state[1:] = spec.dynamics.initial(shared.state[0])[1:]
        except BaseException:
            self._communicator.close()
            raise
        self.warnings = [
            *comparison.warnings,
            *disagreement.find_outside_parameters(inventory, optimizers),
        ]
        """about ways in which the workers do not train the same"""
        self._spec = replace(spec, adopts=comparison.adopts)
        shared.begin(steps)
        self._communicator.send(do="begin", adopts=comparison.adopts)
        self.pid = self._communicator.pid
        self._hooks.register()

    def _make_model_sync(
        self, inventory: ParameterInventory, access: ParameterAccess | None, every_step: bool
    ) -> ModelSync:
        copies = async_model_sync.copies_for(inventory, access is not None)
        if copies is None:
            return ModelSync(inventory, self._shared, self._lock_part, access, every_step)
        every_step = every_step or access is not None  # other processes do not see the demand
        return AsyncModelSync(
            inventory, self._shared, self._lock_part, copies, access, every_step=every_step
        )

    @contextmanager
    def _lock_part(self, span: slice) -> Iterator[None]:
        """Hold the lock while only this part of the vector changes."""
        if self._strides is None:
            with self._lock:
                yield
        else:
            with self._lock.holding_lock_only(), self._strides.restrict_to(span):
                yield

    def _copy_to_model(self) -> None:
        """Copy the vector, which the communicator has changed, to the model."""
        with self._lock.holding_lock_only():
            self._model_sync.copy_to_model()

    def start(self) -> int:
        """Wait for the neighbours; return the number of local steps done so far.

        A worker that rejoins without a checkpoint takes that number from a neighbour.
        """
        patience_s = self._spec.settings.limits.start_s + ANSWER_S
        if self._spec.rejoins or self._spec.adopts:  # a large model may take long to arrive
            patience_s = math.inf
        ready = self._communicator.wait_for("ready", patience_s)
        steps: int = ready["steps"]
        self.joined_at = ready["step"]
        self._began_s = self._now_s()
        self._first_step = steps
        self._shared.begin(steps)
        if self._world.span is not None or self._world.rejoins or self._spec.adopts:
            self._copy_to_model()
        if self._spec.adopts:
            say(
                f"worker {self._world.me}: its initial parameters differed from worker 0's, which "
                'replace them (init = "own" keeps each worker\'s)'
            )
        return steps

    @property
    def lr_factor(self) -> float:
        return self._model_sync.lr_factor

    @property
    def leader_progress(self) -> float:
        return self._shared.leader_progress

    @property
    def is_finishing(self) -> bool:
        return self._is_finishing or bool(self._shared.finishing)

    def tell_values(self, values: Mapping[str, float]) -> None:
        self._communicator.try_send(do="values", values=values)

    def finish(self) -> None:
        self._is_finishing = True
        self._communicator.send(do="finish")

    def tell_progress(self, training: m.Training, at_once: bool) -> bool:
        self._training = training
        return self._communicator.try_send(do="progress", training=training, at_once=at_once)

    def neighbours(self, wait_s: float | None) -> tuple[m.Progress, dict[int, Neighbour]] | None:
        communicator = self._communicator
        if self._has_asked and wait_s is None:  # that answer may be old
            communicator.wait_for("peers")
            self._has_asked = False
        answer: dict[str, Any] | None
        if wait_s is None:
            communicator.send(do="peers")
            answer = communicator.wait_for("peers")
        else:
            self._has_asked = self._has_asked or communicator.try_send(do="peers")
            answer = communicator.receive_message("peers", wait_s)
        if answer is None:
            return None
        self._has_asked = False
        return msgspec.convert(
            (answer["own"], answer["peers"]), tuple[m.Progress, dict[int, Neighbour]]
        )

    def step(self, thorough: bool) -> None:
        self.restore_own_changes()
        if self.waits_for_peers:
            self._step_with_peers(thorough)
        else:
            self._model_sync.step(thorough)
            self._count_step()
            if self._spec.settings.limits.keeps_ratio:
                self._wait_for_exchanges()
        if not self._world.is_attached:  # whose workers keep together by `worker.parts`
            self._wait_for_communicator()
        if thorough:
            self._communicator.check()

    def _count_step(self) -> None:
        self._hooks.count_step()
        self._shared.pause_us = 1e6 * (min(self._copying_s, default=0.0) + self.overlap_s)
        if self._shared.count_step(self._now_s()):
            self._communicator.wake()

    @property
    def mixed_workers(self) -> int:
        """The number of workers that share the noise of a step (see `MixingMeter`)."""
        return max(1, self._shared.mixed_workers)

    @property
    def waits_for_peers(self) -> bool:
        """True if the current step will wait for its exchanges (see `worker.step_wait`)."""
        return self._shared.wait_us > 0 and self._model_sync.can_hand_over

    def _step_with_peers(self, thorough: bool) -> None:
        """End a step, and give the model the result of its exchanges if that comes in time."""
        shared = self._shared
        if thorough:
            self._model_sync.check()
        copying_s = self._model_sync.hand_over_step()
        self._count_step()
        self._wait_for_exchanges()
        start_s = time.perf_counter()
        if shared.mixed_step == shared.steps:
            self._copy_to_model()
        self._copying_s.append(copying_s + time.perf_counter() - start_s)

    def _wait_for_exchanges(self) -> None:
        shared = self._shared
        start_s = time.perf_counter()
        while shared.mixed_step != shared.steps:
            if time.perf_counter() > start_s + 1e-6 * shared.wait_us:  # 0 if nobody is awaited
                break
            time.sleep(POLL_S)

    def _wait_for_communicator(self) -> None:
        """Keep very short steps from outrunning a communicator that waits for a core."""
        until_s = time.perf_counter() + LEAD_WAIT_S
        while self._shared.steps - self._shared.wake_step > LEAD and time.perf_counter() < until_s:
            time.sleep(POLL_S)

    def sync(self) -> None:
        self._model_sync.sync()

    def end_training(self) -> dict[str, Any]:
        steps = self._shared.steps - self._first_step
        copied = max(0, self._model_sync.copied_step - self._first_step)
        shared = self._shared.counters()["shared_steps"] - self._first_step
        self._model_sync.sync()
        if not self._model_sync.model_changed:
            is_expected = steps >= MANY_STEPS and self._world.config.script.is_set
            return {"unchanged": True} if is_expected else {}
        lacking_s = (self._now_s() - self._began_s) * (shared - copied) / max(1, steps)
        if shared - copied > max(MANY_STEPS, steps / 2) and lacking_s > COPY_S:
            return {"stale_since": copied and copied + self._first_step}
        return {}

    def checkpoint_step(self, last: int, every: int) -> float:
        return self._shared.cut_step

    def checkpoint(
        self, copy: Callable[[], T], last: CheckpointSpan
    ) -> tuple[T, CheckpointSpan | None]:
        self._communicator.send(do="cut")
        copied = copy()
        agreed = self._communicator.wait_for("cut", ANSWER_S)["cut"]
        return copied, None if agreed is None else CheckpointSpan(*agreed)

    def merge(self, weight: float, keep_own: Callable[[], None]) -> list[int]:
        self._hooks.check_trained()
        if not self._spec.record:  # a replay repeats each synchronisation
            self._start_one_way_sync()
        self._request_mean(None, weight, show=True)
        # until it is fixed, peers that still trained have changed the vector
        self._communicator.wait_for("fixed")
        self._copy_to_model()
        vector = self._shared.state[0]
        layout = self._model_sync.layout
        own = vector.copy() if has_adapters(layout) else vector
        keep_own()  # the model may be a view of the vector, which the result replaces
        self._communicator.send(do="taken")
        answer = self._communicator.wait_for("merged")
        among: list[int] = answer["among"]
        weight = answer["weight"]
        self.merged_weight = weight
        self._merged = set(among)
        self._model_sync.replace_parameters(self._with_adapters(layout, vector, own, weight))
        self._stop_sync()
        return among

    @contextmanager
    def averaged(self) -> Iterator[None]:
        if self._merged:  # the model is the mean of all
            yield
            return
        common = self._common_model()
        own = to_vector(self._model)
        with self._model_sync.changing_model():
            load_vector(self._model, common)
        try:
            yield
        finally:
            with self._model_sync.changing_model():
                load_vector(self._model, own)

    @property
    def keeps_common_model(self) -> bool:
        """Whether the workers have a common model at all times. If not, `meet` computes one."""
        return self._is_continuous

    @property
    def limits(self) -> Limits:
        """The communicator's timeouts and sizes."""
        return self._spec.settings.limits

    def meet(self) -> None:
        """Start to compute the mean of all models after the present step (see `Worker.meet`)."""
        self._model_sync.pause()
        self._communicator.send(do="lend")
        self._communicator.send(do="meet")

    def exchange(
        self, outgoing: Mapping[int, bytes], senders: Sequence[int], label: int
    ) -> dict[int, bytes]:
        """Send a parcel to each peer in `outgoing`, and wait for one from each of the `senders`.

        Both ends of a parcel give the same `label`. Raises RuntimeFault if any peer is lost.
        """
        self._communicator.send(do="exchange", outgoing=outgoing, senders=senders, label=label)
        answer = self._communicator.wait_for("parcels")
        if answer["parcels"] is None:
            while answer["parcels"] is None:
                doing = f"waiting for worker {' and '.join(map(str, answer['awaited']))}"
                say(f"worker {self._world.me}: {doing}. {IF_STUCK}")
                self._world.report({"doing": doing})
                answer = self._communicator.wait_for("parcels")
            self._world.report({"doing": ""})
        return dict(answer["parcels"])

    def send_memo(self, receivers: Sequence[int], name: int, content: bytes) -> None:
        """Send peers a memo, which may be lost."""
        self._communicator.send(do="memo", receivers=receivers, name=name, content=content)

    def take_memos(self) -> list[ReceivedMemo]:
        """Return the peers' memos that have come since the last call."""
        self._communicator.send(do="memos")
        return [ReceivedMemo(*each) for each in self._communicator.wait_for("memos")["memos"]]

    def flush(self, within_s: float) -> None:
        """Start sending the peers all changes that are still unsent (see `Sender.flush`)."""
        self._model_sync.sync()
        if self._is_continuous:
            self._communicator.send(do="flush", within_s=within_s)

    @property
    def has_much_unsent(self) -> bool:
        """True if this worker or a peer has many changes that it has not sent yet."""
        return self.met_step < 0 or self._shared.counters()["unsent_share"] > NOTABLY_UNSENT

    @property
    def exchanged_bytes(self) -> float:
        """The payload that this worker has sent and received so far."""
        counters = self._shared.counters()
        return counters["bytes_sent"] + counters["bytes_received"]

    @property
    def met_step(self) -> int:
        """The current step if the common model has all steps (see `Worker.synchronised_step`)."""
        return self._shared.met_step

    @property
    def communicator_cpu_s(self) -> float:
        return self._shared.cpu_ms / 1000

    def take_common_model(self) -> None:
        """Load the common parameters, until `restore_own_changes`."""
        self._model_sync.pause()
        self._communicator.send(do="hold")
        self._communicator.wait_for("held")
        self._model_sync.load_base()
        self._has_common_model = True

    def restore_own_changes(self, keeps_mean: bool = False) -> None:
        """Add this worker's own changes to the model again, if they were set aside.

        With `keeps_mean`, the result of `meet` can be taken again until the next step is counted.
        """
        if not self._model_sync.is_paused:
            return
        if not self._has_common_model:  # the wait for it was interrupted
            self.take_common_model()
        self._communicator.send(do="reclaim", keeps_result=keeps_mean)
        self._communicator.wait_for("reclaimed")
        self._has_common_model = False
        self._model_sync.resume()

    def set_model_aside(self) -> None:
        """Keep the model apart from all exchanges, because the script has replaced its weights."""
        self._communicator.send(do="reclaim", keeps_result=False)
        self._communicator.wait_for("reclaimed")
        self._model_sync.set_aside()
        self._has_common_model = False

    def expect_restored(self) -> None:
        """Stop gossiping until `load_restored`."""
        self._communicator.send(do="expect")

    def load_restored(self) -> None:
        """Let the exchanges go on from the model that was set aside."""
        self._communicator.send(do="restore")
        self._communicator.wait_for("restored")
        self._model_sync.resume()

    def shared_parameters(self) -> dict[int, torch.Tensor]:
        """Return each parameter's part of the shared vector, by the parameter's `id`."""
        layout = self._model_sync.layout
        parameters = self._model_sync.parameters.values()
        parts = zip(parameters, layout.parts(self._shared.state[0]), layout.shapes, strict=True)
        return {id(each): torch.from_numpy(part).view(shape) for each, part, shape in parts}

    def end_without_model(self, drops_rest: bool) -> None:
        """Stop copying the model to the shared vector, because the script may have replaced it.

        With `drops_rest`, also discard the changes that were not sent yet.
        """
        self._start_one_way_sync()
        if drops_rest and self._is_continuous:
            self._communicator.send(do="drop")

    def _start_one_way_sync(self) -> None:
        """Let the model only follow the vector. The merge gets the memory of earlier values."""
        self._model_sync.start_one_way_sync()
        self._communicator.send(do="lend")

    def _read_common_model(self) -> Vector:
        """Return the common model of continuous means, or the result of a meeting."""
        self._communicator.send(do="common")
        common: Vector = np.empty_like(self._shared.state[0])
        filled = 0
        while filled < len(common):
            message = self._communicator.wait_for("common")
            if message["start"] == filled:  # others are left from a call that was interrupted
                values = np.frombuffer(message["common"], common.dtype)
                common[filled : filled + len(values)] = values
                filled += len(values)
        return common

    def _common_model(self) -> Vector:
        """Return the common parameters: the continuous average, DiLoCo's anchor, or a mean."""
        if self._is_continuous:
            return self._read_common_model()
        slots = system_on(self._spec.dynamics, self._spec.topology).slots
        if ANCHOR not in slots and self._spec.settings.shares_progress:
            return self._mean_of_all_models()
        if ANCHOR not in slots:
            raise ConfigError(
                f"averaged() is not available: the dynamics {self._spec.dynamics.name!r} keep no "
                "averaged model",
                remedy='use the averaging "gossip", or the dynamics "diloco"',
            )
        with self._lock.holding_lock_only():
            anchor: Vector = self._shared.state[slots.index(ANCHOR)].copy()
        return anchor

    def _mean_of_all_models(self) -> Vector:
        """Wait for a meeting, in which the other workers take part without their scripts."""
        step = max(0, self._shared.steps + self._training.ahead)
        self._model_sync.sync()
        self._communicator.send(do="progress", training=self._training, at_once=False)
        if step:
            self._communicator.send(do="meet")
        with Reminder(self._world.me, self._world.report) as reminder:
            while abs(self.met_step) != step:
                reminder.remind(f"waiting for the mean of all models at step {step}")
                self._communicator.check()
                self._meanwhile()
                time.sleep(10 * POLL_S)
        if self.met_step < 0:
            say(f"worker {self._world.me}: it has missed the mean, so averaged() has its own model")
        return self._read_common_model()

    def leave(self, within_s: float) -> list[int]:
        self.restore_own_changes()
        self._model_sync.sync()
        self._communicator.send(do="leave", within_s=within_s)
        reached: list[int] = self._communicator.wait_for("left", within_s + ANSWER_S)["left"]
        self._copy_to_model()
        self._stop_sync()
        return reached

    def remember_model(self) -> None: ...

    def restore_model(self) -> None:
        raise ModelError(
            "merge() was called with samples or batches after the end of the with block, which has "
            "merged already",
            remedy="call it in the last line of the block",
        )

    def mean(self, vector: Vector, weight: float) -> Vector:
        """Return the weighted mean over all merged workers, in two rounds.

        Messages have the precision of the model. The second round averages what was rounded off, so
        the error is relative to the differences between workers, not to the values themselves.
        """
        rough = self.low_precision_mean(vector, weight)
        rest = np.subtract(vector, rough, where=np.isfinite(rough), out=np.zeros_like(rough))
        return rough + self.low_precision_mean(rest, weight)

    def low_precision_mean(self, vector: Vector, weight: float) -> Vector:
        dtype = self._shared.state.dtype
        self._request_mean(np.ascontiguousarray(vector, dtype).tobytes(), weight)
        answer = self._communicator.wait_for("merged")
        self._averaged = set(answer["among"])
        mean = np.frombuffer(answer["vector"], dtype)
        return mean.reshape(vector.shape).astype(np.float64)

    def check_complete_mean(self) -> None:
        """Raise RuntimeFault if a worker exited without taking part in the last `mean` call.

        A worker that has failed may be missing. Its supervisor publishes that, soon after peers
        have noticed.
        """
        assert self._world.folder is not None
        endpoints = Endpoints(self._world.folder, phase=self._world.phase)
        missing = self._merged - self._averaged
        end_s = time.perf_counter() + PUBLISHED_S
        while missing and time.perf_counter() < end_s:
            missing = {worker for worker in missing if not endpoints.find(worker).gone}
            time.sleep(0.1)
        if missing:
            names = " and ".join(map(str, sorted(missing)))
            raise RuntimeFault(
                f"worker {names} ended without calling gossip.mean(), so there is no mean over all "
                "merged workers. All workers have to call it"
            )

    def begin_measurements(self) -> None:
        self._rounds = max(self._rounds, m.MEASUREMENTS.start)

    def _request_mean(self, vector: bytes | None, weight: float, show: bool = False) -> None:
        """Ask the communicator for a mean over all workers; of the parameters if `vector` is None.

        With `show`, it says when the parameters are what this worker contributes.
        """
        self._communicator.send(
            do="merge", round=self._rounds, weight=weight, vector=vector, show=show
        )
        self._rounds += 1

    def status(self) -> Status:
        counters = self._shared.counters()
        exchanges = round(counters["started"] + counters["answered"] + counters["means"])
        zero = time.time() - self._now_s()
        exchanged_at = {
            peer: round(zero + max(exchanged_s, self._began_s), 3)
            for peer, exchanged_s in self._shared.exchanged_s().items()
        }
        return {
            **cast(Status, counters),
            "exchanges": exchanges,
            "exchanged_at": exchanged_at,
            "waited_s": self._lock.waited_s,
            "unfinished_s": self._shared.unfinished_s(),
        }

    def _now_s(self) -> float:
        """Return the seconds since the run's trace began."""
        return time.perf_counter() - self._world.origin_s

    def close(self) -> dict[str, Any]:
        self._stop_sync()
        return self._communicator.close()

    def _stop_sync(self) -> None:
        self._hooks.close()
        self._model_sync.close()


def spare_cores(world: World, trains_on_cpu: bool) -> int:
    """Return how many cores training leaves to each communicator of this machine."""
    training = torch.get_num_threads() if trains_on_cpu else world.ranks
    return max(0, cores() // (len(world.here) or world.n) - training)


def has_spare_cores(world: World, trains_on_cpu: bool = True) -> bool:
    """Return whether this machine has a core for each communicator, next to those that train."""
    return spare_cores(world, trains_on_cpu) > 0


def communicator_spec(
    world: World,
    topology: Topology,
    method: ExchangeMethod,
    layout: Layout,
    steps: int | None,
    weight: float,
    lr_power: float = 0.0,
    trains_on_cpu: bool = True,
) -> CommunicatorSpec:
    """Return everything that this worker's communicator has to know."""
    config = world.config
    runtime = config.runtime
    if world.folder is None:
        raise ConfigError(
            "a run of several workers needs a folder for its files", remedy="use World(folder=…)"
        )
    apart = not configured.on_one_machine(config, topology)
    announced = configured.announced_address(config, world.me, world.here or [world.me])
    settings = replace(
        configured.run_settings(config, layout.numel, np.dtype(layout.dtype).itemsize, apart),
        run=world.run,
        digest=layout.digest,
        shapes=layout.shapes,
        steps=steps,
        codec=method.codec,
        heals=method.config.heals and topology.family == method.config.topology.name,
        places=config.places,
        shares_progress=config.method.name == "network"
        and config.shares_progress_with(method.names["averaging"]),
        lr_power=lr_power,
        first_step=world.first_step,
        checkpoint_every=runtime.checkpoint_every if world.phase == 1 else 0,
    )
    wait = 0.0 if runtime.record or world.ranks > 1 else method.config.wait
    limits = replace(settings.limits, wait=wait, keeps_ratio=method.config.keeps_ratio)
    settings = replace(settings, limits=limits)
    if world.is_attached and not has_spare_cores(world, trains_on_cpu):
        least = LEAST_EFFORT * torch.get_num_threads() if trains_on_cpu else SPARING
        limits = replace(settings.limits, effort=SPARING, least_effort=least)
        settings = replace(settings, limits=limits)
    return CommunicatorSpec(
        me=world.me,
        topology=topology,
        dynamics=method.dynamics,
        schedule=method.schedule,
        settings=settings,
        values=layout.numel,
        dtype=layout.dtype,
        phase=world.phase,
        weight=weight,
        origin_s=world.origin_s,
        folder=str(world.folder),
        address=configured.listening_address(config, topology, world.me, announced),
        announced=announced,
        shared_memory=runtime.shared_memory and not runtime.record,
        encrypt=configured.uses_encryption(config, topology),
        key_file=configured.find_key_file(config, topology, world.me),
        ledger=False if runtime.record else runtime.ledger,
        record=runtime.record,
        trace=runtime.trace,
        span=world.span,
        rejoins=world.rejoins,
        here=world.here,
        returns=world.returns,
        threads=1 if runtime.record else max(1, spare_cores(world, trains_on_cpu)),
    )
