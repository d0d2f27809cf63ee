"""A training script in this process, and a peer that exchanges with it all the time."""

import json
import math
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from decent.model.model_file import ORDER, load_metadata, load_state
from decent.runtime.shared import answers, commands
from decent.runtime.training_process.gossip import Gossip
from decent.worker import jobs
from runtime.host import Host
from runtime.nodes import until


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


class Script:
    """A usual training loop; `make` is Gossip or `Nothing`."""

    def __init__(self, make: Callable[..., Any]) -> None:
        self.make, self.model, self.optimizer, self.gossip = make, net(), Any, Any

    def begin(self, optimizer: Any = None) -> None:
        self.optimizer = optimizer or torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.gossip = self.make(self.model, self.optimizer)
        torch.manual_seed(1)

    def loss(self) -> Tensor:
        return (self.model(torch.randn(5, 3)) - 1).square().mean()

    def update(self) -> None:
        self.optimizer.zero_grad()
        self.loss().backward()
        self.optimizer.step()

    def train(self, steps: int = 4, each: Callable[[nn.Module], object] = lambda m: None) -> None:
        for _ in range(steps):
            self.update()
            each(self.model)
            self.gossip.step(loss=1.0)


class Nothing:
    """The `gossip` of a script without decent."""

    def __init__(self, *_: Any) -> None: ...
    def step(self, **_: Any) -> None: ...


class Peer(Host):
    """Replaces a `CommunicatorProcess`: one peer, which starts with the same parameters."""

    pid = 0

    def __init__(self, spec: Any, board: Any, meanwhile: Any, lock: Any = None) -> None:
        super().__init__(spec, board)
        self.run_jobs: Callable[[], bool]
        self._theirs = self.vector.astype(np.float64)
        self._brought = np.zeros_like(self._theirs)
        self._asked: commands.TakeMean
        self._turn = threading.RLock()  # the courier's thread sends too
        self.merged: Any = None
        self.off = math.inf
        """How far the merge began from the model, or the model's changes from the exchanges."""

    def exchange(self) -> None:
        """Move both workers to their mean."""
        change = ((self._theirs - self.vector) / 2).astype(self.vector.dtype)
        self.change(change)
        self._theirs -= change
        self._brought += change
        self.copy.queue_changes()
        self.wake()

    def wake(self) -> None:
        """Keep a read of the model in the queue."""
        with self._turn:
            if not self.copy._asked.any():
                self.ask_for_model()
            self.post()

    def send(self, command: commands.Command) -> None:
        if isinstance(command, commands.TakeMean):
            self._asked = command
        with self._turn:
            super().send(command)

    def try_send(self, command: commands.Command) -> bool:
        return True

    def ask(self, command: commands.Command, kind: type[Any], patience_s: float = 0.0) -> Any:
        self.send(command)
        return self.wait_for(kind)

    def wait_for(self, kind: type[Any], patience_s: float = 0.0) -> Any:
        if kind is answers.CommunicatorReady:
            self._sample()
            return answers.CommunicatorReady(0, 0)
        if kind is answers.OwnModelFixed:
            self.copy.queue_changes(at_once=True)
            self.ask_for_model()
            model, added = self._sample()
            self.off = float(np.abs([model - self.vector, added - self._brought]).max())
        if kind is not answers.MeanTaken:
            return kind()
        if self._asked.vector is None:
            self.vector[:] = (self.vector + self._theirs) / 2
            self.merged = self.vector.copy()
        return answers.MeanTaken(self._asked.round, [0, 1], self._asked.weight, self._asked.vector)

    def close(self) -> dict[str, Any]:
        return {"completed": 1}

    def _sample(self) -> Any:
        """Run all jobs. Return the whole model, which is small, and what jobs have added to it."""
        found: list[Any] = []
        self.add(jobs.Sample(), found.append)
        self.run_jobs()
        until(lambda: found, "the sample has come")
        return found[0]


class Always(TorchDispatchMode):
    """The peer mixes before each operation of torch, also of those that run the jobs."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        self._script, self._pid = script, os.getpid()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        gossip = self._script.gossip
        if isinstance(gossip, Gossip) and os.getpid() == self._pid:
            session: Any = gossip._session
            session.communicator.exchange()
        return func(*args, **(kwargs or {}))


def vector_in(path: Path) -> Any:
    """Return the parameters in a model file as a vector, in the order that the file gives."""
    state, names = load_state(path), json.loads(load_metadata(path)[ORDER])
    return np.concatenate([state[name].numpy().ravel() for name in names])
