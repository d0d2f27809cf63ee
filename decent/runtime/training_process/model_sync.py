"""Keep a model in sync with the flat parameter vector that is exchanged with peers.

The training script changes the model, and the communicator changes the vector. Each has its own
memory, and between two local steps each takes over the other's changes. With

    v    the values of the model
    x    the values of the vector
    b    the values of both after the last synchronisation

both become x + (v − b).

The model may have a lower precision than the vector. Then only v is rounded: x and b keep what was
rounded off, so it is added again at each synchronisation, and small changes are not lost.

`ModelSync` does this on the CPU, while training waits. It does each half only if there is a reason,
and only with the chunks concerned:

    v ← v + (x − b)    the communicator has changed x; before a change it keeps b
    x ← v              the communicator needs the latest values (see `demand`)

The first half is done right after the optimizers' steps if possible, and the second in
`gossip.step()`. So what the script does in between, such as clamping or masking, has the last word
both in the model and in what peers see. An unchanged script has no code between the two, so one
pass does both.

While a script tests or saves the workers' common model, both v and b are that model, and x stays
this worker's own. So the same formula gives the script its own model back, without a further copy.

`async_model_sync` has the same for a model on a GPU, in parallel to training.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto

import numpy as np
import torch

from decent.errors import ModelError
from decent.model.changes import Snapshot, view_on_cpu
from decent.model.inventory import ParameterInventory
from decent.model.kept_weights import KeptWeights
from decent.model.vector import Vector, check_finite
from decent.runtime.shared.earlier_values import CODED, LISTED, MIXED, NOTHING
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.first_batch import is_capturing_cuda_graph
from decent.runtime.training_process.parameters.learnable import (
    LearnableParameters,
    ParameterAccess,
)
from decent.runtime.training_process.parameters.transfer import ChunkTransfer, Mask, true_ranges
from decent.worker.codes import dense

COMPILED_FROM = 1 << 24
"""values from which on a compiled loop repays the time and memory that it takes to load"""
MAX_SHARE = 0.02
"""the share of the time that synchronising may take: beyond it, some steps go without"""
ATTACHED_SHARE = 0.05
"""replaces MAX_SHARE for an unchanged script, which needs prompt exchanges to train as alone"""
DRIFT_SHARE = 0.01
"""replaces MAX_SHARE if the vector has changed only by drift, and not by a peer's values"""
SAVED_S = 10.0
"""time without a synchronisation for which this share may be used later"""
SHORT_S = 0.001
"""a synchronisation as short as this never makes later steps go without"""
SpanLock = Callable[[slice], AbstractContextManager[object]]
"""returns a context in which this span of the vector may be changed"""


class BaseUse(Enum):
    """What the shared memory `base` is used for, and so which process may write to it.

    A meeting goes from EARLIER_VALUES through LENT and COMMON_MODEL, and back. Nothing is
    synchronised in between.
    """

    EARLIER_VALUES = auto()
    """The usual state: the communicator keeps b there, and training reads it, under the locks."""
    LENT = auto()
    """The vector has all changes of the model, and the communicator may compute a mean there."""
    COMMON_MODEL = auto()
    """It has the workers' common model, as the script has. Neither process changes it."""
    RESTORED_WEIGHTS = auto()
    """Training has put the weights there with which the script has replaced its own."""
    MERGE = auto()
    """Training is over, and the model only follows the vector. The communicator keeps it."""


@dataclass
class TimeBudget:
    """When the steps may synchronise again, so that it takes only a share of their time."""

    next_s: float = 0.0
    next_drift_s: float = 0.0
    """replaces `next_s` if the vector has changed only by drift"""
    is_granted: bool = False
    """whether this step has got the peers' changes, which allows it to copy the model too"""

    def charge(self, took_s: float, share: float) -> None:
        """Let later steps go without, to make up for a synchronisation of this length."""
        if took_s > SHORT_S:
            now_s = time.perf_counter()
            self.next_s = max(self.next_s, now_s - SAVED_S) + took_s / share
            self.next_drift_s = now_s + took_s / DRIFT_SHARE

    @contextmanager
    def free_of_charge(self) -> Iterator[None]:
        """Synchronise in the block without using up the time that steps have for it."""
        next_s = self.next_s
        yield
        self.next_s = next_s


class ModelSync:
    """Synchronises a model's learnable parameters with the parameter vector in shared memory.

    That vector is row 0 of the `shared` state, and is initialised from the model.

    `lock` is held while a span of the vector changes. Several processes that train one worker
    together share an `access` to their parameters. With `every_step`, each step synchronises the
    whole model, however long it takes.
    """

    _can_add_codes = True

    def __init__(
        self,
        inventory: ParameterInventory,
        shared: SharedState,
        lock: SpanLock | None = None,
        access: ParameterAccess | None = None,
        every_step: bool = False,
    ) -> None:
        self._shared = shared
        self._vector = shared.state[0]
        self._lock: SpanLock = (lambda span: nullcontext()) if lock is None else lock
        self._every_step = every_step
        self._is_one_pass = False
        self.layout = inventory.layout
        self.parameters = inventory.learnable
        self.learnable = LearnableParameters(inventory, access)
        self.transfer = ChunkTransfer(self.learnable, shared)
        self.max_share = MAX_SHARE
        self.budget = TimeBudget()
        self._pid = os.getpid()
        self._closed = False
        self.base_use = BaseUse.EARLIER_VALUES
        self._corrected = False
        """whether `after_optimizer` has dealt with the communicator's changes in this step"""
        self._lr_factor = 1.0
        """that of the shared state at the last synchronisation"""
        self.kept_weights = KeptWeights([])
        self.last_step_values: Snapshot | None = None
        """what a caller compares the model with. A `sync` alone does not make it differ"""
        self._writes: Snapshot | None = None
        self._written = np.zeros(len(shared.copied), bool)
        """the chunks to which the script has written since they were copied to the vector"""

        self.learnable.read_into(self._vector)
        for name, values in zip(self.parameters, self.layout.flat_views(self._vector), strict=True):
            check_finite(name, torch.from_numpy(values))
        shared.changed[:] = 0
        if not every_step:
            shared.copied[:] = shared.steps
        if not every_step and not self.learnable.are_rounded:
            shared.earlier.set_storage_mode(LISTED)

    def use_one_pass(self) -> None:
        """Do both halves in one pass, because `step` follows the optimizer directly."""
        self._is_one_pass = True
        is_large = self._vector.size >= COMPILED_FROM and self._vector.dtype == np.float32
        if (
            is_large
            and self._can_add_codes
            and not (self.learnable.are_rounded or self._every_step)
        ):
            dense.loops()
            self._shared.earlier.set_storage_mode(CODED)

    def watch_writes(self) -> None:
        """Start reporting parameter writes outside of optimizer steps to the communicator.

        An outer step continues in the direction in which the parameters have moved. That is wrong
        for loaded, pruned or clamped values.
        """
        self._writes = Snapshot(self.learnable.ordered, view_on_cpu)

    @property
    def is_paused(self) -> bool:
        """Whether nothing is synchronised until `resume`."""
        return self.base_use not in (BaseUse.EARLIER_VALUES, BaseUse.MERGE)

    @property
    def copied_step(self) -> int:
        """The latest local step that has been copied to every chunk of the shared vector."""
        return min(self._shared.steps, int(self._shared.copied.min()))

    @property
    def lr_factor(self) -> float:
        """The learning-rate multiplier that the communicator has set.

        With `every_step`, a replay finds the same value.
        """
        return self._lr_factor if self._every_step else self._shared.lr_factor

    # around the steps of optimizers

    def before_optimizer(self) -> None:
        """Record which parameters the script has modified outside of optimizer steps."""
        if not is_capturing_cuda_graph():
            self.kept_weights.before_step()
        if self._writes is not None:
            self._note_written(self._writes.written())

    def after_optimizer(self, is_last: bool) -> None:
        """Record an optimizer step; after the last optimizer's, apply the peers' updates."""
        self.kept_weights.after_step()
        is_needed = is_last and not (self._is_one_pass or self.is_paused)
        if is_needed and not self._closed and os.getpid() == self._pid:
            with self.kept_weights.following():
                self._apply_peer_changes()
        if self._writes is not None:
            self._writes.renew()

    @contextmanager
    def changing_model(self) -> Iterator[None]:
        """Return a context in which writes to the model are not attributed to the script."""
        if self._writes is not None:
            self._note_written(self._writes.written())
        with self.kept_weights.following():
            yield
        if self._writes is not None:
            self._writes.renew()

    def _note_written(self, numbers: set[int]) -> None:
        for number in numbers:
            start, stop = self.learnable.starts[number : number + 2]
            self._written[self._shared.chunks_in_range(start, stop)] = True

    # between two local steps

    def step(self, thorough: bool = False) -> None:
        """Exchange pending changes between the model and the shared vector after a local step.

        With `thorough`, also validate the model.

        Raises ModelError if the script has changed the model in a way that the vector cannot have.
        """
        if self._closed:
            return
        self._check_process()
        if thorough:
            self.learnable.check()
        self._step()
        self._corrected = False
        self.budget.is_granted = False

    def sync(self) -> None:
        """Synchronise completely: afterwards model and vector are equal. Raises like `step`."""
        if self._closed:
            return
        self._check_process()
        self.learnable.check()
        self._corrected = False
        if self.base_use is BaseUse.MERGE:
            with self._lock(slice(0, 0)):
                self.copy_to_model()
        elif not self.is_paused:
            values = self.last_step_values
            was_unchanged = values is not None and not values.has_changed()
            with self.changing_model():
                self._sync()
            if values is not None and was_unchanged:
                values.renew()

    def hand_over_step(self) -> float:
        """Synchronise completely, in place of `step`. Return the time of copies from a device."""
        self._check_process()
        is_on_device = self.learnable.wait_for_device()
        start_s = time.perf_counter()
        self._corrected = False
        self.budget.is_granted = False
        with self.budget.free_of_charge(), self.changing_model():
            self._sync()
        self._shared.copied[:] = self._shared.steps + 1  # that step is counted later
        return time.perf_counter() - start_s if is_on_device else 0.0

    @property
    def can_hand_over(self) -> bool:
        return not (self.base_use is BaseUse.MERGE or self._every_step)

    def pause(self) -> None:
        """Hand all changes of the model to the vector, and leave `base` to the communicator.

        Nothing is synchronised until `resume`, which needs a call of `load_base` before it.
        """
        if self.base_use is BaseUse.EARLIER_VALUES:
            with self.budget.free_of_charge():
                self.sync()
            self._use_base_for(BaseUse.LENT)
            with self._lock(slice(0, 0)):
                self._shared.earlier.mark_all_whole()

    def set_aside(self) -> None:
        """Pause, and copy the model to `base` without handing its changes to the vector."""
        self._use_base_for(BaseUse.RESTORED_WEIGHTS)
        with self._lock(slice(0, 0)):
            self._shared.earlier.mark_all_whole()
        self.learnable.read_into(self._shared.base)
        with self.changing_model():
            self._load(self._shared.base)

    def load_base(self) -> None:
        """Give the model the common one, which the communicator has put into `base`."""
        with self.changing_model():
            self._load(self._shared.base)
        self._use_base_for(BaseUse.COMMON_MODEL)

    def resume(self) -> None:
        """Give the model the vector's values, plus what the script wrote since `load_base`."""
        self._use_base_for(BaseUse.EARLIER_VALUES)
        with self.budget.free_of_charge():
            self.sync()

    def _use_base_for(self, use: BaseUse) -> None:
        if self.base_use is not BaseUse.MERGE:  # which is final
            self.base_use = use

    def start_one_way_sync(self) -> None:
        """Switch to one-way synchronisation, from the shared vector to the model.

        Call it after a `sync`, once the script no longer changes the model. Then the communicator
        need not keep earlier values.
        """
        self.base_use = BaseUse.MERGE
        self._shared.earlier.set_storage_mode(NOTHING)

    def copy_to_model(self) -> None:
        """Overwrite the model's parameters with the shared parameter vector.

        The communicator must not change the vector meanwhile.
        """
        with self.changing_model():
            self._copy_to_model()

    def replace_parameters(self, vector: Vector) -> None:
        """Replace the shared parameter vector by `vector`, and load it into the model.

        Call `close` next, because later transfers would still use the former vector.
        """
        self._vector = vector
        self.copy_to_model()

    def close(self) -> None:
        """Stop synchronising the model: later calls of `step` and `sync` do nothing."""
        self._closed = True
        self.base_use = BaseUse.MERGE

    def _copy_to_model(self) -> None:
        self._load(self._vector)
        self._shared.changed[:] = 0

    def _load(self, vector: Vector) -> None:
        for parameter, values in zip(
            self.learnable.ordered, self.layout.flat_views(vector), strict=True
        ):
            parameter.data.copy_(torch.from_numpy(values).view(parameter.shape))

    def _apply_peer_changes(self) -> None:
        if self._every_step:
            return
        self._corrected = True
        if self._is_correction_due():
            self.budget.is_granted = True
            self._synchronise(np.zeros(len(self._written), bool), self._shared.steps)

    def _is_correction_due(self) -> bool:
        changed = self._shared.changed
        if (changed == MIXED).any():
            return time.perf_counter() >= self.budget.next_s
        return bool(changed.any()) and time.perf_counter() >= self.budget.next_drift_s

    def _step(self) -> None:
        if self._every_step:
            with self.changing_model():
                self._sync()
            return
        shared = self._shared
        steps = shared.steps + 1  # the step that has just ended is counted later
        wanted = shared.copied < shared.wanted
        if shared.planned_step <= steps:
            wanted |= shared.copied < shared.planned_step
        if wanted.any():
            is_due = self.budget.is_granted or time.perf_counter() >= self.budget.next_s
        else:
            is_due = not self._corrected and self._is_correction_due()
        if is_due:
            with self.changing_model():
                self._synchronise(wanted, steps, take_over=not self._corrected)

    def _sync(self) -> None:
        self._synchronise(np.ones(len(self._shared.copied), bool), self._shared.steps)

    def _synchronise(self, wanted: Mask, steps: int, take_over: bool = True) -> None:
        """Apply the communicator's changes to the model, and copy `wanted` chunks to the vector.

        `wanted` is a mask; these chunks are then up to date at local step `steps`.

        Without `take_over`, the communicator's changes wait for a later call.
        """
        # Waiting for copies takes no processor time.
        clock = time.perf_counter if self.learnable.wait_for_device() else time.thread_time
        start_s = clock()
        shared = self._shared
        self.learnable.check_types(range(len(self.learnable.ordered)))
        copied = wanted
        if self.learnable.are_rounded and take_over:  # x changes too: it keeps what is rounded off
            copied = wanted | (shared.changed != 0)
        runs = true_ranges(copied)
        with self._lock(shared.slice_of_chunks(runs[0][0], runs[-1][1]) if runs else slice(0, 0)):
            self._lr_factor = shared.lr_factor
            if take_over:
                changed = shared.changed != 0
                taken = changed & copied if self.learnable.are_rounded else changed
                self.transfer.take_and_copy(taken, wanted)
            else:
                self.transfer.copy_only(wanted)
            shared.written[copied & self._written] = 1
            self._written[copied] = False
        if not self._every_step:
            shared.copied[wanted] = steps
        self.budget.charge(clock() - start_s, self.max_share)

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise ModelError(
                "gossip.step() was called in a process that was forked from the one that created "
                "Gossip",
                remedy="create Gossip in the process that trains",
            )
