"""A training script in this process, and a peer that exchanges with it all the time."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from decent.model.model_file import ORDER, load_metadata, load_state
from decent.runtime.shared import answers, commands
from decent.runtime.shared.earlier_values import MIXED
from decent.runtime.shared.shared_state import SharedState
from decent.runtime.training_process.gossip import Gossip
from decent.worker.ledger.probes import RandomProjections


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


def mix_sparsely(shared: SharedState, position: int, change: float) -> None:
    """Change one value as a communicator does."""
    shared.earlier.before_sparse_change(position // shared.chunk, np.array([position]))
    shared.state[0, position] += change


class Peer:
    """Replaces a `CommunicatorProcess`: one peer, which starts with the same parameters."""

    pid = 0

    def __init__(self, spec: Any, board: Any, meanwhile: Any, lock: Any = None) -> None:
        self.board, self._probes = board, RandomProjections(spec.settings.seed)
        self.vector = board.state[0].astype(np.float64)
        self._start, self._brought = self._sums(board.state[0]), np.zeros(2)
        self._asked: commands.TakeMean
        self.merged: Any = None
        self.off = 0.0
        """the difference between the state and the sum of its start, steps and exchanges"""

    def exchange(self) -> None:
        """Move both workers to their mean."""
        x = self.board.state[0]
        change = ((self.vector - x) / 2).astype(x.dtype)
        self.board.earlier.before_change(0, MIXED)
        x += change
        self.vector -= change
        self._brought += self._sums(change)

    def wake(self) -> None:
        pass

    def send(self, command: commands.Command) -> None:
        if isinstance(command, commands.TakeMean):
            self._asked = command

    def try_send(self, command: commands.Command) -> bool:
        return True

    def ask(self, command: commands.Command, kind: type[Any], patience_s: float = 0.0) -> Any:
        self.send(command)
        return self.wait_for(kind)

    def wait_for(self, kind: type[Any], patience_s: float = 0.0) -> Any:
        if kind is not answers.MeanTaken:
            return answers.CommunicatorReady(0, 0) if kind is answers.CommunicatorReady else kind()
        if self._asked.vector is None:
            x = self.board.state[0]
            expected = self._start + self._brought + self.board.step_sums[0]
            self.off = float(np.abs(self._sums(x) - expected).max())
            x[:] = (x + self.vector) / 2
            self.merged = x.copy()
        return answers.MeanTaken(self._asked.round, [0, 1], self._asked.weight, self._asked.vector)

    def check(self) -> None: ...
    def close(self) -> dict[str, Any]:
        return {"completed": 1}

    def _sums(self, vector: Any) -> Any:
        return self._probes(0, vector.astype(np.float64))


class Always(TorchDispatchMode):
    """The peer mixes before each operation of torch, except while training holds the lock."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        self._script, self._pid = script, os.getpid()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        gossip = self._script.gossip
        if isinstance(gossip, Gossip) and os.getpid() == self._pid:
            session: Any = gossip._session
            if not session._lock.held:
                session.communicator.exchange()
        return func(*args, **(kwargs or {}))


def vector_in(path: Path) -> Any:
    """Return the parameters in a model file as a vector, in the order that the file gives."""
    state, names = load_state(path), json.loads(load_metadata(path)[ORDER])
    return np.concatenate([state[name].numpy().ravel() for name in names])
