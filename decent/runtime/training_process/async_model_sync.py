"""Synchronise a model on a GPU with the vector in host memory, in parallel to training.

The parameters are divided into buckets. At the end of a local step, a bucket gets its correction c,
and a copy of its values is sent to the host. While the GPU computes the next step, a thread
synchronises that copy with the vector (see `model_sync`), which gives the next correction. So
corrections reach the model one step later than on the CPU.

    on the GPU     w = v + c;   v ← w, rounded;   send w
    on the host    x, b ← x + (w − b);   c ← b − v

If possible, c is added right after the optimizers' steps, and w is read in `gossip.step()`.

Training only queues this work, and the GPU waits only for c. A bucket that the thread still has at
the end of a step is left out; changes add up, so none is lost. A bucket is sent only if the
communicator will use its values (see `demand`), or has changed them.

The thread never calls CUDA. That would break a CUDA graph that the script records at that moment.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from queue import SimpleQueue

import numpy as np
import torch
from torch import Tensor, nn

from decent.errors import ModelError
from decent.model.device_copies import (
    DeviceCopies,
    HasArrived,
    NoCopies,
    StreamCopies,
    free_bytes,
    has_streams,
)
from decent.model.inventory import ParameterInventory
from decent.model.vector import Vector
from decent.runtime.shared.earlier_values import LISTED, MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.first_batch import is_capturing_cuda_graph
from decent.runtime.training_process.model_sync import ModelSync, SpanLock
from decent.runtime.training_process.parameters.learnable import ADD, READ, SET, ParameterAccess
from decent.runtime.training_process.parameters.transfer import in_tiles

BUCKET = 1 << 22
"""the least number of values in a bucket, except the last one"""
MAX_SENT = 3 << 24
"""values that may always be in flight at once, or a quarter of the model if that is more. Their
copies take memory on the GPU"""
FREE_SHARE = 0.25
"""More may be in flight, in this share of the memory that training leaves free on the GPU."""
FREE_AFTER = 8
"""steps after which training has allocated its memory"""
TILE = 1 << 18
"""values that the thread handles at once. After each operation it waits for the interpreter"""
POLL_S = 0.001


def copies_for(inventory: ParameterInventory, several_processes: bool) -> DeviceCopies | None:
    """Return the object that copies parameters to host memory; None if `ModelSync` suffices.

    `several_processes` train the model together. They need buckets on the CPU too.
    """
    for device in filter(has_streams, inventory.devices):
        return StreamCopies(device)
    return NoCopies() if several_processes else None


@dataclass(eq=False)
class Bucket:
    """Consecutive parameters of one type on one device."""

    numbers: range
    span: slice
    """their span of the vector"""
    memory: Tensor
    """host memory with the precision of the vector: for their values, and then for the difference
    c, which the model lacks"""
    is_corrected: bool = False
    """whether c is not 0"""
    has_news: bool = False
    """whether c has changes of the communicator, and not only what was rounded off"""
    delay: int = 1
    """the local steps that its latest way to the vector took"""
    step: int = 0
    """the local steps in the values that were sent last"""
    copied_step: int = 0
    """the local steps in the values that have reached the vector"""
    is_written: bool = False
    """whether the script has written to the values that were sent last"""

    @property
    def size(self) -> int:
        return int(self.span.stop - self.span.start)


class AsyncModelSync(ModelSync):
    """Synchronises a GPU model with the shared parameter vector in a background thread.

    `lock` is held while a span of the vector changes. With `every_step`, the buckets are sent as
    often as possible, whether they are needed or not. Without `thread`, a test calls
    `synchronise_next` in its place.
    """

    _can_add_codes = False

    def __init__(
        self,
        inventory: ParameterInventory,
        shared: SharedState,
        lock: SpanLock,
        copies: DeviceCopies,
        access: ParameterAccess | None = None,
        thread: bool = True,
        every_step: bool = True,
    ) -> None:
        super().__init__(inventory, shared, lock, access, every_step)
        shared.earlier.set_storage_mode(LISTED)
        self._copies = copies
        self._buckets = [
            Bucket(numbers, span, copies.host_memory(span.stop - span.start, self.learnable.wide))
            for numbers, span in _divide_into_buckets(self.learnable.ordered)
        ]
        self._max_sent = max(MAX_SENT, -(-self.layout.numel // 4))
        self._steps = 0
        self._waiting = deque[Bucket]()
        """buckets that are not under way"""
        self._added = deque[tuple[Bucket, Tensor | None]]()
        """those that the model has added c to, each with what it has rounded off"""
        self._sent: SimpleQueue[tuple[Bucket, HasArrived] | None] = SimpleQueue()
        """those that the thread has to synchronise with the vector; None: it has to end"""
        self._is_grouped = access is not None
        self._written_parameters = set[int]()
        """the numbers of those that the script has written since they were sent"""
        self._error: Exception | None = None
        self._throttled = True
        self._reset_buckets(self._vector)
        self._threaded = thread
        if thread:
            threading.Thread(target=self._synchronise_in_thread, daemon=True).start()

    @property
    def under_way(self) -> int:
        """The number of parameter buckets in flight between the GPU and shared memory."""
        return len(self._buckets) - len(self._waiting)

    @property
    def copied_step(self) -> int:
        return min(bucket.copied_step for bucket in self._buckets)

    def _load(self, vector: Vector) -> None:
        for bucket in self._buckets:
            bucket.memory.copy_(torch.from_numpy(vector[bucket.span]))
            self.learnable.access(bucket.numbers, SET, self._bucket_to_device(bucket))
            self._copies.wait()
        self._reset_buckets(vector)

    def hand_over_step(self) -> float:
        copying_s = super().hand_over_step()
        self._shared.copy_delay = 0
        return copying_s

    @property
    def can_hand_over(self) -> bool:
        return super().can_hand_over and not is_capturing_cuda_graph()

    def set_aside(self) -> None:
        self._wait_for_buckets()  # the thread needs the earlier values
        super().set_aside()

    def start_one_way_sync(self) -> None:
        self._wait_for_buckets()  # the thread needs the earlier values
        super().start_one_way_sync()

    def close(self) -> None:
        super().close()
        self._sent.put(None)

    def _reset_buckets(self, vector: Vector) -> None:
        """Mark all buckets as idle, when the model equals `vector` except for rounding."""
        self._waiting.clear()
        for bucket in self._buckets:
            bucket.is_corrected = False
            if self._dtype(bucket) != self.learnable.wide:  # c is what the model has rounded off
                x = torch.from_numpy(vector[bucket.span])
                torch.sub(x, x.to(self._dtype(bucket)), out=bucket.memory)
                bucket.is_corrected = bool(bucket.memory.any())
            self._waiting.append(bucket)
            bucket.has_news = False
            self._note_copied(bucket, self._shared.steps)
        self._shared.under_way[:] = 0

    def _note_copied(self, bucket: Bucket, steps: int) -> None:
        bucket.copied_step = steps
        if not self._every_step:
            self._shared.copied[self._chunks(bucket)] = steps

    def _chunks(self, bucket: Bucket) -> slice:
        return self._shared.chunks_in_range(bucket.span.start, bucket.span.stop)

    def _note_written(self, numbers: set[int]) -> None:
        self._written_parameters |= numbers

    def _apply_peer_changes(self) -> None:
        if self._is_grouped and self.kept_weights.places:
            raise ModelError(
                "the optimizer keeps a copy of the weights, which cannot get the peers' changes in "
                "a worker of several processes",
                remedy="use one GPU for each worker, or an optimizer without such a copy",
            )
        if self._is_grouped or is_capturing_cuda_graph():  # other ranks take part in `step` only
            return
        self._corrected = True
        for bucket in self._take_due_buckets():
            rounded_off = None
            if bucket.is_corrected:
                self.learnable.check_types(bucket.numbers)
                values = self.learnable.access(bucket.numbers, ADD, self._bucket_to_device(bucket))
                if self._dtype(bucket) != self.learnable.wide:
                    rounded_off = values - values.to(self._dtype(bucket))
            self._added.append((bucket, rounded_off))

    def _step(self) -> None:
        """Start copying to host memory the parameter buckets that need synchronising."""
        self._raise_error()
        if is_capturing_cuda_graph():
            return  # the script's graph would repeat what is queued now
        step = self._shared.steps + 1  # the step that has just ended is counted later
        self._steps += 1
        self._lr_factor = self._shared.lr_factor
        if self._steps == FREE_AFTER and not self._is_grouped:
            self._use_free_memory()
        turns = -(-self.layout.numel // self._max_sent)
        self._shared.copy_delay = turns * max(each.delay for each in self._buckets)
        with self.changing_model():
            self._send_corrected_buckets(step)
            if not self._corrected:
                for bucket in self._take_due_buckets():
                    self._correct_and_send(bucket, step)

    def _use_free_memory(self) -> None:
        """Allow as many values in flight as the GPUs have room for, with a copy each way."""
        if self._max_sent < self.layout.numel:
            free = min(map(free_bytes, {each.device for each in self.learnable.ordered}))
            self._max_sent += int(FREE_SHARE * free) // (2 * self.learnable.wide.itemsize)

    def _take_due_buckets(self) -> Iterator[Bucket]:
        """Dequeue and yield the buckets that are due, up to the limit of values in flight."""
        waiting = [*self._waiting]
        sent = self.layout.numel - sum(each.size for each in waiting)
        for bucket in filter(self._is_bucket_due, waiting):
            if sent >= self._max_sent:
                break
            sent += bucket.size
            self._waiting.remove(bucket)
            yield bucket

    def _is_bucket_due(self, bucket: Bucket) -> bool:
        """Return whether the communicator will soon use the values of a bucket, or has changed
        them."""
        if self._every_step or bucket.has_news:
            return True
        shared = self._shared
        chunks = self._chunks(bucket)
        needed = int(shared.wanted[chunks].max())
        if shared.planned_step <= shared.steps + 1 + shared.copy_delay:
            needed = max(needed, shared.planned_step)
        # Chunks that it shares with other buckets always count as changed.
        first = chunks.start + (bucket.span.start % shared.chunk > 0)
        end = chunks.stop - (
            shared.slice_of_chunks(chunks.start, chunks.stop).stop > bucket.span.stop
        )
        own = shared.changed[first:end]
        return bucket.copied_step < needed or not len(own) or bool(own.any())

    def _sync(self) -> None:
        """Synchronise the whole model with the shared parameter vector, blocking until done."""
        self._throttled = False
        self._wait_for_buckets()  # these lack the latest local steps
        for _ in self._buckets:
            self._correct_and_send(self._waiting.popleft(), self._shared.steps)
            self._copies.wait()  # copies of all at once might not fit on the GPU
        self._wait_for_buckets()
        with self._lock(slice(None)):
            self._copy_to_model()
        self._throttled = True

    def _wait_for_buckets(self) -> None:
        """Wait until no bucket is in flight."""
        self._send_corrected_buckets(self._shared.steps)
        self._copies.wait()
        while self.under_way and not self._closed:
            self._raise_error()
            if self._threaded:
                time.sleep(POLL_S)
            else:
                self.synchronise_next()

    def _raise_error(self) -> None:
        """Raise what the thread has failed with."""
        if self._error is not None:
            raise self._error

    def _bucket_to_device(self, bucket: Bucket) -> Tensor:
        return self._copies.to_device(
            bucket.memory, self.learnable.ordered[bucket.numbers[0]].device
        )

    def _correct_and_send(self, bucket: Bucket, step: int) -> None:
        self.learnable.check_types(bucket.numbers)
        if bucket.is_corrected:
            values = self.learnable.access(bucket.numbers, ADD, self._bucket_to_device(bucket))
        else:
            values = self.learnable.access(bucket.numbers, READ, None).to(self.learnable.wide)
        self._send(bucket, values, step)

    def _send_corrected_buckets(self, step: int) -> None:
        """Copy to the host the buckets that got the peers' changes after the optimizer step."""
        while self._added:
            bucket, rounded_off = self._added.popleft()
            self.learnable.check_types(bucket.numbers)
            values = self.learnable.access(bucket.numbers, READ, None).to(self.learnable.wide)
            if rounded_off is not None:
                values += rounded_off
            self._send(bucket, values, step)

    def _send(self, bucket: Bucket, values: Tensor, step: int) -> None:
        """Start copying a bucket's `values`, as of local step `step`, to host memory."""
        bucket.step = step
        bucket.is_written = not self._written_parameters.isdisjoint(bucket.numbers)
        self._written_parameters.difference_update(bucket.numbers)
        self._shared.under_way[self._chunks(bucket)] = step
        self._sent.put((bucket, self._copies.to_host(values, bucket.memory)))

    def _dtype(self, bucket: Bucket) -> torch.dtype:
        return self.learnable.dtypes[bucket.numbers[0]]

    # in the thread, which must not call CUDA

    def synchronise_next(self) -> bool:
        """Merge the next parameter bucket with the shared vector; return False after `close`."""
        sent = self._sent.get()
        if sent is None:
            return False
        bucket, has_arrived = sent
        while not has_arrived():
            if self._closed:
                return False
            time.sleep(POLL_S)
        bucket.has_news = False
        bucket.is_corrected = False
        with self._lock(bucket.span), np.errstate(all="ignore"):
            self._synchronise_bucket(bucket)
            if bucket.is_written:
                self._shared.written[self._chunks(bucket)] = 1
            self._note_copied(bucket, bucket.step)
        bucket.delay = max(1, self._shared.steps + 1 - bucket.step)
        self._waiting.append(bucket)
        return True

    def _synchronise_bucket(self, bucket: Bucket) -> None:
        """Set x to x + (w − b), and put the correction c in the place of w."""
        shared = self._shared
        transfer = self.transfer
        span = bucket.span
        chunks = range(len(shared.changed))[self._chunks(bucket)]
        # The rest of a chunk at the bucket's edge has to keep its earlier values.
        edges = {
            chunk
            for chunk in {*chunks[:1], *chunks[-1:]}
            if self._overlap(span, chunk, chunk) != shared.slice_of_chunks(chunk, chunk + 1)
        }
        for chunk in edges:
            shared.earlier.before_change(chunk, MIXED)
        changed = shared.changed != 0
        listed = shared.earlier.sparse_chunk_mask
        for (is_changed, is_listed), alike in groupby(chunks, lambda k: (changed[k], listed[k])):
            run = list(alike)
            overlap = self._overlap(span, run[0], run[-1])
            w = bucket.memory[overlap.start - span.start : overlap.stop - span.start]
            if is_listed:
                transfer.copy_keeping_sparse_changes(overlap, w)
            for x, b, w_ in in_tiles(TILE, self._vector[overlap], shared.base[overlap], w.numpy()):
                if not is_changed:
                    transfer.model_changed = transfer.model_changed or not np.array_equal(x, w_)
                    x[:] = w_
                elif not is_listed:
                    transfer.model_changed = transfer.model_changed or not np.array_equal(b, w_)
                    x -= b
                    x += w_
                self._leave_correction(bucket, x, w_, is_changed)
        shared.changed[chunks.start : chunks.stop] = 0
        for chunk in edges:
            overlap = self._overlap(span, chunk, chunk)
            shared.base[overlap] = self._vector[overlap]
            shared.changed[chunk] = MIXED

    def _overlap(self, span: slice, first: int, last: int) -> slice:
        """Return what of `span` lies in the chunks `first` to `last`."""
        whole = self._shared.slice_of_chunks(first, last + 1)
        return slice(max(span.start, whole.start), min(span.stop, whole.stop))

    def _leave_correction(self, bucket: Bucket, x: Vector, w: Vector, is_changed: bool) -> None:
        """Replace a tile `w` of the bucket by what the model lacks of `x`."""
        if self._dtype(bucket) != self.learnable.wide:
            new = torch.from_numpy(x)
            in_model = torch.from_numpy(w).to(self._dtype(bucket))
            bucket.has_news = bucket.has_news or not new.to(in_model.dtype).equal(in_model)
            torch.sub(new, in_model, out=torch.from_numpy(w))
            bucket.is_corrected = bucket.is_corrected or bool(w.any())
        elif is_changed:
            np.subtract(x, w, out=w)
            bucket.has_news = bucket.has_news or bool(w.any())
            bucket.is_corrected = bucket.has_news
        else:
            w.fill(0)

    def _synchronise_in_thread(self) -> None:
        """Synchronise buckets for at most half of the time, unless training waits for it."""
        try:
            while True:
                start_s = time.thread_time()
                if not self.synchronise_next():
                    return
                if self._throttled:
                    time.sleep(time.thread_time() - start_s)
        except Exception as error:
            self._error = error


def _divide_into_buckets(parameters: Sequence[nn.Parameter]) -> Iterator[tuple[range, slice]]:
    """Divide the parameters into buckets; yield their numbers, and their span of the vector."""
    first = start = end = 0
    for number, parameter in enumerate(parameters):
        one = parameters[first]
        alike = (parameter.device, parameter.dtype) == (one.device, one.dtype)
        if end > start and (not alike or end - start >= BUCKET):
            yield range(first, number), slice(start, end)
            first, start = number, end
        end += parameter.numel()
    yield range(first, len(parameters)), slice(start, end)
