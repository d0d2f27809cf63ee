"""The training of one worker: its model, optimizer, data and random numbers, step by step.

    trainer = Trainer(task, worker, workers, seed, batch_size)
    layout = bind(trainer.model, vector)        # optional, before the first step or between steps
    while …: loss = trainer.step()

With `init="common"` all workers start from the same weights, with "own" each from its own. Shards
and batches depend only on (seed, worker). A trainer has its own state of torch's global CPU
generator, which it sets while it works: so two trainers in one process affect neither each other
nor the caller. The CUDA, NumPy and Python generators are shared. A `Recipe` adds a learning-rate
schedule, clipping and more to the optimizer's update.
"""

import math
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice
from typing import Any, Literal

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from decent.config import Config
from decent.errors import RuntimeFault
from decent.learning.optimizer import default_optimizer, make_optimizer
from decent.learning.recipe import (
    BFloat16Module,
    Recipe,
    WeightAverage,
    count_micro_batches,
    learning_rate_factor,
    split_options,
)
from decent.learning.shards import endless_batches, worker_dataset
from decent.learning.task import Task, load
from decent.model.devices import find_devices
from decent.model.vector import Vector, load_vector, to_vector
from decent.schedule import stream

SMOOTHING = 0.99
"""weight of the previous value in the smoothed loss"""


class BatchStream:
    """The endless batches of one worker's `data`, of which so many were `drawn`."""

    def __init__(self, task: Task, data: Any, size: int, seed: int, worker: int) -> None:
        self.data = data
        self._task = task
        self._size = size
        self._new_rng = partial(stream, seed, "batches", worker)
        self.start(drawn=0)

    def start(self, drawn: int) -> None:
        """Begin again, after the first `drawn` batches."""
        self.drawn = drawn
        if hasattr(self._task, "batches"):
            self._batches = self._task.batches(self.data, self._size)
        else:
            self._batches = endless_batches(self.data, self._size, self._new_rng(), drawn)

    def draw(self) -> Any:
        self.drawn += 1
        return next(self._batches)


class Trainer:
    """Trains the model of one worker.

    By default, random numbers follow from the seed and the worker's number. With `named` they
    follow from the seed and that name, so they do not depend on which other models are trained.
    """

    def __init__(
        self,
        task: Task,
        worker: int,
        workers: int,
        seed: int,
        batch_size: int,
        init: Literal["common", "own"] = "common",
        optimizer: Callable[[nn.Module], torch.optim.Optimizer] | None = None,
        recipe: Recipe | None = None,
        device: str | torch.device = "cpu",
        named: Sequence[str] = (),
    ) -> None:
        self.task = task
        self.worker = worker
        self.workers = workers
        self.seed = seed
        self.recipe = recipe
        self.steps = 0
        self.seconds = 0.0
        """time spent in steps"""
        self.loss = math.nan
        """moving average of the loss"""
        self._name = named[-1] if named else f"worker {worker}"
        data = worker_dataset(task, worker % workers, workers)  # a run may have grown
        self.samples = len(data)  # type: ignore[arg-type]
        self.is_exact = _has_exact_gradients(task, workers)
        self.batch_size = self.samples if self.is_exact else batch_size
        self.micro_batches = 1
        """the number of micro-batches in a batch"""
        if recipe is not None and not self.is_exact:
            self.micro_batches = count_micro_batches(batch_size, recipe.micro_batch)
        self._stream = BatchStream(task, data, self.batch_size // self.micro_batches, seed, worker)
        self._random = torch.get_rng_state()
        own = [worker] if init == "own" and not named else []
        make = optimizer or getattr(task, "optimizer", default_optimizer)
        with self._using_own_rng_state():
            torch.manual_seed(torch_seed(seed, *named, "init", *own))
            self.model = task.model().to(device)
            torch.manual_seed(torch_seed(seed, *(named or ("torch", worker))))
            self.optimizer: torch.optim.Optimizer = make(self.model)
        self._rates = [group["lr"] for group in self.optimizer.param_groups]
        self._loss_model: Any = self.model
        """the model that is passed to the task's loss"""
        if recipe is not None and recipe.compile:
            self._loss_model = torch.compile(self.model)
        if recipe is not None and recipe.precision == "bfloat16":
            self._loss_model = BFloat16Module(self._loss_model)
        self._average: WeightAverage | None = None
        if recipe is not None and recipe.ema:
            self._average = WeightAverage(self._optimized_tensors, recipe.ema)
        self.model.train()

    def step(self) -> float:
        """Make one local step, and return the loss before it."""
        return self.update([self.next_batch() for _ in range(self.micro_batches)])

    def next_batch(self) -> Any:
        """Return this worker's next batch, or its next micro-batch with gradient accumulation."""
        with self._using_own_rng_state():
            return self._stream.draw()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the training, except the model's and the optimizer's."""
        return {
            "steps": self.steps,
            "drawn": self._stream.drawn,
            "random": self._random,
            "loss": self.loss,
            "seconds": self.seconds,
            "average": None if self._average is None else self._average.values,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a state, with the same batches as without an interruption."""
        self.steps = state["steps"]
        self._random = state["random"]
        self.loss = state["loss"]
        self.seconds = state["seconds"]
        if self._average is not None:
            for own, kept in zip(self._average.values, state["average"], strict=True):
                own.copy_(kept)
        self._stream.start(state["drawn"])

    def skip(self, steps: int) -> None:
        """Continue at this number of steps, and skip the batches of the steps before."""
        self.steps = steps
        self._stream.start(steps * self.micro_batches)

    def update(self, batches: Sequence[Any]) -> float:
        """Make one optimizer step with the mean gradient on `batches`, and return their mean loss.

        Raises RuntimeFault if the loss or the gradient is not finite.
        """
        start_s = time.perf_counter()
        total = 0.0
        with self._using_own_rng_state():
            self.optimizer.zero_grad()
            for batch in batches:
                loss = self.task.loss(self._loss_model, batch) / len(batches)
                total += self._check_finite(loss.item(), "loss")
                loss.backward()  # type: ignore[no-untyped-call]
            if self.recipe is not None:
                self._apply_recipe(self.recipe)
            with getattr(self.task, "around_update", nullcontext)(self):
                self.optimizer.step()
        self.steps += 1
        if self._average is not None:
            self._average.update(self._optimized_tensors, self.steps)
        if self.steps == 1:
            self.loss = total
        else:
            self.loss = SMOOTHING * self.loss + (1 - SMOOTHING) * total
        self.seconds += time.perf_counter() - start_s
        return total

    @property
    def _optimized_tensors(self) -> list[Tensor]:
        """The tensors that the optimizer updates: the parameters, or vectors that contain them."""
        return [tensor for group in self.optimizer.param_groups for tensor in group["params"]]

    def scale_learning_rates(self, factor: float) -> None:
        """Multiply the learning rates of all further steps, also under a recipe's schedule."""
        self._rates = [lr * factor for lr in self._rates]
        for group in self.optimizer.param_groups:
            group["lr"] = group["lr"] * factor

    def _apply_recipe(self, recipe: Recipe) -> None:
        """Set the learning rate of this step, and clip the gradient."""
        for group, lr in zip(self.optimizer.param_groups, self._rates, strict=True):
            group["lr"] = lr * learning_rate_factor(self.steps, recipe)
        gradients = [tensor.grad for tensor in self._optimized_tensors if tensor.grad is not None]
        norm = self._check_finite(nn.utils.get_total_norm(gradients).item(), "norm of the gradient")
        if norm > recipe.clip:
            torch._foreach_mul_(gradients, recipe.clip / norm)

    @contextmanager
    def averaged(self) -> Iterator[nn.Module]:
        """Yield the model with its EMA weights swapped in, if the trainer keeps any."""
        if self._average is None:
            yield self.model
            return
        current = [tensor.detach().clone() for tensor in self._optimized_tensors]
        try:
            _copy_tensors(self._average.values, self._optimized_tensors)
            yield self.model
        finally:
            _copy_tensors(current, self._optimized_tensors)

    def evaluate(self) -> dict[str, float]:
        """Return the task's metrics for the current model. Training is not affected."""
        with self._using_own_rng_state(), self.averaged() as model, torch.random.fork_rng([]):
            return self.task.evaluate(model)

    def copy_buffers(self) -> dict[str, Tensor]:
        """Return copies of the buffers in the model's state, such as norm statistics."""
        buffers = dict(self.model.named_buffers())
        saved = self.model.state_dict() if buffers else {}
        return {name: each.detach().clone() for name, each in buffers.items() if name in saved}

    @contextmanager
    def model_at(
        self, parameters: Vector, buffers: Mapping[str, Tensor] | None = None
    ) -> Iterator[nn.Module]:
        """Yield the model with other `parameters` and `buffers`, and then restore it to the bit."""
        own_parameters = to_vector(self.model)
        own_buffers = self.copy_buffers()
        modes = [(module, module.training) for module in self.model.modules()]
        try:
            self._load(parameters, buffers or {})
            yield self.model
        finally:
            self._load(own_parameters, own_buffers)
            for module, training in modes:
                module.training = training

    @torch.no_grad()
    def _load(self, parameters: Vector, buffers: Mapping[str, Tensor]) -> None:
        load_vector(self.model, parameters)
        for name, values in buffers.items():
            buffer = self.model.get_buffer(name)
            if not torch.equal(buffer, values):  # constants may be views that cannot be written
                buffer.resize_(values.shape).copy_(values)

    def batches(self, count: int) -> list[Any]:
        """Return `count` batches of the worker's data, always the same ones.

        They are drawn independently of the batches for training.
        """
        rng = stream(self.seed, "recalibration", self.worker)
        return list(islice(endless_batches(self._stream.data, self.batch_size, rng), count))

    def keep(self) -> None:
        """Let the task save the final model, if it has a `keep` method."""
        if hasattr(self.task, "keep"):
            with self.averaged() as model:
                self.task.keep(model, self)

    @contextmanager
    def _using_own_rng_state(self) -> Iterator[None]:
        """Use this trainer's state of torch's CPU generator, then restore the caller's."""
        outside = torch.get_rng_state()  # twice as fast as fork_rng, which matters at every step
        torch.set_rng_state(self._random)
        try:
            yield
        finally:
            self._random = torch.get_rng_state()
            torch.set_rng_state(outside)

    def _check_finite(self, value: float, name: str) -> float:
        """Return `value`. Raises RuntimeFault if it is not finite."""
        if not math.isfinite(value):
            raise RuntimeFault(
                f"{self._name}, step {self.steps}: the {name} is {value}, so the model was not "
                "updated. Lower the learning rate, clip gradients or check the data"
            )
        return value

    @classmethod
    def of(cls, config: Config, worker: int, workers: int, task: Task | None = None) -> Trainer:
        """Return the trainer of `worker` in a run with this configuration.

        It loads the configuration's task, unless it shares the `task` of another trainer.
        """
        if task is None:
            task = load(config.task.name, config.seed, **config.task.options)
        devices = find_devices(config.runtime.device)
        device = devices[worker % len(devices)]
        if config.apart and hasattr(task, "alone"):
            alone: Trainer = task.alone(config, worker, workers, device)
            return alone
        make = None
        recipe = None
        if config.optimizer is not None:
            chosen, recipe = split_options(config.optimizer, config.steps)
            own = getattr(task, "optimizer", default_optimizer)
            make = partial(make_optimizer, chosen, own=own)
        counts_all_data = config.merge.name == "weighted"
        if hasattr(task, "expect_samples") and not counts_all_data:
            task.expect_samples(config.steps * config.batch_size)
        return cls(
            task, worker, workers, config.seed, config.batch_size, config.init, make, recipe, device
        )

    def plan(self, steps: int) -> int:
        """Return the steps to train: `steps`, or enough for the task's `planned_epochs`."""
        epochs = getattr(self.task, "planned_epochs", 0)
        if epochs:
            steps = math.ceil(epochs * self.samples / self.batch_size)
            if self.recipe is not None:
                self.recipe = replace(self.recipe, steps=steps)
        return steps


def _has_exact_gradients(task: Task, workers: int) -> bool:
    objective = task.objective(workers) if hasattr(task, "objective") else None
    return getattr(objective, "has_exact_gradients", False)


def torch_seed(seed: int, *names: str | int) -> int:
    """Return a seed for torch that depends on the run's `seed` and on `names`."""
    return int(stream(seed, *names).integers(2**63))


@contextmanager
def keeping_random_states() -> Iterator[None]:
    """Restore the global generators of torch, NumPy and Python after the block."""
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    of_numpy = np.random.get_state()
    of_python = random.getstate()
    try:
        with torch.random.fork_rng(gpus):
            yield
    finally:
        np.random.set_state(of_numpy)
        random.setstate(of_python)


@torch.no_grad()
def _copy_tensors(values: Sequence[Tensor], to: Sequence[Tensor]) -> None:
    torch._foreach_copy_(list(to), list(values))
