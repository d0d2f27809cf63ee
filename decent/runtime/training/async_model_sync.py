"""Synchronise a model on a GPU with the vector in host memory, in parallel to training.

The parameters are divided into buckets. Between two local steps, a copy of a bucket's values is
sent to the host while the GPU computes. There a thread synchronises the copy with the vector (see
`model_sync`). The difference c between the result and the copy is sent back, and added to the
model between two later steps. Several local steps may pass in between, because changes add up and
none is lost.

    on the GPU     w = v + c;   v ← w, rounded;   send w
    on the host    x, b ← x + (w − b);   c ← b − v

If possible, c is added right after the optimizers' steps, and w is read in `gossip.step()`.

So training only queues some copies, and never waits for one. A bucket is sent only if the
communicator will use its values (see `demand`), or has changed them.

All calls of CUDA are made in the training thread, also those that ask whether a copy is complete.
A call in another thread would break a CUDA graph that the script records at that moment.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from typing import NamedTuple, Protocol

import torch
from torch import Tensor, nn

from decent.model.inventory import Inventory
from decent.runtime.shared.earlier_values import LISTED, MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training.first_batch import is_capturing
from decent.runtime.training.model_sync import ADD, READ, SET, ModelSync, ParameterAccess, PartLock
from decent.system.resources import pinned_bytes

BUCKET = 1 << 22
"""the least number of values in a bucket, except the last one"""
MAX_SENT = 1 << 24
"""values that may be under way at once, as their copies take memory on the GPU; at least a quarter
of the model is allowed, and one bucket of any size"""
POLL_S = 0.0005
LEAST_DELAY = 2
"""local steps until the values of a bucket are in the vector"""


class Copy(NamedTuple):
    """A copy between a device and the host, which may be under way."""

    values: Tensor
    is_complete: Callable[[], bool]
    wait: Callable[[], object]
    """wait until it is complete"""


class Copies(Protocol):
    """Copies between a device and the host, in parallel to what the device computes.

    They are begun, and waited for, in the training thread only.
    """

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        """Return host memory from and to which the other methods copy."""

    def to_host(self, values: Tensor, memory: Tensor) -> Copy:
        """Begin to copy `values`, which must not change until it is complete, to host memory."""

    def to_device(self, memory: Tensor, device: torch.device) -> Copy:
        """Begin to copy host memory to the device."""


class CudaCopies:
    """Copies through pinned memory, on a separate stream for each GPU.

    So the kernels of the script, which are on its current stream, do not wait for a copy. Beyond
    the limit on pinned memory, ordinary memory is used, and training waits for those copies.
    """

    def __init__(self) -> None:
        self._may_pin = pinned_bytes()
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        needed = 1 << (size * dtype.itemsize - 1).bit_length()  # torch rounds it up
        if needed <= self._may_pin:
            self._may_pin -= needed
            try:
                return torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
            except RuntimeError:  # the system allows less
                self._may_pin = 0
        return torch.empty(size, dtype=dtype, device="cpu")

    def to_host(self, values: Tensor, memory: Tensor) -> Copy:
        stream = self._stream(values.device)
        stream.wait_stream(torch.cuda.current_stream(values.device))  # which computes the values
        with torch.cuda.stream(stream):
            memory.copy_(values, non_blocking=True)
        values.record_stream(stream)  # so that their memory is not used again before
        return _copy_on(stream, memory)

    def to_device(self, memory: Tensor, device: torch.device) -> Copy:
        stream = self._stream(device)
        with torch.cuda.stream(stream):
            values = memory.to(device, non_blocking=True)
        values.record_stream(torch.cuda.current_stream(device))  # which will use them
        return _copy_on(stream, values)

    def _stream(self, device: torch.device) -> torch.cuda.Stream:
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        return self._streams[device]


def _copy_on(stream: torch.cuda.Stream, values: Tensor) -> Copy:
    """Return the copy to `values` that was queued last on this stream."""
    # without `blocking`, waiting for the event would keep a core busy
    copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    copied.record(stream)

    def wait() -> None:
        with torch.cuda.device(stream.device):  # otherwise the current GPU might get a context
            copied.synchronize()

    return Copy(values, copied.query, wait)


class NoCopies:
    """For parameters that are in host memory already."""

    def host_memory(self, size: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(size, dtype=dtype, device="cpu")

    def to_host(self, values: Tensor, memory: Tensor) -> Copy:
        return complete_copy(memory.copy_(values))

    def to_device(self, memory: Tensor, device: torch.device) -> Copy:
        return complete_copy(memory)


def complete_copy(values: Tensor) -> Copy:
    """Return a copy that is complete already."""
    return Copy(values, lambda: True, lambda: None)


def copies_for(inventory: Inventory, several_processes: bool) -> Copies | None:
    """Return how the parameters of a model reach the host; None if `ModelSync` suffices.

    `several_processes` train the model together. They need buckets on the CPU too.
    """
    if any(device.type == "cuda" for device in inventory.devices):
        return CudaCopies()
    return NoCopies() if several_processes else None


@dataclass(eq=False)
class Bucket:
    """Consecutive parameters of one type on one device."""

    numbers: range
    span: slice
    """their part of the vector"""
    memory: Tensor
    """host memory with the precision of the vector: for their values, and then for the difference
    c, which the model lacks"""
    is_corrected: bool = False
    """whether c is not 0"""
    has_news: bool = False
    """whether c has changes of the communicator, and not only what was rounded off"""
    begun_step: int = 0
    """the local steps when its latest way to the vector began"""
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
    """Synchronises a model through `copies`. A thread does the work on the host.

    `lock` is held while a part of the vector changes. With `every_step`, the buckets are sent as
    often as possible, whether they are needed or not. Without `thread`, a test calls
    `synchronise_next` in its place.
    """

    def __init__(
        self,
        inventory: Inventory,
        shared: SharedState,
        lock: PartLock,
        copies: Copies,
        access: ParameterAccess | None = None,
        thread: bool = True,
        every_step: bool = True,
    ) -> None:
        super().__init__(inventory, shared, lock, access, every_step)
        shared.earlier.keep(LISTED)
        self._copies = copies
        self._wide = getattr(torch, self.layout.dtype)
        self._buckets = [
            Bucket(numbers, span, copies.host_memory(span.stop - span.start, self._wide))
            for numbers, span in _divide_into_buckets(self._ordered)
        ]
        self._max_sent = max(MAX_SENT, self.layout.numel // 4)
        self._waiting = deque[Bucket]()
        """buckets that are not under way"""
        self._to_device = deque[tuple[Bucket, Copy]]()
        """those whose correction c is copied to the device"""
        self._added = deque[tuple[Bucket, Tensor | None]]()
        """those that the model has added c to, each with what it has rounded off"""
        self._to_host = deque[tuple[Bucket, Copy]]()
        """those whose values are copied to the host"""
        self._arrived: SimpleQueue[Bucket | None] = SimpleQueue()
        """those that the thread has to synchronise with the vector; None: it has to end"""
        self._is_grouped = access is not None
        self._written_parameters = set[int]()
        """the numbers of those that the script has written since they were sent"""
        self._error: Exception | None = None
        self._throttled = True
        self._delays = deque([LEAST_DELAY], maxlen=len(self._buckets))
        """the local steps that the latest buckets took to reach the vector"""
        self._reset_buckets()
        self._threaded = thread
        if thread:
            threading.Thread(target=self._synchronise_in_thread, daemon=True).start()

    @property
    def under_way(self) -> int:
        """The number of buckets that were sent and are not synchronised yet."""
        return len(self._buckets) - len(self._waiting)

    @property
    def copied_step(self) -> int:
        return min(bucket.copied_step for bucket in self._buckets)

    def _copy_to_model(self) -> None:
        for bucket in self._buckets:
            bucket.memory.copy_(torch.from_numpy(self._vector[bucket.span]))
            copy = self._copies.to_device(bucket.memory, self._device(bucket))
            copy.wait()
            self._access(bucket.numbers, SET, copy.values)
        self._shared.changed[:] = 0
        self._reset_buckets()

    def close(self) -> None:
        super().close()
        self._arrived.put(None)

    def _reset_buckets(self) -> None:
        """Begin with no bucket under way, and the model equal to the vector except for rounding."""
        self._waiting.clear()
        for bucket in self._buckets:
            x = torch.from_numpy(self._vector[bucket.span])
            self._set_correction(bucket, x, x.to(self._dtype(bucket)))
            self._waiting.append(bucket)
            bucket.has_news = False
            self._note_copied(bucket, self._shared.steps)

    def _note_copied(self, bucket: Bucket, steps: int) -> None:
        bucket.copied_step = steps
        if not self._every_step:
            self._shared.copied[self._chunks(bucket)] = steps

    def _chunks(self, bucket: Bucket) -> slice:
        return self._shared.chunks_of(bucket.span.start, bucket.span.stop)

    def _note_written(self, numbers: set[int]) -> None:
        self._written_parameters |= numbers

    def _correct(self) -> None:
        if self._is_grouped or is_capturing():  # other processes take part in `step` only
            return
        self._corrected = True
        for bucket, correction in _take_complete(self._to_device, wait=False):
            self._check_types(bucket)
            values = self._access(bucket.numbers, ADD, correction)
            dtype = self._dtype(bucket)
            self._added.append((bucket, None if dtype == self._wide else values - values.to(dtype)))

    def _step(self) -> None:
        """Begin with due buckets, as many as may be under way, and continue with the others."""
        self._raise_error()
        if is_capturing():
            return  # the script's graph would repeat what is queued now
        waiting = [*self._waiting]
        sent = sum(each.size for each in self._buckets) - sum(each.size for each in waiting)
        if not self._every_step:
            turns = -(-self.layout.numel // max(1, self._max_sent))
            self._shared.copy_delay = turns * max([*self._delays])
        with self.changing_model():
            for bucket in filter(self._is_due, waiting):
                if sent and sent + bucket.size > self._max_sent:
                    break
                sent += bucket.size
                self._waiting.remove(bucket)
                self._begin_bucket(bucket)
            self._continue()

    def _is_due(self, bucket: Bucket) -> bool:
        """Return whether the communicator will soon use the values of a bucket, or has changed
        them."""
        if self._every_step or bucket.has_news:
            return True
        shared = self._shared
        chunks = self._chunks(bucket)
        needed = int(shared.wanted[chunks].max()) - 1  # the step that has just ended counts later
        if shared.planned_step <= shared.steps + 1 + shared.copy_delay:
            needed = max(needed, shared.planned_step - 1)
        # Chunks that it shares with other buckets always count as changed.
        first = chunks.start + (bucket.span.start % shared.chunk > 0)
        end = chunks.stop - (shared.span(chunks.start, chunks.stop).stop > bucket.span.stop)
        own = shared.changed[first:end]
        return bucket.copied_step < needed or not len(own) or bool(own.any())

    def _sync(self) -> None:
        """Wait for all buckets, send each once more, and copy the result to the model."""
        self._throttled = False
        self._wait_for_buckets()  # these lack the latest local steps
        for _ in self._buckets:
            self._begin_bucket(self._waiting.popleft())
            self._continue(wait=True)  # copies of all at once might not fit on the GPU
        self._wait_for_buckets()
        with self._lock(slice(None)):
            self._copy_to_model()
        self._throttled = True

    def _wait_for_buckets(self) -> None:
        """Wait until no bucket is under way."""
        while self.under_way:
            self._raise_error()
            self._continue(wait=True)
            if self._threaded:
                time.sleep(POLL_S)
            else:
                self.synchronise_next()

    def _raise_error(self) -> None:
        """Raise what the thread has failed with."""
        if self._error is not None:
            raise self._error

    def _begin_bucket(self, bucket: Bucket) -> None:
        """Begin to copy the bucket's correction to the device, or send its values without one."""
        bucket.begun_step = self._shared.steps
        if bucket.is_corrected:
            copy = self._copies.to_device(bucket.memory, self._device(bucket))
            self._to_device.append((bucket, copy))
        else:
            self._send_to_host(bucket, None)

    def _continue(self, wait: bool = False) -> None:
        """Take the next step with buckets whose copies are complete. `wait` until all are."""
        while self._added:
            bucket, rounded_off = self._added.popleft()
            self._send_to_host(bucket, None, rounded_off)
        if not self._corrected:
            for bucket, correction in _take_complete(self._to_device, wait):
                self._send_to_host(bucket, correction)
        for bucket, _ in _take_complete(self._to_host, wait):
            self._arrived.put(bucket)

    def _send_to_host(
        self, bucket: Bucket, correction: Tensor | None, rounded_off: Tensor | None = None
    ) -> None:
        """Add the correction to the model, and begin to copy its values to the host, together with
        what was `rounded_off` of an earlier correction."""
        self._check_types(bucket)
        action = READ if correction is None else ADD
        values = self._access(bucket.numbers, action, correction).to(self._wide)
        if rounded_off is not None:
            values += rounded_off
        bucket.step = self._shared.steps
        bucket.is_written = not self._written_parameters.isdisjoint(bucket.numbers)
        self._written_parameters.difference_update(bucket.numbers)
        self._to_host.append((bucket, self._copies.to_host(values, bucket.memory)))

    def _check_types(self, bucket: Bucket) -> None:
        for number in bucket.numbers:
            self._check_type(number, self._ordered[number])

    def _device(self, bucket: Bucket) -> torch.device:
        return self._ordered[bucket.numbers[0]].device

    def _dtype(self, bucket: Bucket) -> torch.dtype:
        return self._dtypes[bucket.numbers[0]]

    def _set_correction(self, bucket: Bucket, new: Tensor, in_model: Tensor) -> None:
        """Store what has to be added to the model, so that it becomes `new`."""
        torch.sub(new, in_model, out=bucket.memory)
        bucket.is_corrected = bool(bucket.memory.any())

    # in the thread, which must not call CUDA

    def synchronise_next(self) -> bool:
        """Synchronise the next bucket with the vector; return False after `close`."""
        bucket = self._arrived.get()
        if bucket is None:
            return False
        values = bucket.memory
        in_model = values.to(self._dtype(bucket), copy=True)
        chunks = self._chunks(bucket)
        with self._lock(bucket.span):
            for chunk in range(chunks.start, chunks.stop):
                self._synchronise_chunk(chunk, bucket)
            if bucket.is_written:
                self._shared.written[chunks] = 1
        self._note_copied(bucket, bucket.step)
        self._delays.append(max(LEAST_DELAY, self._shared.steps - bucket.begun_step))
        bucket.has_news = not values.to(in_model.dtype).equal(in_model)
        self._set_correction(bucket, values, in_model)
        self._waiting.append(bucket)
        return True

    def _synchronise_chunk(self, chunk: int, bucket: Bucket) -> None:
        """Set x, b and w to x + (w − b) in a chunk, as far as it belongs to the bucket."""
        shared = self._shared
        span = shared.span(chunk, chunk + 1)
        part = slice(max(span.start, bucket.span.start), min(span.stop, bucket.span.stop))
        w = bucket.memory[part.start - bucket.span.start : part.stop - bucket.span.start]
        if part != span:  # the rest of the chunk has to keep its earlier values
            shared.earlier.before_change(chunk, MIXED)
        if shared.earlier.is_listed(chunk):
            self._take_over_list(part, w)
            self._copy(part, w)
        elif shared.changed[chunk]:
            x, b = self._x_and_b(part)
            self._combine(x, b, w, block=BUCKET)
            b.copy_(x)
        else:
            self._copy(part, w)
        if part == span:
            shared.changed[chunk] = 0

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


def _take_complete(
    copies: deque[tuple[Bucket, Copy]], wait: bool
) -> Iterator[tuple[Bucket, Tensor]]:
    """Remove the copies that are complete, in their order, and yield the values."""
    while copies:
        bucket, copy = copies[0]
        if wait:
            copy.wait()
        elif not copy.is_complete():
            return
        copies.popleft()
        yield bucket, copy.values


def _divide_into_buckets(parameters: Sequence[nn.Parameter]) -> Iterator[tuple[range, slice]]:
    """Divide the parameters into buckets; yield their numbers, and their part of the vector."""
    first = start = end = 0
    for number, parameter in enumerate(parameters):
        one = parameters[first]
        alike = (parameter.device, parameter.dtype) == (one.device, one.dtype)
        if end > start and (not alike or end - start >= BUCKET):
            yield range(first, number), slice(start, end)
            first, start = number, end
        end += parameter.numel()
    yield range(first, len(parameters)), slice(start, end)
