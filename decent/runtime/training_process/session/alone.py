"""The session of a worker without peers, which costs nothing, or of a rank of torch.distributed."""

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import distributed, nn

from decent.files.records import WorkerStatus
from decent.learning.site_statistics import SiteStatistics
from decent.model.run_adapters import merge_adapters
from decent.model.vector import Layout, load_vector, to_vector
from decent.runtime.data.leases import PeerProgress
from decent.runtime.world import World
from decent.worker import CheckpointSpan
from decent.worker.wire import messages as m

Vector = np.ndarray[Any, Any]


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
    has_model = True
    """false if this worker came after the last step, and so has downloaded no model"""
    joined_at = 0
    """the run's step when this worker was ready"""
    site_share = 1.0
    """this site's share of all sites' samples, from its first step on"""
    site_statistics: SiteStatistics | None = None
    """what the sites tell each other; None unless the workers have private data"""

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
    def waits_from_step(self) -> float:
        """The step from which training pauses, because its steps are dropped; inf if none."""
        return math.inf

    @property
    def is_finishing(self) -> bool:
        """Whether a user has asked to end the run now, at any worker."""
        return self._is_finishing

    def tell_values(self, values: Mapping[str, float]) -> None:
        """Give the schedule the numbers of the step that is counted next."""

    def tell_plan(self, steps: int) -> None:
        """Let a schedule begin that waits for the training's length; 0 if that is not known."""

    def finish(self) -> None:
        """Ask all workers to end their training now."""
        self._is_finishing = True

    def tell_progress(self, training: m.Training, at_once: bool) -> bool:
        """Send the progress to the communicator without blocking. Return whether it was sent."""
        return True

    def neighbours(self, wait_s: float | None) -> tuple[m.Progress, dict[int, PeerProgress]] | None:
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

    def checkpoint[T](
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

    def status(self) -> WorkerStatus:
        """Return the communicator's counters, for the worker's status report."""
        return {}

    def close(self) -> dict[str, Any]:
        """End the communicator; return its final statistics."""
        return {}
