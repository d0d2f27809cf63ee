"""On which stream, thread and GPU the calls of CUDA are made, with a stand-in for torch.cuda.

It says nothing about the time that a real GPU takes.
"""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from decent.model.device_copies import StreamCopies
from decent.store.workspace import HOST, Workspace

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
        patch.setattr(torch.cuda, "Stream", lambda device: FakeStream(self, GPU))
        patch.setattr(torch.cuda, "current_stream", lambda device: self.current)
        patch.setattr(torch.cuda, "stream", self._using)
        patch.setattr(Tensor, "record_stream", lambda _, stream: self.note("record", stream))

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
            target = torch.full_like(source, 0xFF)
        self.current.queue.append(lambda: target.copy_(source))
        return target


@pytest.fixture
def cuda(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCuda]:
    with FakeCuda() as made:
        made.install(monkeypatch)
        yield made


def workspace() -> Workspace:
    made = Workspace(HOST)
    made._copies = StreamCopies(GPU)
    return made


def test_where_cuda_is_called(cuda: FakeCuda) -> None:
    """Copies are on streams of their own, and all calls in the thread that trains."""
    space = workspace()
    for step in range(3):
        [values] = space.upload([np.full(5, step, np.float32)])
        download = space.download([values + 1])
        assert not download.has_arrived()
        cuda.complete_copies()
        assert download.arrays()[0].tolist() == [step + 1] * 5
    space._copies.wait()

    assert {call.thread for call in cuda.calls} == {threading.get_ident()}
    copies = [call for call in cuda.calls if call.name in ("copy_", "to")]
    assert {call.name for call in copies} == {"copy_", "to"}
    assert cuda.training not in {call.stream for call in copies}
    assert {call.gpu for call in cuda.calls if call.name == "synchronize"} == {GPU}

    # The values are complete before they are read, and their memory is kept until then.
    names = " ".join(call.name for call in cuda.calls if call.name not in ("pin", "synchronize"))
    assert re.fullmatch("(to record wait wait copy_ record copy_ query )+", f"{names} ")
    for before, call in pairwise(cuda.calls):
        if call.name == "record":
            assert call.stream is (cuda.training if before.name == "to" else before.stream)


def test_a_download_arrives_without_a_call_of_cuda(cuda: FakeCuda) -> None:
    """So the courier's thread does not break a graph that the script records."""
    download = workspace().download([torch.ones(5)])
    cuda.capturing = True
    assert not download.has_arrived()
    cuda.complete_copies()
    assert download.has_arrived()
    assert download.arrays()[0].tolist() == [1] * 5


def test_a_download_has_the_values_of_its_start(cuda: FakeCuda) -> None:
    """The script may change the model before the copy is made."""
    values = torch.ones(5)
    download = workspace().download([values])
    values.zero_()
    cuda.complete_copies()
    assert download.arrays()[0].tolist() == [1] * 5


@pytest.mark.parametrize(("allowed_mb", "pinned"), [("0", 0), ("3", 1), ("4", 2), ("100", 3)])
def test_pinned_memory_is_bounded(
    cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch, allowed_mb: str, pinned: int
) -> None:
    """torch takes 2 MiB for 1.2 MB."""
    monkeypatch.setenv("DECENT_PINNED_MB", allowed_mb)
    copies = StreamCopies(GPU)
    buffers = [copies.host_memory(300_000, torch.float32) for _ in range(3)]
    assert [*map(len, buffers)] == [300_000] * 3
    assert len(cuda.calls) == pinned
