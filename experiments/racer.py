"""The script of one worker in a race: `racer.py SETTINGS`, with the settings as JSON.

A local step takes `pace_s`, and in addition the time that it waits for other workers. Every `look`
steps, worker 0 evaluates its own model, and writes the measure and the time to `seen.jsonl`. When
the model has reached the `target` all workers stop. With `gossip`, their models are merged first.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.nn.functional import cross_entropy

import decent
from decent.experts.data import sources

TEST_IMAGES = 2000
Synchronise = Callable[[int], object]
"""takes the number of a step, and synchronises the workers after it"""


class Images:
    """Fashion-MNIST, with an MLP."""

    def __init__(self, settings: dict[str, Any], me: int, workers: int) -> None:
        self._width = settings["width"]
        self._data = sources.load("fashion-mnist")
        self._own_rows = torch.arange(me, len(self._data), workers)
        self._generator = torch.Generator().manual_seed(me + 1000 * settings["seed"])

    def model(self) -> nn.Module:
        first, last = nn.Linear(784, self._width), nn.Linear(512, 10)
        layers = first, nn.ReLU(), nn.Linear(self._width, 512), nn.ReLU(), last
        return nn.Sequential(nn.Flatten(), *layers)

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)

    def loss(self, model: nn.Module) -> Tensor:
        drawn = torch.randint(len(self._own_rows), (64,), generator=self._generator)
        rows = self._own_rows[drawn]
        assert self._data.labels is not None
        return cross_entropy(model(self._data.rows(rows)), self._data.labels[rows])

    def evaluate(self, model: nn.Module, target: float) -> tuple[dict[str, float], bool]:
        test = self._data.test
        assert test is not None
        assert test.labels is not None
        with torch.no_grad():
            found = model(test.rows(slice(TEST_IMAGES))).argmax(1) == test.labels[:TEST_IMAGES]
        accuracy = found.double().mean().item()
        return {"accuracy": accuracy}, accuracy >= target


class OuterSteps:
    """DiLoCo: after every `every` steps, all workers average their parameters by all-reduce, and
    make the same step towards the mean, with the learning rate `outer` and Nesterov momentum."""

    def __init__(self, model: nn.Module, settings: dict[str, Any]) -> None:
        self._parameters = [*model.parameters()]
        self._every = settings["every"]
        self._outer = settings["outer"]
        self._momentum = settings.get("momentum", 0.9)
        self._common = self._vector()
        self._velocity = torch.zeros_like(self._common)

    def _vector(self) -> Tensor:
        return nn.utils.parameters_to_vector(self._parameters).detach().clone()

    def __call__(self, step: int) -> None:
        if step % self._every:
            return
        mean = self._vector()
        distributed.all_reduce(mean)
        mean /= distributed.get_world_size()
        change = self._common - mean
        self._velocity = self._momentum * self._velocity + change
        self._common = self._common - self._outer * (change + self._momentum * self._velocity)
        nn.utils.vector_to_parameters(self._common.clone(), self._parameters)


class Training:
    """Trains a worker's model until worker 0 has reached the target."""

    def __init__(self, settings: dict[str, Any], me: int, workers: int) -> None:
        self.settings = settings
        self.me = me
        self.home = Path(settings["home"])
        self._enough = self.home / "enough"  # exists when all workers should stop
        self._problem = Images(settings, me, workers)
        self._pace_s = settings["pace_s"]
        if me == workers - 1:
            self._pace_s *= settings["slower"]
        self._start_s = 0.0
        self._steps = 0
        torch.manual_seed(settings["seed"])  # the same initial weights at all workers
        self.model = self._problem.model()
        self.optimizer = self._problem.optimizer(self.model, settings["lr"])

    def run(self, model: nn.Module, synchronise: Synchronise) -> None:
        """Train, and call `synchronise` after each step."""
        self._start_s = time.monotonic()
        while not self._enough.exists():
            step_start_s = time.monotonic()
            self.optimizer.zero_grad()
            self._problem.loss(model).backward()
            computing_s = time.monotonic() - step_start_s
            self.optimizer.step()
            self._steps += 1
            synchronise(self._steps)
            if self._steps % self.settings["look"] == 0 and self.me == 0:
                evaluation_start_s = time.monotonic()
                if self.evaluate() or self._steps >= self.settings["most"]:
                    self._enough.touch()
                computing_s += time.monotonic() - evaluation_start_s
            time.sleep(max(0.0, self._pace_s - computing_s))

    def evaluate(self) -> bool:
        """Write a measure of the model to `seen.jsonl`, and return whether it is good enough."""
        measure, reached = self._problem.evaluate(self.model, self.settings["target"])
        seconds = time.monotonic() - self._start_s
        with (self.home / "seen.jsonl").open("a") as file:
            file.write(json.dumps({"s": seconds, "step": self._steps, **measure}) + "\n")
        return reached


def train_with_gossip(settings: dict[str, Any]) -> None:
    """Train with decent, configured by its command line."""
    world = decent.world()
    training = Training(settings, world.me, world.n)
    with decent.Gossip(training.model, training.optimizer) as gossip:
        training.run(training.model, lambda step: gossip.step())
        gossip.merge()
        if world.me == 0:
            training.evaluate()


def train_with_diloco(settings: dict[str, Any]) -> None:
    """Train with DiLoCo, over torch.distributed."""
    distributed.init_process_group("gloo")
    training = Training(settings, distributed.get_rank(), distributed.get_world_size())
    distributed.barrier()
    training.run(training.model, OuterSteps(training.model, settings))


def main() -> None:
    settings = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    if settings["method"] == "gossip":
        train_with_gossip(settings)
        return
    train_with_diloco(settings)
    os._exit(0)  # without a barrier: other workers may have stopped already


if __name__ == "__main__":
    main()
