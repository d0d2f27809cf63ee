"""The session of a worker without peers, which costs nothing, or of a rank of torch.distributed."""

import copy
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import distributed, nn

from decent.files.records import WorkerStatus
from decent.model.run_adapters import merge_adapters
from decent.model.vector import Layout, Vector, load_vector, to_vector
from decent.runtime.training_process.jobs.runner import JobTimes
from decent.runtime.training_process.session.reports import Reports
from decent.runtime.training_process.session.sites import SiteMemos
from decent.runtime.world import World
from decent.worker import CheckpointSpan


class Session:
    """The session of a worker that trains without a communicator; the base of `PeerSession`.

    Means are taken over the process group of torch.distributed, if there is one and this worker
    `uses_process_group`.
    """

    joined = False
    """whether a communicator exchanges the parameters with peers"""
    waits = JobTimes()
    """how long the steps have waited for the exchanges' jobs"""
    notes: Sequence[str] = ()
    """warnings about parameters and optimizers"""
    factors_off: float | None = None
    """how far the mean factors of low-rank adapters were off (see `run_adapters`)"""
    saves_own_model = True
    """whether this worker's own model is saved before the merge"""
    has_model = True
    """false if this worker came after the last step, and so has downloaded no model"""
    sites: SiteMemos | None = None
    """None unless the workers have private data"""

    def __init__(self, world: World, model: nn.Module, uses_process_group: bool = True) -> None:
        self._model = model
        self._me = world.me
        self.reports = Reports()
        self._unmerged: dict[str, Any] | None = None
        exists = distributed.is_available() and distributed.is_initialized()
        self._grouped = uses_process_group and exists
        if self._grouped and world.n > 1:  # all begin with the parameters of rank 0
            load_vector(model, self.mean(to_vector(model), float(world.me == 0)))

    @property
    def lr_factor(self) -> float:
        """The factor for the learning rates in the next step."""
        return 1.0

    def tell_values(self, values: Mapping[str, float]) -> None:
        """Give the schedule the numbers of the step that is counted next."""

    def tell_plan(self, steps: int) -> None:
        """Let a schedule begin that waits for the training's length; 0 if that is not known."""

    def step(self, thorough: bool) -> None:
        """Count a local step. With `thorough`, check model and communicator too."""

    def sync(self) -> None:
        """Give the model the peers' changes that have come. Call this only between two steps."""

    def pause(self, seconds: float) -> None:
        """Let about this time pass between two steps, in which the exchanges go on."""
        time.sleep(seconds)

    def end_training(self) -> dict[str, Any]:
        """Synchronise the model after the last step, and return warnings for result.json.

        There are some if this worker has not sent what it has learned, or has learned nothing.
        """
        return {}

    def checkpoint_step(self, last: int, every: int) -> float:
        """Return the step after which the next checkpoint is due, given the `last` one."""
        return last + every if every else math.inf

    def checkpoint[T](
        self, copy: Callable[[], T], last: CheckpointSpan
    ) -> tuple[T, CheckpointSpan | None]:
        """Snapshot the training state with `copy`, while the communicator snapshots its own.

        Return what `copy` returns, and the name of the checkpoint. The name is None, and there is
        no checkpoint, if the merge has begun.
        """
        return copy(), CheckpointSpan(last.cut, last.cut + 1)

    def merge(self, weight: float, keep_own: Callable[[], None]) -> tuple[list[int], float]:
        """Replace the model by the weighted mean over all workers.

        Return their ids, and the weight that this worker had: 0 if its model was left out.
        `keep_own` is called when the model is what this worker contributes.
        """
        if not self._grouped:
            return [self._me], weight
        own = to_vector(self._model)
        merged = self._with_adapters(Layout.of(self._model), self.mean(own, weight), own, weight)
        load_vector(self._model, merged)
        return list(range(distributed.get_world_size())), weight

    def _with_adapters(self, layout: Layout, merged: Vector, own: Vector, weight: float) -> Vector:
        """Return `merged` with its LoRA factors set to represent the workers' mean weight update.

        `own` is what this worker has contributed to it.
        """

        def mean(vectors: Sequence[Vector]) -> Any:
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

    def status(self) -> WorkerStatus:
        """Return the communicator's counters, for the worker's status report."""
        return {}

    def close(self) -> dict[str, Any]:
        """End the communicator; return its final statistics."""
        return {}
