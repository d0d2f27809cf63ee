"""Set chunks of the model v and of the vector x to x + (v − b), on the CPU (see `model_sync`).

How the communicator has kept the earlier values b of a chunk decides the way (see
`earlier_values`). The caller holds the lock.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decent.model.vector import Vector
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.parameters.learnable import Action, LearnableParameters

Mask = NDArray[np.bool_]
"""chooses some chunks"""
TILE = 1 << 15
"""values that are synchronised at once, so that they stay in the processor's cache"""


class ChunkTransfer:
    """Passes changes between the `learnable` parameters and row 0 of the `shared` state."""

    def __init__(self, learnable: LearnableParameters, shared: SharedState) -> None:
        self._learnable = learnable
        self._shared = shared
        self._vector = shared.state[0]
        self._buffer = torch.empty(TILE, dtype=learnable.wide, device="cpu")
        self.model_changed = False
        """whether a synchronisation has found that the script had changed the parameters"""

    def take_and_copy(self, taken: Mask, wanted: Mask) -> None:
        """Give the model the changes of the `taken` chunks, and the vector the `wanted` ones."""
        listed = self._shared.earlier.sparse_chunk_mask
        self._visit(taken & listed, self._apply_sparse_changes)
        both_ways = taken & ~listed & wanted
        coded = self._shared.earlier.coded_chunk_mask
        for chosen, apply in (
            (coded, self._apply_coded_changes),
            (taken & ~listed & ~coded, self._apply_dense_changes),
        ):
            if chosen.any():
                self._visit(chosen & wanted, partial(apply, copies_back=True))
                self._visit(chosen & ~wanted, apply)
        self._shared.changed[taken] = 0
        self._visit(wanted & ~both_ways, self._copy_to_vector, only_reads=True)

    def copy_only(self, wanted: Mask) -> None:
        """Copy the `wanted` chunks to the vector. The communicator's changes stay pending."""
        changed = self._shared.changed != 0
        listed = self._shared.earlier.sparse_chunk_mask
        for chosen, copy in (
            (listed, self.copy_keeping_sparse_changes),
            (changed & ~listed, self._copy_keeping_dense_changes),
            (~changed, self._copy_to_vector),
        ):
            self._visit(wanted & chosen, copy, only_reads=True)

    def _visit(self, chosen: Mask, action: Action, only_reads: bool = False) -> None:
        """Call `action` for the `chosen` chunks. If it `only_reads` v, that is not copied back."""
        writes = self._learnable.are_rounded or not only_reads
        for first, end in true_ranges(chosen):
            self._learnable.visit(self._shared.slice_of_chunks(first, end), action, writes)

    def _vector_and_base(self, span: slice) -> tuple[Tensor, Tensor]:
        """Return a span of the shared vector (x), and of its values at the last sync (b).

        b is valid only for chunks that were changed densely.
        """
        return torch.from_numpy(self._vector[span]), torch.from_numpy(self._shared.base[span])

    def _apply_sparse_changes(self, span: slice, v: Tensor) -> None:
        """Add the communicator's sparse changes, x − b, to the model's values `v`."""
        self._shared.earlier.add_changes(span, v.numpy())

    def _apply_coded_changes(self, span: slice, v: Tensor, copies_back: bool = False) -> None:
        """Add the communicator's updates to the model's values `v`, and perhaps copy them to x."""
        values = v.contiguous()
        is_fused = copies_back and self.model_changed
        self._shared.earlier.add_coded_changes(span, values.numpy(), is_fused)
        if values is not v:
            v.copy_(values)
        if copies_back and not is_fused:
            self._copy_to_vector(span, v)

    def _apply_dense_changes(self, span: slice, v: Tensor, copies_back: bool = False) -> None:
        """Add the communicator's changes, x − b, to the model's values `v`."""
        x, b = self._vector_and_base(span)
        if v.dtype != x.dtype:
            self._combine_changes(x, b, v)
            return
        self.model_changed = self.model_changed or not torch.equal(b, v)
        if not self.model_changed:
            v.copy_(x)  # exactly, so that a change of the script will be noticed
            return
        scratch = self._buffer.numpy()
        with np.errstate(all="ignore"):  # the communicator reports values that are not finite
            for x_, b_, v_ in in_tiles(TILE, x.numpy(), b.numpy(), v.numpy()):
                v_ += np.subtract(x_, b_, out=scratch[: len(x_)])
                if copies_back:
                    x_[:] = v_

    def _copy_to_vector(self, span: slice, v: Tensor) -> None:
        """Copy the model's values `v` to a span of the shared vector."""
        self._overwrite_vector(torch.from_numpy(self._vector[span]), v)

    def _overwrite_vector(self, x: Tensor, v: Tensor) -> None:
        """Copy the model's values `v` to `x`, which has no pending changes of the communicator."""
        if v.dtype != x.dtype:
            self._combine_changes(x, x, v)
            return
        self.model_changed = self.model_changed or not torch.equal(x, v)
        x.copy_(v)

    def _copy_keeping_dense_changes(self, span: slice, v: Tensor) -> None:
        """Copy the model's values `v` to the vector, keeping the pending changes x − b on top."""
        x, b = self._vector_and_base(span)
        x.sub_(b)
        self._overwrite_vector(b, v)
        x.add_(b)

    def copy_keeping_sparse_changes(self, span: slice, v: Tensor) -> None:
        """Copy the model's values `v` to the vector, keeping pending sparse changes on top."""
        earlier = self._shared.earlier
        self.model_changed = self.model_changed or not earlier.equal(span, v.numpy())
        earlier.copy_past_changes(span, v.numpy())

    def _combine_changes(self, x: Tensor, b: Tensor, v: Tensor) -> None:
        """Set vector `x` and model `v` to x + (v − b), where `b` is their value at the last sync.

        All are 1-D and in CPU memory.
        """
        for x_, b_, v_ in zip(*(torch.split(each, TILE) for each in (x, b, v)), strict=True):
            rounded = b_.to(v_.dtype)
            self.model_changed = self.model_changed or not torch.equal(rounded, v_)
            new = torch.sub(x_, rounded, out=self._buffer[: len(x_)]).add_(v_)
            x_.copy_(new)
            v_.copy_(new)


def in_tiles(size: int, *vectors: Vector) -> Iterator[list[Vector]]:
    """Yield the same tile of each vector, with at most `size` values."""
    for start in range(0, len(vectors[0]), size):
        yield [each[start : start + size] for each in vectors]


def true_ranges(chosen: Mask) -> list[list[int]]:
    """Return [first, last + 1] for each run of consecutive elements that are true."""
    edges = np.flatnonzero(np.diff(chosen, prepend=False, append=False))
    runs: list[list[int]] = edges.reshape(-1, 2).tolist()
    return runs
