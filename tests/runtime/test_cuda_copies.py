"""On which stream, thread and GPU the calls of CUDA are made, with a stand-in for torch.cuda.

It says nothing about the time that a real GPU takes.
"""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decent.model.device_copies import StreamCopies
from decent.model.inventory import inspect_model
from decent.model.vector import to_vector
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process import async_model_sync
from decent.runtime.training_process.async_model_sync import AsyncModelSync
from decent.runtime.training_process.model_sync import ModelSync
from runtime.scripts import net

GPU = torch.device("cuda", 1)


class Call(NamedTuple):
    """A call of CUDA, and where it was made."""

    name: str
    stream: FakeStream
    thread: int
    gpu: Any


class FakeStream:
    """A queue of copies. They are made when something has to wait for them."""

    def __init__(self, cuda: FakeCuda, device: Any) -> None:
        self.device = device
        self.queue: list[Callable[[], object]] = []
        self._cuda = cuda

    def wait_stream(self, other: FakeStream) -> None:
        self._cuda.note("wait", self)
        assert self._cuda.training in (self, other)
        other.run()

    def query(self) -> None:
        self._cuda.note("query", self)

    def synchronize(self) -> None:
        self._cuda.note("synchronize", self)
        self.run()

    def run(self) -> None:
        while self.queue:
            self.queue.pop(0)()


class FakeCuda(TorchFunctionMode):
    """A GPU whose memory is the host's. The current GPU is another one, as in many scripts."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Call] = []
        self.gpu: Any = "another"
        self.training = FakeStream(self, GPU)
        self.current = self.training
        self.capturing = False

    def note(self, name: str, stream: FakeStream) -> None:
        assert not self.capturing, f"{name} during the capture of a graph"
        self.calls.append(Call(name, stream, threading.get_ident(), self.gpu))

    def install(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: self.capturing)
        patch.setattr(torch.cuda, "Stream", lambda device: FakeStream(self, GPU))
        patch.setattr(torch.cuda, "current_stream", lambda device: self.current)
        patch.setattr(torch.cuda, "stream", self._using)
        patch.setattr(Tensor, "record_stream", lambda _, stream: self.note("record", stream))
        patch.setattr(Tensor, "is_cpu", False, raising=False)

    def complete_copies(self) -> None:
        for stream in {call.stream for call in self.calls}:
            stream.run()

    @contextmanager
    def _using(self, stream: FakeStream) -> Iterator[None]:
        before = self.current, self.gpu
        self.current, self.gpu = stream, stream.device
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
        if options.get("device") == GPU:
            options["device"] = "cpu"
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


class CudaCopies(StreamCopies):
    """Takes all parameters to be on the `GPU`."""

    def __init__(self) -> None:
        super().__init__(GPU)

    def to_device(self, memory: Tensor, device: torch.device) -> Tensor:
        return super().to_device(memory, GPU)


def test_where_cuda_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies are on streams of their own, and all calls in the thread that trains."""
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
            cuda.complete_copies()
        sync.sync()
        sync.close()
    np.testing.assert_allclose(vector, expected, rtol=1e-5)
    np.testing.assert_array_equal(to_vector(model), vector)

    assert {call.thread for call in cuda.calls} == {threading.get_ident()}
    copies = [call for call in cuda.calls if call.name in ("copy_", "to")]
    assert {call.name for call in copies} == {"copy_", "to"}
    assert cuda.training not in {call.stream for call in copies}
    assert {call.gpu for call in cuda.calls if call.name == "synchronize"} == {GPU}

    # The values are complete before they are read, and their memory is kept until then.
    names = " ".join(call.name for call in cuda.calls if call.name not in ("pin", "synchronize"))
    assert re.fullmatch("(to record wait |wait copy_ copy_ query record )+", f"{names} ")
    for before, call in pairwise(cuda.calls):
        if call.name == "record":
            assert call.stream is (cuda.training if before.name == "to" else before.stream)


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
        cuda.complete_copies()
        cuda.capturing = True
        sync.step()
        assert sync.synchronise_next()
        sync.step()
        cuda.capturing = False
        sync.sync()
    np.testing.assert_array_equal(to_vector(model), vector)


@pytest.mark.parametrize("device", ["cpu", "without streams", "with streams"])
def test_a_wait_for_peers_pays_for_its_copies(device: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cuda = FakeCuda()
    if device != "cpu":
        cuda.install(monkeypatch)
    inventory = inspect_model(net())
    shared = SharedState(1, 26, "float32")
    with cuda:
        if device == "with streams":
            sync = AsyncModelSync(inventory, shared, lambda span: nullcontext(), CudaCopies())
        else:
            sync = ModelSync(inventory, shared)
        assert (sync.hand_over_step() > 0) == (device != "cpu")
        sync.close()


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
        cuda.complete_copies()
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
