"""Objectives f_1 … f_n of many workers, for the batched engine and the round-based methods.

An `Objective` computes the gradients of k workers at their points [k, d] in one call. A task with a
closed form has a method `objective(workers)`; for any other, `BatchedTask` makes an objective from
its model and loss. d is the length of the flat parameter vector, in the order of `Layout`.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from itertools import islice, starmap
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._pytree import tree_map
from torch.utils.data import TensorDataset, default_collate

from decent.errors import TaskError
from decent.learning.shards import Indices, batch_indices, worker_dataset
from decent.learning.task import Task
from decent.learning.trainer import torch_seed
from decent.model.vector import Layout, load_vector, to_vector
from decent.schedule import stream

TILE_ROWS = 256
"""rows that are processed at once"""


class Objective(ABC):
    """The loss functions f_i of n simulated workers, over parameter vectors of length `size`."""

    n: int
    size: int
    dtype: torch.dtype
    device: torch.device = torch.device("cpu")
    without_gradients: bool = False
    """all gradients are 0, so no worker makes steps; the task consensus"""
    tile: int | None = None
    """number of gradients that a CPU computes fastest in one call; None: it does not matter"""

    @property
    def has_exact_gradients(self) -> bool:
        """True for a convex problem that draws no samples: each step uses all local data."""
        return hasattr(self, "mu") and type(self).draw is Objective.draw

    def draw(self, workers: Tensor) -> Tensor:
        """Return the sample indices [k, …] for the next gradients of `workers` [k].

        A worker may occur several times, in the order of its steps. If gradients are not
        stochastic, the result has no meaning.
        """
        return workers

    @abstractmethod
    def gradients(
        self, points: Tensor, workers: Tensor, drawn: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        """Return the gradients [k, d] at `points` [k, d] for `workers` [k], on the samples `drawn`.

        Every worker occurs once. The second result are the losses [k], if they cost nothing. The
        caller may overwrite the gradients.
        """

    def measures(self, points: Tensor) -> dict[str, float]:
        """Return metrics of all workers' parameters [n, d], such as the distance to the optimum."""
        return {}

    def skip(self, counts: Tensor) -> None:
        """Advance each worker's data by `counts` [n] batches, to resume from a checkpoint."""
        return

    def state(self) -> dict[str, Tensor]:
        """Return the tensors to checkpoint besides the parameters; they are not copies."""
        return {}

    def load(self, worker: int, point: Tensor, model: nn.Module) -> None:
        """Copy `point` [d] and the worker's buffers into a `model` of the task."""
        load_vector(model, point.numpy(force=True))

    def batches(self, worker: int) -> Iterable[Any] | None:
        """Return batches on which the worker's norm statistics can be measured, None if there are
        none."""
        return None

    def to(self, device: torch.device) -> Objective:
        """Return this objective with its tensors on `device`; a copy if they have to move."""
        if device == self.device:
            return self
        moved = copy(self)
        moved.device = device
        for name, value in vars(self).items():
            if isinstance(value, Tensor):
                setattr(moved, name, value.to(device))
        return moved


def starting_points(task: Task, workers: int, seed: int, init: Literal["common", "own"]) -> Tensor:
    """Return the initial parameters [workers, d], the same as in each worker's `Trainer`."""
    names: list[tuple[str | int, ...]] = [("init", worker) for worker in range(workers)]
    starts = []
    with torch.random.fork_rng([]):
        for name in [("init",)] if init == "common" else names:
            torch.manual_seed(torch_seed(seed, *name))
            starts.append(torch.from_numpy(to_vector(task.model())))
    return torch.stack(starts).expand(workers, -1)


def consensus_distance(points: Tensor) -> float:
    """Return mean_i ‖x_i − x̄‖² over the rows of `points`, which are processed in tiles."""
    mean = points.mean(0)
    tiles = torch.split(points, TILE_ROWS)
    return sum(float((tile - mean).cpu().double().square().sum()) for tile in tiles) / len(points)


# any task as an objective

Tensors = dict[str, Tensor]
Kind = tuple[int, tuple[int, ...]]
Gradients = tuple[Tensors, tuple[Tensor, Tensors]]  # and losses, buffers
PREFIX = "model."
TILE_BYTES = 5 << 19
"""bytes of parameters that are processed in one call, so that they stay in the cache"""
OFTEN = 32
"""calls with the same arrangement in memory after which the operations are traced"""
TRACES = 64
"""traces that are kept, at most"""


class BatchedTask(Objective):
    """Computes the gradients of any `task` for many workers in one call of torch.func.vmap.

    The parameters of k workers are views of rows [k, d]; each worker has its own buffers, such as
    norm statistics. Batches equal those that each worker's `Trainer` draws in a run of this seed.
    Data sets that several workers share are stored once. The loss must depend only on the model and
    the batch.
    """

    def __init__(
        self, task: Task, workers: int, seed: int, batch_size: int, device: str = "cpu"
    ) -> None:
        self.n = workers
        self.device = torch.device(device)
        torch.manual_seed(torch_seed(seed, "init"))
        self._loss = _Loss(task, task.model().to(self.device))
        self._layout = Layout.of(self._loss.model)
        self.shapes = self._layout.shapes
        self.size = self._layout.numel
        self.dtype = getattr(torch, self._layout.dtype)
        self._buffers = {
            name: buffer.expand(workers, *buffer.shape).clone()
            for name, buffer in self._loss.named_buffers()
        }
        shares = [_data_as_tensors(task, worker, workers) for worker in range(workers)]
        self.samples = [len(tensors[0]) for tensors in shares]
        self._columns, self._offsets = _concatenate_data(shares, self.device)
        self._seed = seed
        self._batch_size = batch_size
        self._batches = [self._endless_batches(worker, "batches") for worker in range(workers)]
        self.gradient = BatchedGradient(self._loss)
        self.tile = max(16, TILE_BYTES // (self.size * self.dtype.itemsize))

    def draw(self, workers: Tensor) -> Tensor:
        """Return the sample indices [k, batch] of each worker's next batch."""
        drawn = np.stack([next(self._batches[worker]) for worker in workers.tolist()])
        return torch.from_numpy(drawn).to(self.device)

    def gradients(
        self, points: Tensor, workers: Tensor, drawn: Tensor
    ) -> tuple[Tensor, Tensor | None]:
        batch = [column[drawn] for column in self._columns]
        buffers = {name: each.index_select(0, workers) for name, each in self._buffers.items()}
        gradients, (losses, buffers) = self.gradient(self._parameter_views(points), buffers, batch)
        for name, each in buffers.items():
            self._buffers[name].index_copy_(0, workers, each)
        ordered = [gradients[PREFIX + name] for name in self._layout.names]
        return torch.cat([each.reshape(len(points), -1) for each in ordered], dim=1), losses

    def skip(self, counts: Tensor) -> None:
        for each, count in zip(self._batches, counts.tolist(), strict=True):
            next(islice(each, count, count), None)

    def state(self) -> dict[str, Tensor]:
        return dict(self._buffers)

    def batches(self, worker: int) -> Iterator[list[Tensor]]:
        """Yield a worker's batches for recalibrating norm statistics, without end."""
        for rows in map(torch.from_numpy, self._endless_batches(worker, "recalibration")):
            yield [column[rows] for column in self._columns]

    def load(self, worker: int, point: Tensor, model: nn.Module) -> None:
        """Copy `point`, the worker's buffers and all frozen parameters into `model`."""
        model.load_state_dict(self._loss.model.state_dict())
        views = self._layout.views(point.detach().cpu())
        own = {name.removeprefix(PREFIX): each[worker] for name, each in self._buffers.items()}
        own |= zip(self._layout.names, views, strict=True)
        model.load_state_dict(own, strict=False)

    def _endless_batches(self, worker: int, name: str) -> Iterator[Indices]:
        """Yield one worker's batches without end, as indices into the concatenated data."""
        rng = stream(self._seed, name, worker)
        batches = batch_indices(self.samples[worker], self._batch_size, rng)
        return (rows + self._offsets[worker] for rows in batches)

    def _parameter_views(self, rows: Tensor) -> Tensors:
        """Return the parameters in all `rows` [k, d] as views [k, *shape]."""
        layout = self._layout
        found = zip(layout.names, torch.split(rows, layout.sizes, 1), layout.shapes, strict=True)
        return {PREFIX + name: flat.view(len(rows), *shape) for name, flat, shape in found}


class BatchedGradient:
    """Computes the gradient of a `loss` from parameters, buffers and batches, a row per worker.

    If vmap does not support the loss, the workers are processed `one_by_one`.
    """

    def __init__(self, loss: nn.Module) -> None:
        self._loss = loss
        self._alone = grad(self._gradient_of_one_worker, has_aux=True)
        self._together = vmap(self._alone, randomness="different")
        self.one_by_one: bool | None = None  # None before the first call
        self._seen: Counter[Kind] = Counter()
        self._traced: dict[Kind, Callable[..., Any]] = {}

    def __call__(self, *inputs: Any) -> Gradients:
        if self.one_by_one is None:
            self.one_by_one = False
            try:  # it may fail after it has changed buffers
                _call_without_side_effects(self._together, *inputs)
            except RuntimeError, NotImplementedError:
                self.one_by_one = True
        if self.one_by_one:
            return self._gradients_in_loop(*inputs)
        return self._gradients_with_vmap(*inputs)

    def _gradients_in_loop(self, *inputs: Any) -> Gradients:
        """Compute the gradients worker by worker, for a loss that vmap does not support."""
        rows = [tree_map(lambda each, k=k: each[k], inputs) for k in range(len(inputs[2][0]))]
        stacked: Gradients = tree_map(lambda *each: torch.stack(each), *starmap(self._alone, rows))
        return stacked

    def _gradients_with_vmap(self, *inputs: Any) -> Gradients:
        """Compute the gradients of all workers in one vmap call.

        After many calls with the same number of workers, the tensor operations are traced once and
        then replayed, which avoids the overhead of vmap.
        """
        first = next(iter(inputs[0].values()))
        kind = (len(first), first.stride())  # a trace is valid for one arrangement in memory
        self._seen[kind] += 1
        if self._seen[kind] >= OFTEN and kind not in self._traced and len(self._traced) < TRACES:
            try:
                self._traced[kind] = _call_without_side_effects(
                    make_fx(lambda *each: self._together(*each)), *inputs
                )
            except RuntimeError, NotImplementedError:
                self._traced[kind] = self._together
        run: Callable[..., Gradients] = self._traced.get(kind, self._together)
        return run(*inputs)

    def _gradient_of_one_worker(
        self, parameters: Tensors, buffers: Tensors, batch: list[Tensor]
    ) -> tuple[Tensor, tuple[Tensor, Tensors]]:
        with sdpa_kernel(SDPBackend.MATH):  # vmap does not support the other kernels
            loss = functional_call(self._loss, {**parameters, **buffers}, (batch,))
        return loss, (loss.detach(), buffers)


def _call_without_side_effects(
    run: Callable[..., Any], parameters: Tensors, buffers: Tensors, batch: list[Tensor]
) -> Any:
    """Return the result of `run` without changing the buffers or torch's generator."""
    with torch.random.fork_rng([]):
        return run(parameters, {name: each.clone() for name, each in buffers.items()}, batch)


class _Loss(nn.Module):
    """A module that computes the task's loss, so that `functional_call` can pass parameters."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.task = task
        self.model = model.train()

    def forward(self, batch: list[Tensor]) -> Tensor:
        return self.task.loss(self.model, batch)


def _data_as_tensors(task: Task, worker: int, workers: int) -> tuple[Tensor, ...]:
    """Return a worker's data as tensors whose rows are samples. Reads the whole data set."""
    data: Any = worker_dataset(task, worker, workers)
    if isinstance(data, TensorDataset):
        return data.tensors
    whole = default_collate([data[k] for k in range(len(data))])
    if isinstance(whole, (tuple, list)) and all(isinstance(part, Tensor) for part in whole):
        return tuple(whole)
    raise TaskError(
        f"task {task.name!r}: the samples of worker {worker} collate to {type(whole).__name__}, "
        "not to a tuple of tensors",
        remedy='use method = "network", which supports any data set',
    )


def _concatenate_data(
    shares: list[tuple[Tensor, ...]], device: torch.device
) -> tuple[list[Tensor], list[int]]:
    """Concatenate the distinct data sets, and return them with each worker's first row."""
    places: dict[tuple[Any, ...], int] = {}
    kept: list[tuple[Tensor, ...]] = []
    offsets: list[int] = []
    rows = 0
    for tensors in shares:
        key = tuple((each.data_ptr(), each.shape, each.stride()) for each in tensors)
        if key not in places:
            places[key] = rows
            kept.append(tensors)
            rows += len(tensors[0])
        offsets.append(places[key])
    columns = zip(*kept, strict=True)
    return [
        torch.cat(each).to(device) if len(kept) > 1 else each[0].to(device) for each in columns
    ], offsets
