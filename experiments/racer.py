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
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, distributed, nn
from torch.nn.functional import cross_entropy

import decent
from decent.experts import sources
from decent.learning.text import Text

TEST_IMAGES = 2000
LIGHTHOUSE_PORT = 29510
Synchronise = Callable[[int], object]
"""takes the number of a step, and synchronises the workers after it"""


class Problem(Protocol):
    """A model, its optimizer, and its data."""

    def model(self) -> nn.Module: ...

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer: ...

    def loss(self, model: nn.Module) -> Tensor:
        """Return the loss of a random batch of this worker."""

    def evaluate(self, model: nn.Module, target: float) -> tuple[dict[str, float], bool]:
        """Return a measure on data for the test, and whether it has reached the target."""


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


class Texts:
    """The sources of Python's library, with a small GPT."""

    def __init__(self, settings: dict[str, Any], me: int, workers: int) -> None:
        self._task = Text(
            context=settings["context"], width=settings["width"], layers=settings["layers"]
        )
        [self._windows] = self._task.data(me, workers).tensors
        self._batch_size = settings["batch_size"]
        self._generator = torch.Generator().manual_seed(me + 1000 * settings["seed"])

    def model(self) -> nn.Module:
        return self._task.model()

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=lr, fused=True)

    def loss(self, model: nn.Module) -> Tensor:
        size = (self._batch_size,)
        drawn = torch.randint(len(self._windows), size, generator=self._generator)
        return self._task.loss(model, [self._windows[drawn]])

    def evaluate(self, model: nn.Module, target: float) -> tuple[dict[str, float], bool]:
        loss = self._task.evaluate(model)["loss"]
        return {"loss": loss}, loss <= target


PROBLEMS: dict[str, type[Problem]] = {"images": Images, "text": Texts}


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
        self._problem = PROBLEMS[settings.get("problem", "images")](settings, me, workers)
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


def train_with_distributed(settings: dict[str, Any]) -> None:
    """Train with torch.distributed: with its DDP, or with DiLoCo."""
    distributed.init_process_group("gloo")
    training = Training(settings, distributed.get_rank(), distributed.get_world_size())
    distributed.barrier()
    if settings["method"] == "ddp":
        model = nn.parallel.DistributedDataParallel(training.model)
        training.run(model, lambda step: None)
    else:
        training.run(training.model, OuterSteps(training.model, settings))


def train_with_torchft(settings: dict[str, Any]) -> None:
    """Train with the DiLoCo of torchft."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    me, workers = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    training = Training(settings, me, workers)
    if me == 0:
        _lighthouse = LighthouseServer(
            f"0.0.0.0:{LIGHTHOUSE_PORT}", workers, join_timeout_ms=60_000
        )
    address = settings["addresses"][me]
    store = distributed.TCPStore(address, 0, is_master=True, wait_for_workers=False)
    model = training.model
    manager = Manager(
        ProcessGroupGloo(timeout=timedelta(seconds=60)),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=workers,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{settings['addresses'][0]}:{LIGHTHOUSE_PORT}",
        replica_id=str(me),
        hostname=address,
        init_sync=False,
    )
    outer = torch.optim.SGD(
        model.parameters(), lr=settings["outer"], momentum=settings["momentum"], nesterov=True
    )
    arguments = manager, [model], training.optimizer, outer, settings["every"]
    with DiLoCo(*arguments, use_bucketization=True):
        training.run(model, lambda step: None)


def main() -> None:
    settings = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    method = settings["method"]
    if method == "gossip":
        train_with_gossip(settings)
        return
    (train_with_torchft if method == "torchft" else train_with_distributed)(settings)
    os._exit(0)  # without a barrier: other workers may have stopped already


if __name__ == "__main__":
    main()
