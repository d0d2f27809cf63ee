"""A task with every kind of buffer, and two methods of a user, for runs that take milliseconds."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from decent.simulation.rounds import Problem, Round


class Model(nn.Module):
    seen: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Tensor) -> Any:
        if self.training:
            self.seen.add_(x.mean())
        return self.layers(x)


@dataclass
class Tiny:
    """Worker i has 8 + 4i samples. With `fails`, those of the last worker are not numbers."""

    fails: bool = False

    name: ClassVar[str] = "tiny"

    def model(self) -> nn.Module:
        return Model()

    def data(self, worker: int, workers: int) -> TensorDataset:
        x = torch.randn(8 + 4 * worker, 3, generator=torch.Generator().manual_seed(worker))
        return TensorDataset(x * math.nan if self.fails and worker == workers - 1 else x)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss: Tensor = (model(batch[0]) - batch[0][:, :1]).square().mean()
        return loss

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {name: float(each.float().norm()) for name, each in model.state_dict().items()}


class Mixing:
    name = "mixing"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        optimizer = problem.local()
        x = problem.start
        for k in count():
            yield Round(x, k)
            x = problem.mix(k, x + problem.local_step(optimizer, x))


class Solitary:
    """It uses neither a graph nor the optimizer."""

    name = "solitary"
    unused_keys = "method.rounds", "topology.*", "exchange.share", "exchange.block", "compressor.*"

    def rounds(self, problem: Problem) -> Iterator[Round]:
        x = problem.start
        for k in count():
            yield Round(x, k)
            x = x - 0.01 * problem.gradient(x)
