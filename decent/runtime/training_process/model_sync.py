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
both in the model and in what peers see.

While a script tests or saves the workers' common model, both v and b are that model, and x stays
this worker's own. So the same formula gives the script its own model back, without a further copy.

`async_model_sync` has the same for a model on a GPU, in parallel to training.
"""

import os
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.errors import ModelError
from decent.model.changes import Snapshot, view_on_cpu
from decent.model.inventory import ParameterInventory
from decent.model.kept_weights import KeptWeights
from decent.model.vector import check_finite
from decent.runtime.shared.earlier_values import CODED, LISTED, MIXED, NOTHING
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.first_batch import is_capturing_cuda_graph
from decent.worker.codes import dense

Vector = np.ndarray[Any, Any]
BLOCK = 1 << 15
"""values that are synchronised at once, so that they stay in the processor's cache"""
GROUP = 1 << 22
"""values of several parameters that are copied from a device at once"""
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
CHANGE_BEFORE = "change it before Gossip is created, or change a copy (copy.deepcopy)"

READ, ADD, SET = range(3)
"""what to do with parameters"""
PartLock = Callable[[slice], AbstractContextManager[object]]
"""returns a context in which this part of the vector may be changed"""
ParameterAccess = Callable[[range, int, Tensor | None], Tensor]
"""`access_tensors` for the learnable parameters with these numbers"""
Action = Callable[[slice, Tensor], object]
"""does something with a part of the vector, and the model's values v there"""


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


def access_tensors(tensors: Sequence[Tensor], action: int, values: Tensor | None) -> Tensor:
    """READ some tensors, ADD `values` to them, or SET them to `values` (1-D, one after another).

    Return what they hold afterwards as one 1-D tensor with its own memory. It has the precision of
    `values`, also where that of the tensors is lower.
    """
    flat = torch.cat([each.reshape(-1) for each in tensors])
    if values is None:
        return flat
    new = values if action == SET else flat.to(values.dtype).add_(values)
    sizes = [each.numel() for each in tensors]
    for tensor, part in zip(tensors, torch.split(new, sizes), strict=True):
        tensor.copy_(part.view(tensor.shape))
    return new


class ParameterRange(NamedTuple):
    """The values `within` a parameter. `flat` is a view of its `data`, or a copy if it has none."""

    data: Tensor
    flat: Tensor
    within: slice

    @property
    def is_view(self) -> bool:
        return self.flat.data_ptr() == self.data.data_ptr()

    @property
    def is_direct(self) -> bool:
        """True if the processor can change the values where they are."""
        return self.data.is_cpu and self.is_view

    def can_follow(self, other: ParameterRange) -> bool:
        """Return whether both are copied, and can be joined for that."""
        is_alike = (self.data.device, self.data.dtype) == (other.data.device, other.data.dtype)
        return is_alike and not (self.is_direct or other.is_direct)


def _write_back(pieces: Sequence[ParameterRange], values: Tensor) -> None:
    sizes = [each.within.stop - each.within.start for each in pieces]
    on_device = values.to(pieces[0].data.device)
    for piece, own in zip(pieces, torch.split(on_device, sizes), strict=True):
        piece.flat[piece.within] = own
        if not piece.is_view:
            piece.data.copy_(piece.flat.view(piece.data.shape))


class ModelSync:
    """Synchronises a model's learnable parameters with the parameter vector in shared memory.

    That vector is row 0 of the `shared` state, and is initialised from the model.

    `lock` is held while a part of the vector changes. Several processes that train one worker
    together share an `access` to their parameters. With `every_step`, each step synchronises the
    whole model, however long it takes.
    """

    _can_add_codes = True

    def __init__(
        self,
        inventory: ParameterInventory,
        shared: SharedState,
        lock: PartLock | None = None,
        access: ParameterAccess | None = None,
        every_step: bool = False,
    ) -> None:
        self._model = inventory.model
        self._shared = shared
        self._vector = shared.state[0]
        self._lock: PartLock = (lambda part: nullcontext()) if lock is None else lock
        self._every_step = every_step
        self.max_share = MAX_SHARE
        self._is_one_pass = False
        self.layout = inventory.layout
        self.parameters = inventory.learnable
        self._ordered = list(self.parameters.values())
        self._dtypes = [each.dtype for each in self._ordered]
        self._wide = getattr(torch, self.layout.dtype)
        self._rounds = any(each != self._wide for each in self._dtypes)
        self._starts = [0, *accumulate(self.layout.sizes)]
        """where each parameter begins in the vector"""
        self._buffer = torch.empty(BLOCK, dtype=self._wide, device="cpu")
        self._access = access or self._access_local_parameters
        self._next_s = 0.0
        """when a step may synchronise again"""
        self._next_drift_s = 0.0
        """when a step may synchronise again if the vector has changed only by drift"""
        self._pid = os.getpid()
        self._closed = False
        self.base_use = BaseUse.EARLIER_VALUES
        self.model_changed = False
        """whether a synchronisation has found that the script had changed the parameters"""
        self._corrected = False
        """whether `after_optimizers` has dealt with the communicator's changes in this step"""
        self._in_turn = False
        """whether it has used the time that synchronising may take, which then covers the copy"""
        self._lr_factor = 1.0
        """that of the shared state at the last synchronisation"""
        self.kept_weights = KeptWeights([])
        self.last_step_values: Snapshot | None = None
        """what a caller compares the model with. A `sync` alone does not make it differ"""
        self._writes: Snapshot | None = None
        self._written = np.zeros(len(shared.copied), bool)
        """the chunks to which the script has written since they were copied to the vector"""

        self._read_into(self._vector)
        for name, values in zip(self.parameters, self.layout.parts(self._vector), strict=True):
            check_finite(name, torch.from_numpy(values))
        shared.changed[:] = 0
        if not every_step:
            shared.copied[:] = shared.steps
        if not every_step and not self._rounds:
            shared.earlier.set_storage_mode(LISTED)

    def use_one_pass(self) -> None:
        """Do both halves in one pass, because `step` follows the optimizer directly."""
        self._is_one_pass = True
        is_large = self._vector.size >= COMPILED_FROM and self._vector.dtype == np.float32
        if is_large and self._can_add_codes and not (self._rounds or self._every_step):
            dense.loops()
            self._shared.earlier.set_storage_mode(CODED)

    def watch_writes(self) -> None:
        """Start reporting parameter writes outside of optimizer steps to the communicator.

        An outer step continues in the direction in which the parameters have moved. That is wrong
        for loaded, pruned or clamped values.
        """
        self._writes = Snapshot(self._ordered, view_on_cpu)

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
            self._written[self._shared.chunks_in_range(*self._starts[number : number + 2])] = True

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
            self.check()
        self._step()
        self._corrected = False
        self._in_turn = False

    def sync(self) -> None:
        """Synchronise completely: afterwards model and vector are equal. Raises like `step`."""
        if self._closed:
            return
        self._check_process()
        self.check()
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
        is_on_device = self._wait_for_device()
        start_s = time.perf_counter()
        self._corrected = False
        self._in_turn = False
        next_s = self._next_s
        with self.changing_model():
            self._sync()
        self._next_s = next_s
        self._shared.copied[:] = self._shared.steps + 1  # that step is counted later
        return time.perf_counter() - start_s if is_on_device else 0.0

    def _wait_for_device(self) -> bool:
        """Wait for the step, whose time is not ours. Return False if the model is on the CPU."""
        on_device = next((each for each in self._ordered if not each.is_cpu), None)
        if on_device is None or on_device.is_meta:
            return False
        on_device.new_zeros(()).item()
        return True

    @property
    def can_hand_over(self) -> bool:
        return not (self.base_use is BaseUse.MERGE or self._every_step)

    def pause(self) -> None:
        """Hand all changes of the model to the vector, and leave `base` to the communicator.

        Nothing is synchronised until `resume`, which needs a call of `load_base` before it.
        """
        if self.base_use is BaseUse.EARLIER_VALUES:
            self._sync_apart_from_steps()
            self._use_base_for(BaseUse.LENT)
            with self._lock(slice(0, 0)):
                self._shared.earlier.mark_all_whole()

    def set_aside(self) -> None:
        """Pause, and copy the model to `base` without handing its changes to the vector."""
        self._use_base_for(BaseUse.RESTORED_WEIGHTS)
        with self._lock(slice(0, 0)):
            self._shared.earlier.mark_all_whole()
        self._read_into(self._shared.base)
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
        self._sync_apart_from_steps()

    def _use_base_for(self, use: BaseUse) -> None:
        if self.base_use is not BaseUse.MERGE:  # which is final
            self.base_use = use

    def _sync_apart_from_steps(self) -> None:
        """Synchronise completely, without using up the time that steps have for it."""
        next_s = self._next_s
        self.sync()
        self._next_s = next_s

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
        """Replace the shared parameter vector by `vector`, and load it into the model."""
        self._vector = vector
        self.copy_to_model()

    def close(self) -> None:
        """Stop synchronising the model: later calls of `step` and `sync` do nothing."""
        self._closed = True
        self.base_use = BaseUse.MERGE

    def _copy_to_model(self) -> None:
        self._load(self._vector)
        self._shared.changed[:] = 0

    def _read_into(self, vector: Vector) -> None:
        for number, values in enumerate(self.layout.parts(vector)):
            torch.from_numpy(values).copy_(self._access(range(number, number + 1), READ, None))

    def _load(self, vector: Vector) -> None:
        for parameter, values in zip(self._ordered, self.layout.parts(vector), strict=True):
            parameter.data.copy_(torch.from_numpy(values).view(parameter.shape))

    def _apply_peer_changes(self) -> None:
        if self._every_step:
            return
        self._corrected = True
        if self._is_correction_due():
            self._in_turn = True
            self._synchronise(np.zeros(len(self._written), bool), self._shared.steps)

    def _is_correction_due(self) -> bool:
        changed = self._shared.changed
        if (changed == MIXED).any():
            return time.perf_counter() >= self._next_s
        return bool(changed.any()) and time.perf_counter() >= self._next_drift_s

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
            is_due = self._in_turn or time.perf_counter() >= self._next_s
        else:
            is_due = not self._corrected and self._is_correction_due()
        if is_due:
            with self.changing_model():
                self._synchronise(wanted, steps, take_over=not self._corrected)

    def _sync(self) -> None:
        self._synchronise(np.ones(len(self._shared.copied), bool), self._shared.steps)

    def _synchronise(self, wanted: Vector, steps: int, take_over: bool = True) -> None:
        """Apply the communicator's changes to the model, and copy `wanted` chunks to the vector.

        `wanted` is a mask; these chunks are then up to date at local step `steps`.

        Without `take_over`, the communicator's changes wait for a later call.
        """
        # Waiting for copies takes no processor time.
        clock = time.perf_counter if self._wait_for_device() else time.thread_time
        start_s = clock()
        shared = self._shared
        self._check_types(range(len(self._ordered)))
        copied = wanted
        if self._rounds and take_over:  # x changes too, as it keeps what is rounded off
            copied = wanted | (shared.changed != 0)
        runs = _true_ranges(copied)
        with self._lock(shared.slice_of_chunks(runs[0][0], runs[-1][1]) if runs else slice(0, 0)):
            self._lr_factor = shared.lr_factor
            changed = shared.changed != 0
            listed = shared.earlier.sparse_chunk_mask
            if take_over:
                taken = changed & copied if self._rounds else changed
                self._synchronise_chunks(taken & listed, self._apply_sparse_changes)
                both_ways = taken & ~listed & wanted
                coded = shared.earlier.coded_chunk_mask
                for chosen, apply in (
                    (coded, self._apply_coded_changes),
                    (taken & ~listed & ~coded, self._apply_dense_changes),
                ):
                    if chosen.any():
                        self._synchronise_chunks(chosen & wanted, partial(apply, copies_back=True))
                        self._synchronise_chunks(chosen & ~wanted, apply)
                shared.changed[taken] = 0
                self._synchronise_chunks(wanted & ~both_ways, self._copy_to_vector, only_reads=True)
            else:
                for chosen, copy in (
                    (listed, self._copy_keeping_sparse_changes),
                    (changed & ~listed, self._copy_keeping_dense_changes),
                    (~changed, self._copy_to_vector),
                ):
                    self._synchronise_chunks(wanted & chosen, copy, only_reads=True)
            shared.written[copied & self._written] = 1
            self._written[copied] = False
        if not self._every_step:
            shared.copied[wanted] = steps
        took_s = clock() - start_s
        if took_s > SHORT_S:
            now_s = time.perf_counter()
            self._next_s = max(self._next_s, now_s - SAVED_S) + took_s / self.max_share
            self._next_drift_s = now_s + took_s / DRIFT_SHARE

    def _synchronise_chunks(self, chosen: Vector, action: Action, only_reads: bool = False) -> None:
        """Call `action` for the `chosen` chunks. If it `only_reads` v, that is not copied back."""
        writes = self._rounds or not only_reads
        for first, end in _true_ranges(chosen):
            self._synchronise_part(self._shared.slice_of_chunks(first, end), action, writes)

    def _synchronise_part(self, part: slice, action: Action, writes: bool) -> None:
        for own, pieces in self._groups_in(part):
            if pieces[0].is_direct:
                action(own, pieces[0].flat[pieces[0].within])
                continue
            values = torch.cat([each.flat[each.within] for each in pieces]).cpu()
            action(own, values)
            if writes:
                _write_back(pieces, values)

    def _groups_in(self, part: slice) -> Iterator[tuple[slice, list[ParameterRange]]]:
        """Cut a slice of the vector into groups of parameters that can be copied at once."""
        pieces: list[ParameterRange] = []
        first = part.start
        for number in range(bisect_right(self._starts, part.start) - 1, len(self._ordered)):
            start = self._starts[number]
            if start >= part.stop:
                break
            data = self._ordered[number].data
            own = slice(max(part.start, start), min(part.stop, self._starts[number + 1]))
            piece = ParameterRange(
                data, data.reshape(-1), slice(own.start - start, own.stop - start)
            )
            if pieces and (own.stop - first > GROUP or not piece.can_follow(pieces[-1])):
                yield slice(first, own.start), pieces
                pieces = []
                first = own.start
            pieces.append(piece)
        if pieces:
            yield slice(first, min(part.stop, self._starts[-1])), pieces

    def _vector_and_base(self, part: slice) -> tuple[Tensor, Tensor]:
        """Return a slice of the shared vector (x), and of its values at the last sync (b).

        b is valid only for chunks that were changed densely.
        """
        return torch.from_numpy(self._vector[part]), torch.from_numpy(self._shared.base[part])

    def _apply_sparse_changes(self, part: slice, v: Tensor) -> None:
        """Add the communicator's sparse changes, x − b, to the model's values `v`."""
        self._shared.earlier.add_changes(part, v.numpy())

    def _apply_coded_changes(self, part: slice, v: Tensor, copies_back: bool = False) -> None:
        """Add the communicator's updates to the model's values `v`, and perhaps copy them to x."""
        values = v.contiguous()
        is_fused = copies_back and self.model_changed
        self._shared.earlier.add_coded_changes(part, values.numpy(), is_fused)
        if values is not v:
            v.copy_(values)
        if copies_back and not is_fused:
            self._copy_to_vector(part, v)

    def _apply_dense_changes(self, part: slice, v: Tensor, copies_back: bool = False) -> None:
        """Add the communicator's changes, x − b, to the model's values `v`."""
        x, b = self._vector_and_base(part)
        if v.dtype != x.dtype:
            self._combine_changes(x, b, v)
            return
        self.model_changed = self.model_changed or not torch.equal(b, v)
        if not self.model_changed:
            v.copy_(x)  # exactly, so that a change of the script will be noticed
            return
        scratch = self._buffer.numpy()
        with np.errstate(all="ignore"):  # the communicator reports values that are not finite
            for x_, b_, v_ in in_blocks(BLOCK, x.numpy(), b.numpy(), v.numpy()):
                v_ += np.subtract(x_, b_, out=scratch[: len(x_)])
                if copies_back:
                    x_[:] = v_

    def _copy_to_vector(self, part: slice, v: Tensor) -> None:
        """Copy the model's values `v` to a slice of the shared vector."""
        self._overwrite_vector(torch.from_numpy(self._vector[part]), v)

    def _overwrite_vector(self, x: Tensor, v: Tensor) -> None:
        """Copy the model's values `v` to `x`, which has no pending changes of the communicator."""
        if v.dtype != x.dtype:
            self._combine_changes(x, x, v)
            return
        self.model_changed = self.model_changed or not torch.equal(x, v)
        x.copy_(v)

    def _copy_keeping_dense_changes(self, part: slice, v: Tensor) -> None:
        """Copy the model's values `v` to the vector, keeping the pending changes x − b on top."""
        x, b = self._vector_and_base(part)
        x.sub_(b)
        self._overwrite_vector(b, v)
        x.add_(b)

    def _copy_keeping_sparse_changes(self, part: slice, v: Tensor) -> None:
        """Copy the model's values `v` to the vector, keeping pending sparse changes on top."""
        earlier = self._shared.earlier
        self.model_changed = self.model_changed or not earlier.equal(part, v.numpy())
        earlier.copy_past_changes(part, v.numpy())

    def _combine_changes(self, x: Tensor, b: Tensor, v: Tensor) -> None:
        """Set vector `x` and model `v` to x + (v − b), where `b` is their value at the last sync.

        All are 1-D and in CPU memory.
        """
        for x_, b_, v_ in zip(*(torch.split(each, BLOCK) for each in (x, b, v)), strict=True):
            rounded = b_.to(v_.dtype)
            self.model_changed = self.model_changed or not torch.equal(rounded, v_)
            new = torch.sub(x_, rounded, out=self._buffer[: len(x_)]).add_(v_)
            x_.copy_(new)
            v_.copy_(new)

    def _access_local_parameters(
        self, numbers: range, action: int, values: Tensor | None
    ) -> Tensor:
        tensors = [self._ordered[k].data for k in numbers]
        return access_tensors(tensors, action, values)

    # what a script may not do to its model

    def check(self) -> None:
        """Raise ModelError unless the model has the learnable parameters that it had at the start.

        A parameter may have another name, for example after it was tied or parametrised. One that
        was frozen stays in the vector.
        """
        now = dict(self._model.named_parameters())
        known = {*map(id, self.parameters.values())}
        present = {*map(id, now.values())}
        new = [name for name, each in now.items() if each.requires_grad and id(each) not in known]
        gone = [name for name, each in self.parameters.items() if id(each) not in present]
        if new and new[0] not in self.parameters:
            raise ModelError(
                f"parameter {new[0]} has become learnable, or was added, after Gossip was created; "
                "peers do not know it",
                remedy="make it learnable before, with a learning rate of 0 until it is to learn",
            )
        if new or gone:
            raise ModelError(
                f"parameter {[*new, *gone][0]} was removed, or replaced by another object, after "
                "Gossip was created; peers and optimizers still use the old one",
                remedy="to replace its values, use load_state_dict without assign=True; otherwise "
                + CHANGE_BEFORE,
            )

    def _check_types(self, numbers: range) -> None:
        """Raise ModelError if one of these parameters has changed its shape or type."""
        for number in numbers:
            parameter = self._ordered[number]
            shape, dtype = self.layout.shapes[number], self._dtypes[number]
            if parameter.is_meta or parameter.dtype != dtype or parameter.shape != shape:
                now = f"{str(parameter.dtype)[6:]} of shape {tuple(parameter.shape)}"
                if parameter.is_meta:
                    now += " without values"
                raise ModelError(
                    f"parameter {self.layout.names[number]} is now {now}; it was {str(dtype)[6:]} "
                    f"of shape {shape} when Gossip was created",
                    remedy=CHANGE_BEFORE,
                )

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise ModelError(
                "gossip.step() was called in a process that was forked from the one that created "
                "Gossip",
                remedy="create Gossip in the process that trains",
            )


def in_blocks(size: int, *vectors: Vector) -> Iterator[list[Vector]]:
    """Yield the same block of each vector, with at most `size` values."""
    for start in range(0, len(vectors[0]), size):
        yield [each[start : start + size] for each in vectors]


def _true_ranges(chosen: Vector) -> list[list[int]]:
    """Return [first, last + 1] for each run of consecutive elements that are true."""
    edges = np.flatnonzero(np.diff(chosen, prepend=False, append=False))
    runs: list[list[int]] = edges.reshape(-1, 2).tolist()
    return runs
