"""Keep the values that the shared parameter vector had before the communicator changed it.

Training needs these values b to find the changes x − b that its model lacks (see `model_sync`).
They are kept by chunk, in one of three forms:

    whole     `base` has all values of the chunk
    listed    the chunk's span of `base` has the positions that were changed, and their values
              before each change. The system provides only the pages that such a list reaches, so
              sparse changes need no copy of the model
    coded     it has the dense updates that were added, which are far smaller than the values too.
              Training adds them to its model in a compiled loop

While training makes no steps, `base` holds a mean over all workers (see `ModelSync.pause`).
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from decent.worker.codes import dense
from decent.worker.slots import DenseChange
from decent.worker.wire.messages import GROUP

Array = np.ndarray[Any, Any]

DRIFTED, MIXED = 1, 2
"""how the communicator has changed a chunk: only by drift, or by values of a peer too"""
WHOLE, LISTED, NOTHING, CODED = range(4)
"""what is kept: whole chunks, lists where they are short enough, nothing, or lists and codes"""
LIST_SHARE = 4
"""a list has at most one entry for so many values of its chunk"""
MOST_CODED = 15
"""So many updates of two bits fit into a chunk."""


class SparseChanges(NamedTuple):
    """The sparse changes of one chunk: their `positions`, and the old values `stored[which]`."""

    positions: Array
    stored: Array
    which: Array | slice

    @property
    def values(self) -> Array:
        return self.stored[self.which]


class EarlierValues:
    """Stores the values that `vector` had before the communicator changed it, chunk by chunk.

    A chunk has `chunk` values. Callers must hold the lock of the shared state.

    The other arrays are in shared memory too. `changed` has DRIFTED or MIXED for each chunk whose
    changes the model lacks, and training sets it to 0. `lengths` has the entries of each list,
    minus the number of coded updates, or 0 for a whole chunk. `form[0]` says what is kept.
    """

    def __init__(
        self, vector: Array, base: Array, chunk: int, changed: Array, lengths: Array, form: Array
    ) -> None:
        self._vector = vector
        self._base = base
        self._chunk = chunk
        self._changed = changed
        self._lengths = lengths
        self._form = form

    def set_storage_mode(self, form: int) -> None:
        """Choose how old values are stored: as WHOLE chunks, LISTED, also CODED, or NOTHING."""
        self._form[0] = form

    def mark_all_whole(self) -> None:
        """Count all chunks as changed and stored whole, so that no change writes to `base`."""
        self._changed[:] = MIXED
        self._lengths[:] = 0

    @property
    def sparse_chunk_mask(self) -> Array:
        """A mask of the chunks whose pending changes are stored sparsely."""
        found: Array = (self._changed != 0) & (self._lengths > 0)
        return found

    @property
    def coded_chunk_mask(self) -> Array:
        """A mask of the chunks whose pending changes are stored as dense updates."""
        found: Array = (self._changed != 0) & (self._lengths < 0)
        return found

    # before the communicator changes the vector

    def before_change(self, chunk: int, kind: int) -> None:
        """Save all values of `chunk` before a change of this `kind`, DRIFTED or MIXED."""
        if self._form[0] == NOTHING:
            return
        span = self._chunk_span(chunk)
        if not self._changed[chunk]:
            self._base[span] = self._vector[span]
        elif self._lengths[chunk] < 0:
            added = np.zeros(self._chunk, np.float32)
            self.add_coded_changes(span, added, copies_back=False)
            np.subtract(self._vector[span], added, out=self._base[span])
        elif self._lengths[chunk]:
            positions, before = (
                each[: self._lengths[chunk]].copy() for each in self._sparse_buffers(chunk)
            )
            self._base[span] = self._vector[span]
            self._base[span][positions[::-1]] = before[::-1]  # the first entry of a position counts
        self._lengths[chunk] = 0
        self._changed[chunk] = max(self._changed[chunk], kind)

    def before_dense_change(self, chunks: range, change: DenseChange) -> Array | None:
        """Save the `change` or the values of `chunks`, or return where the caller has to copy them.

        The caller reads them anyway, so that saves a pass over memory.
        """
        chosen = slice(chunks.start, chunks.stop)
        changed = np.count_nonzero(self._changed[chosen])
        if self._form[0] == NOTHING:
            return None
        has_whole_words = not self._chunk % (32 * GROUP)
        if self._form[0] == CODED and change and has_whole_words:
            self._keep_codes(chunks, change)
            return None
        if changed and (changed < len(chunks) or np.count_nonzero(self._lengths[chosen])):
            for chunk in chunks:
                self.before_change(chunk, MIXED)
        self._lengths[chosen] = 0
        self._changed[chosen] = MIXED
        span = slice(chunks.start * self._chunk, chunks.stop * self._chunk)
        return None if changed else self._base[span]

    def _keep_codes(self, chunks: range, change: DenseChange) -> None:
        """Append a dense change to the coded chunks. Save the values of those without room."""
        chosen = slice(chunks.start, chunks.stop)
        is_changed = self._changed[chosen] != 0
        counts = -self._lengths[chosen] * is_changed
        fits = ((counts > 0) | ~is_changed) & (counts + len(change) <= MOST_CODED)
        fits[-1] &= chunks.stop * self._chunk <= len(self._base)  # the last chunk may be short
        for index in np.flatnonzero(~fits):
            self.before_change(chunks[index], MIXED)
        kept = self._base[chunks.start * self._chunk :].view(np.int32)
        for update, factor in change:
            counts = (counts + 1) * fits
            scaled = update.bits, update.scales, update.codes, factor
            dense.loops().keep(self._chunk, self._chunk // MOST_CODED, counts, kept, scaled)
        self._lengths[chosen] = -counts
        self._changed[chosen] = MIXED

    def add_coded_changes(self, span: slice, v: Array, copies_back: bool) -> None:
        """Add the updates of a `span` whose chunks are coded to its contiguous values `v`.

        With `copies_back`, the vector gets the result.
        """
        copy = self._vector[span] if copies_back else v[:0]
        kept = self._chunk, self._chunk // MOST_CODED, -self._lengths, self._base.view(np.int32)
        dense.loops().repeat(*kept, span.start, v, copy)

    def before_sparse_change(self, chunk: int, positions: Array) -> None:
        """Save the old values at `positions` of one chunk, before a sparse update changes them."""
        listed_positions, before = self._sparse_buffers(chunk)
        length = int(self._lengths[chunk]) if self._changed[chunk] else 0
        is_dense = self._changed[chunk] and length <= 0
        end = length + len(positions)
        if self._form[0] not in (LISTED, CODED) or is_dense or end > len(before):
            self.before_change(chunk, MIXED)
            return
        listed_positions[length:end] = positions - chunk * self._chunk
        before[length:end] = self._vector[positions]
        self._lengths[chunk] = end
        self._changed[chunk] = MIXED

    # in training. All chunks in `span` are listed, and v has the model's values there

    def add_changes(self, span: slice, v: Array) -> None:
        """Add the communicator's pending sparse changes, x − b, to the model's values `v`."""
        x = self._vector[span]
        for entries in self._list_entries(span):
            at = entries.positions
            v[at] = x[at] + (v[at] - entries.values)

    def copy_past_changes(self, span: slice, v: Array) -> None:
        """Copy the model's values `v` to the vector, keeping the pending changes x − b on top."""
        x = self._vector[span]
        changes = []
        for entries in self._list_entries(span):
            at = entries.positions
            own = v[at]
            changes.append((at, x[at] + (own - entries.values)))
            entries.stored[entries.which] = own
        x[:] = v
        for positions, values in changes:
            x[positions] = values

    def equal(self, span: slice, v: Array) -> bool:
        """Return whether `v` equals this span of the vector before the communicator's changes."""
        b = self._vector[span].copy()
        for entries in self._list_entries(span):
            b[entries.positions] = entries.values
        return np.array_equal(b, v)

    def _list_entries(self, span: slice) -> Iterator[SparseChanges]:
        """Yield each chunk's sparse changes that lie in `span`, the latest first.

        NumPy keeps the last of several values that are assigned to one position.
        """
        for chunk in range(span.start // self._chunk, -(-span.stop // self._chunk)):
            whole = self._chunk_span(chunk)
            positions, before = (
                each[: self._lengths[chunk]][::-1] for each in self._sparse_buffers(chunk)
            )
            positions = positions + np.int64(whole.start - span.start)
            inside: Array | slice = slice(None)
            if whole.start < span.start or span.stop < whole.stop:
                inside = np.flatnonzero((positions >= 0) & (positions < span.stop - span.start))
            yield SparseChanges(positions[inside], before, inside)

    def _chunk_span(self, chunk: int) -> slice:
        return slice(chunk * self._chunk, min((chunk + 1) * self._chunk, len(self._base)))

    def _sparse_buffers(self, chunk: int) -> tuple[Array, Array]:
        """Return the buffers for the indices and the old values of a chunk's sparse changes."""
        memory = self._base[self._chunk_span(chunk)]
        most = len(memory) // LIST_SHARE
        return memory[:most].view(np.int32)[:most], memory[most : 2 * most]
