"""On which stream, thread and GPU the calls of CUDA are made, with a stand-in for torch.cuda.

It says nothing about the time that a real GPU takes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training import async_model_sync
from decent.runtime.training.async_model_sync import AsyncModelSync, CudaCopies
from runtime.scripts import net


class Call(NamedTuple):
    """A call of CUDA, and where it was made."""

    name: str
    stream: FakeStream
    thread: int
    gpu: Any


class FakeStream:
    """A queue of copies. They are made when an event behind them has to be complete."""

    def __init__(self, cuda: FakeCuda, device: Any) -> None:
        self.device = device
        self.queue: list[Callable[[], object]] = []
        self._cuda = cuda

    def wait_stream(self, other: FakeStream) -> None:
        assert other is self._cuda.training
        self._cuda.note("wait for training", self)

    def run(self) -> None:
        while self.queue:
            self.queue.pop(0)()


class FakeEvent:
    """An event that is complete when a script has asked twice."""

    def __init__(self, cuda: FakeCuda, blocking: bool = False) -> None:
        assert blocking, "waiting for such an event keeps a core busy"
        self._cuda = cuda
        self._asked = 0

    def record(self, stream: FakeStream) -> None:
        self._stream = stream

    def query(self) -> bool:
        self._cuda.note("query", self._stream)
        self._asked += 1
        if self._asked > 1:
            self._stream.run()
        return self._asked > 1

    def synchronize(self) -> None:
        self._cuda.note("synchronize", self._stream)
        self._stream.run()


class FakeCuda(TorchFunctionMode):
    """A GPU whose memory is the host's. The current GPU is another one, as in many scripts."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Call] = []
        self.gpu: Any = "another"
        self.training = self.current = FakeStream(self, torch.device("cpu"))
        self.capturing = False

    def note(self, name: str, stream: FakeStream) -> None:
        assert not self.capturing, f"{name} during the capture of a graph"
        self.calls.append(Call(name, stream, threading.get_ident(), self.gpu))

    def install(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: self.capturing)
        patch.setattr(torch.cuda, "Stream", lambda device: FakeStream(self, device))
        patch.setattr(torch.cuda, "Event", lambda **options: FakeEvent(self, **options))
        patch.setattr(torch.cuda, "current_stream", lambda device: self.current)
        patch.setattr(torch.cuda, "stream", lambda stream: self._using(stream, stream.device))
        patch.setattr(Tensor, "record_stream", lambda _, stream: self.note("record", stream))
        patch.setattr(torch.cuda, "device", lambda device: self._using(self.current, device))

    @contextmanager
    def _using(self, stream: FakeStream, gpu: Any) -> Iterator[None]:
        before = self.current, self.gpu
        self.current, self.gpu = stream, gpu
        yield
        self.current, self.gpu = before

    def __torch_function__(
        self, function: Any, types: Any, arguments: Any = (), options: Any = None
    ) -> Any:
        """Queue copies between host and GPU on the current stream."""
        options = dict(options or {})
        name = getattr(function, "__name__", "")
        if options.pop("pin_memory", False):
            self.note("pin", self.current)
        if not options.pop("non_blocking", False):
            return function(*arguments, **options)
        self.note(name, self.current)
        if name == "copy_":
            target, source = arguments
        else:
            source = arguments[0]
            target = torch.full_like(source, torch.nan)
        self.current.queue.append(lambda: target.copy_(source))
        return target


def test_where_cuda_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies are on a stream of their own, and all calls in the thread that trains."""
    monkeypatch.setattr(async_model_sync, "BUCKET", 5)
    cuda = FakeCuda()
    cuda.install(monkeypatch)
    model = net()
    shared = SharedState(1, 26, "float32")
    vector = shared.state[0]
    lock = threading.RLock()
    with cuda:
        sync = AsyncModelSync(inspect_model(model), shared, lambda span: lock, CudaCopies())
        expected = to_vector(model)
        for step in range(50):
            with lock:
                shared.earlier.before_change(0, MIXED)
                vector += 1.0
            expected += 1.0
            if step % 3:
                with torch.no_grad():
                    for each in model.parameters():
                        each += 0.5
                expected += 0.5
            sync.step()
        sync.sync()
        sync.close()
    np.testing.assert_allclose(vector, expected, rtol=1e-5)
    np.testing.assert_array_equal(to_vector(model), vector)

    assert {call.thread for call in cuda.calls} == {threading.get_ident()}
    copies = [call for call in cuda.calls if call.name in ("copy_", "to")]
    assert {call.name for call in copies} == {"copy_", "to"}
    [stream] = {call.stream for call in copies}
    assert stream is not cuda.training
    assert {call.gpu for call in cuda.calls if call.name == "synchronize"} == {stream.device}

    names = [call.name for call in cuda.calls]
    for number, name in enumerate(names):
        if name == "copy_":  # to the host: the values are complete, and their memory is kept
            assert names[number - 1] == "wait for training"
            assert cuda.calls[number + 1][:2] == ("record", stream)
        if name == "to":
            assert cuda.calls[number + 1][:2] == ("record", cuda.training)


def test_a_step_that_a_graph_captures_calls_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread may have work meanwhile, which it does without CUDA."""
    cuda = FakeCuda()
    cuda.install(monkeypatch)
    model = net()
    shared = SharedState(1, 26, "float32")
    vector = shared.state[0]
    with cuda:
        sync = AsyncModelSync(
            inspect_model(model), shared, lambda span: nullcontext(), CudaCopies(), thread=False
        )
        sync.step()
        sync.step()
        cuda.capturing = True
        sync.step()
        assert sync.synchronise_next()
        sync.step()
        cuda.capturing = False
        sync.sync()
    np.testing.assert_array_equal(to_vector(model), vector)


def test_a_copy_reads_what_was_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The script may change the model before the copy is made."""
    cuda = FakeCuda()
    cuda.install(monkeypatch)
    model = net()
    before = to_vector(model)
    with cuda:
        shared = SharedState(1, 26, "float32")
        sync = AsyncModelSync(
            inspect_model(model), shared, lambda span: nullcontext(), CudaCopies(), thread=False
        )
        sync.step()
        with torch.no_grad():
            for each in model.parameters():
                each.fill_(0)
        sync._continue(wait=True)
        sent: Tensor = sync._buckets[0].memory
        np.testing.assert_array_equal(sent.numpy(), before)


@pytest.mark.parametrize(("allowed_mb", "pinned"), [("0", 0), ("3", 1), ("4", 2), ("100", 3)])
def test_pinned_memory_is_bounded(
    monkeypatch: pytest.MonkeyPatch, allowed_mb: str, pinned: int
) -> None:
    """torch takes 2 MiB for 1.2 MB."""
    monkeypatch.setenv("DECENT_PINNED_MB", allowed_mb)
    copies = CudaCopies()
    with FakeCuda() as cuda:
        for _ in range(3):
            assert len(copies.host_memory(300_000, torch.float32)) == 300_000
    assert len(cuda.calls) == pinned
