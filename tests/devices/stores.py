"""A store with the worker's side of its codes, and tests that run beside the strict device."""

import functools
import importlib
import inspect
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decent.dynamics import PlainGossip, system_on
from decent.store import ModelStore, Parameters
from decent.store.store import Results
from decent.topology import family
from decent.worker import Limits
from decent.worker.codes.coder import Changes, Coder, Request, Unsuited
from decent.worker.codes.tensors import Tensors
from decent.worker.codes.vectors import UNIT, Coded
from decent.worker.jobs import Code, Jobs
from decent.worker.slots import Array, Slots


def on_device(test: Callable[..., None]) -> Callable[..., None]:
    """Make `test` run in the process that has the device, and print the text that it returns."""

    @functools.wraps(test)
    def submit(device_process: Executor, **arguments: object) -> None:
        if text := device_process.submit(_run, test.__module__, test.__name__, arguments).result():
            print(text)

    given = inspect.signature(test).parameters.values()
    added = inspect.Parameter("device_process", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    submit.__signature__ = inspect.Signature([added, *given])
    return submit


def _run(module: str, name: str, arguments: dict[str, object]) -> str | None:
    torch.strict.synchronize()
    torch.strict.reset_counts()
    try:
        return getattr(importlib.import_module(module), name).__wrapped__(**arguments)
    except pytest.fail.Exception as error:  # it cannot be pickled
        raise AssertionError(str(error)) from error


class CodedModel:
    """The store of these `tensors`, in the pieces of the default method. Jobs wait for `run`."""

    def __init__(self, tensors: Sequence[Tensor], in_factors: bool = False) -> None:
        self.store = ModelStore(Parameters(tensors, torch.float32))
        self.jobs = Jobs()
        limits = Limits()
        untouched = np.zeros((1, self.store.parameters.size), np.float32)
        slots = Slots(untouched, system_on(PlainGossip(), family("complete", 2)), limits.chunk)
        context: Any = SimpleNamespace(jobs=self.jobs, limits=limits)
        shapes = Tensors([tuple(each.shape) for each in tensors])
        self.coder = Coder(context, slots, shapes, signs_for_factors=True)
        self.common = self.coder.divide(limits.least_pieces, in_factors)
        self.pieces = range(len(self.common.spans))
        self._results: list[Results] = []

    def run(self) -> None:
        """Run the queued jobs, as the end of a step does."""
        waiting = [*self.jobs.waiting]
        self.jobs.waiting.clear()
        self.store.change(waiting, self._results.append)
        self.store.look(0, False, self._results.append)

    def receive(self) -> None:
        """Wait for the results without a call of the device, and pass them on."""
        found = {}
        while self._results:
            if self._results[0].has_arrived():
                found |= self._results.pop(0).take()
        self.jobs.on_results(found, self.jobs.count, 0)

    def finish(self) -> None:
        while not self.jobs.is_idle:
            self.run()
            self.receive()

    def encode(self, code: Code) -> list[Coded]:
        """Run the queued jobs, and return the unsent changes of each piece in this `code`."""
        request = Request(bits=0.25, share=0.01, limit=1 << 20, code=code)
        found: dict[int, Changes] = {}
        for piece in self.pieces:
            self.coder.measure(piece, request, functools.partial(found.__setitem__, piece))
        self.finish()
        coded = []
        for piece in self.pieces:
            try:
                coded.append(self.coder.encode(found[piece], UNIT))
            except Unsuited as error:
                if error.next_code is not Code.FACTORS:  # their first pass only finds directions
                    raise
        return coded if len(coded) == len(self.pieces) else self.encode(code)

    def integers(self) -> Array:
        pieces = self.common.read()
        self.finish()
        return np.concatenate(pieces)

    def values(self) -> Array:
        """Return the parameters, with what their type rounds off."""
        out = torch.empty(self.store.parameters.size)
        return self.store.parameters.read(0, out).numpy().copy()
