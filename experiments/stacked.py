"""Train dozens of small networks at the same time, with stacked weights.

This is much faster than one after the other, since small networks take little arithmetic. The loss
and the recipe are those of `decent experts train`; only the random numbers differ. Settings are
those of `flows`, and in addition

    rates      learning rates. Each contender has the one that is best for it over all seeds, on the
               samples that are held out of the parts of its networks: every 20th one

Trained networks are stored in runs/ddm/.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import flows
import msgspec
import numpy as np
import torch
from flows import TRAINING_SHARE, Evaluator, Measure, T, Tell
from torch import Tensor, nn
from torch.func import functional_call

from decent.dev.reproduce import Progress
from decent.experts.folder import manifest, store
from decent.experts.folder.manifest import Manifest
from decent.experts.folder.partition import open_partition
from decent.experts.folder.store import ROUTER, NetworkRecord
from decent.experts.model import flow
from decent.experts.model import settings as reading
from decent.experts.model.flow import Model
from decent.experts.model.settings import Settings, TrainingTable
from decent.experts.training.evaluation import PairedLoss, multiply_adds
from decent.learning.recipe import WeightAverage, learning_rate_factor
from decent.model.vector import Layout, load_vector, to_vector

NetworkPath = tuple[Path, str]
"""the folder of an ensemble, and the name of a network in it, such as expert_3"""
Folders = dict[float, list[Path]]
"""learning rate → a folder for each seed"""
Losses = dict[float, float]
"""learning rate → loss"""
LossFunction = Callable[..., Tensor]
"""(model, x, labels, table) → the loss of an expert"""
EXPERT = "expert"
HELD_OUT_EVERY = 20


def run_seeds(
    settings: dict[str, Any], measure: Measure[T], progress: Progress
) -> tuple[list[T], Evaluator, dict[str, Losses]]:
    """Train the contenders with each seed, and return what `measure` returns for each.

    The last item has the held-out losses of each contender.
    """
    seeds = settings["seeds"]
    folders = {name: make_folders(settings, own) for name, own in settings["contenders"].items()}
    experts = [path for own in folders.values() for path in expert_paths(own)]
    train(experts, lambda share: progress("training experts", 0.6 * share))
    losses = {name: held_out_losses(own) for name, own in folders.items()}
    best = {name: own[best_rate(losses[name])] for name, own in folders.items()}
    routers = [(folder, ROUTER) for own in best.values() for folder in own if _needs_router(folder)]
    train(routers, lambda share: progress("training routers", 0.6 + 0.1 * share))
    results: list[T] = []
    evaluator = None
    for k, seed in enumerate(seeds):

        def tell(action: str, share: float, k: int = k, seed: int = seed) -> None:
            done = k * (1 - TRAINING_SHARE) + share - TRAINING_SHARE
            progress(f"{action}, seed {seed}", TRAINING_SHARE + done / len(seeds))

        contenders = {name: store.open_pipeline(own[k]) for name, own in best.items()}
        if evaluator is None:
            first = next(iter(contenders.values()))
            evaluator = Evaluator(first, samples=settings["samples"], epochs=settings["epochs"])
        results.append(measure(settings, contenders, evaluator, tell))
    assert evaluator is not None
    return results, evaluator, losses


def make_folders(settings: dict[str, Any], own: dict[str, Any]) -> Folders:
    """Return the folders of a contender, for each learning rate and seed, and divide its data."""
    given = {**settings["common"], **own}
    return {
        lr: [
            flows.partition_data({**given, "seed": seed, "expert": {**given["expert"], "lr": lr}})
            for seed in settings["seeds"]
        ]
        for lr in settings["rates"]
    }


def _needs_router(folder: Path) -> bool:
    return flows.needs_router(reading.read_settings(folder).partition)


def expert_paths(folders: Folders, kind: str = EXPERT) -> list[NetworkPath]:
    """Return the paths of all experts of this kind."""
    return [path for own in folders.values() for folder in own for path in _experts(folder, kind)]


def _experts(folder: Path, kind: str) -> list[NetworkPath]:
    return [(folder, f"{kind}_{k}") for k in range(manifest.read(folder).experts)]


def held_out_losses(folders: Folders, kind: str = EXPERT) -> Losses:
    """Return the mean loss of the experts, each on held-out samples of its own part."""
    return {lr: mean(_held_out_loss(folder, kind) for folder in own) for lr, own in folders.items()}


def _held_out_loss(folder: Path, kind: str) -> float:
    losses = [store.record(home / name).loss or np.inf for home, name in _experts(folder, kind)]
    return float(np.dot(losses, manifest.read(folder).pi))


def best_rate(losses: Losses) -> float:
    """Return the learning rate with the lowest loss."""
    return min(losses, key=losses.__getitem__)


# training


class Untrained(NamedTuple):
    """A network that has to be trained."""

    folder: Path
    name: str
    settings: Settings
    manifest: Manifest

    @property
    def table(self) -> TrainingTable:
        return self.settings.router if self.name == ROUTER else self.settings.expert

    @property
    def kind(self) -> str:
        """A text that is the same for all networks that can be stacked."""
        alike = msgspec.structs.replace(self.table, lr=1.0)
        return repr((self.settings.data, alike, self.record(())))

    def record(self, shape: tuple[int, ...]) -> NetworkRecord:
        """Return the description of the network, for samples of this shape."""
        classes = self.manifest.classes if self.settings.data.conditional else 0
        outputs = self.manifest.experts if self.name == ROUTER else None
        return NetworkRecord(self.table.network, shape, classes, outputs, self.table.options)

    def rows(self, held_out: bool = False) -> Tensor:
        """Return the rows of its training samples, or of those that are held out."""
        all_rows = np.arange(self.manifest.count)
        chosen = (all_rows % HELD_OUT_EVERY == 0) == held_out
        if self.name != ROUTER:
            chosen &= self.manifest.clusters() == int(self.name.rpartition("_")[2])
        return torch.from_numpy(all_rows[chosen])


def train(
    paths: Sequence[NetworkPath],
    tell: Tell = lambda share: None,
    loss_function: LossFunction = flow.expert_loss,
    as_velocity: Callable[[nn.Module], Model] = lambda module: module,
) -> None:
    """Train these networks, unless they are stored already; those of one kind at the same time.

    If the `loss_function` teaches them something other than velocities, `as_velocity` converts it.
    """
    kinds = defaultdict[str, list[Untrained]](list)
    for folder, name in paths:
        if not store.is_trained(folder, name):
            network = Untrained(folder, name, reading.read_settings(folder), manifest.read(folder))
            kinds[network.kind].append(network)
    for i, networks in enumerate(kinds.values()):

        def part(share: float, i: int = i) -> None:
            tell((i + share) / len(kinds))

        _train_stacked(networks, part, loss_function, as_velocity)


def _train_stacked(
    networks: Sequence[Untrained],
    tell: Tell,
    loss_function: LossFunction,
    as_velocity: Callable[[nn.Module], Model],
) -> None:
    table = networks[0].table
    divided = open_partition(networks[0].folder)
    x, labels, _ = divided.samples(np.arange(divided.manifest.count))
    clusters = [torch.from_numpy(each.manifest.clusters()) for each in networks]
    own_rows = [each.rows() for each in networks]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        stack = Stack([each.record(divided.shape).build() for each in networks])
        optimizer = StackedAdamW(stack.weights, [each.table.lr for each in networks], table)
        for step in range(table.steps):
            rows = [each[torch.randint(len(each), (table.batch_size,))] for each in own_rows]
            batch = torch.cat(rows)
            conditions = None if labels is None else labels[batch]
            if networks[0].name == ROUTER:
                parts = torch.cat([each[part] for each, part in zip(clusters, rows, strict=True)])
                loss = flow.router_loss(stack, x[batch], parts, conditions, table)
            else:
                loss = loss_function(stack, x[batch], conditions, table)
            optimizer.step(loss, step)
            tell(step / table.steps)
    for network, module in zip(networks, stack.unstack(optimizer.average), strict=True):
        held_out = network.rows(held_out=True)
        held_out_loss = None
        if len(held_out) and network.name != ROUTER:
            conditions = None if labels is None else labels[held_out]
            losses = PairedLoss(x[held_out], conditions)(as_velocity(module.eval()))
            held_out_loss = losses.mean().item()
        _save(network, module, divided.shape, held_out_loss)


def _save(
    network: Untrained, module: nn.Module, shape: tuple[int, ...], loss: float | None
) -> None:
    """Store a trained network, with its held-out loss."""
    table = network.table
    record = network.record(shape)
    condition = torch.zeros(1, dtype=torch.int64) if record.classes else None
    complete = msgspec.structs.replace(
        record, ema=table.ema, steps=table.steps, seed=network.settings.seed, loss=loss,
        multiply_adds=multiply_adds(module, shape, condition),
    )  # fmt: skip
    store.save(network.folder / network.name, module, complete)


class Stack(nn.Module):
    """M modules of the same kind as one module.

    Its inputs and outputs have M·N rows: the N rows of the first module, then those of the next.
    """

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        super().__init__()
        self._separate = tuple(modules)
        self._layout = Layout.of(modules[0])
        vectors = np.stack([to_vector(each) for each in modules])
        self.weights = nn.Parameter(torch.from_numpy(vectors))

    def forward(self, x: Tensor, t: Tensor, condition: Tensor | None = None) -> Tensor:
        def evaluate_one(vector: Tensor, *inputs: Tensor | None) -> Any:
            parameters = dict(zip(self._layout.names, self._layout.views(vector), strict=True))
            return functional_call(self._separate[0], parameters, inputs)

        inputs = [
            None if each is None else each.reshape(len(self.weights), -1, *each.shape[1:])
            for each in (x, t, condition)
        ]
        dimensions = (0, 0, 0, None if condition is None else 0)
        outputs: Tensor = torch.vmap(evaluate_one, dimensions)(self.weights, *inputs)
        return outputs.flatten(0, 1)

    def unstack(self, weights: Tensor) -> Sequence[nn.Module]:
        """Return the separate modules, with the parameters `weights` [M, P]."""
        for module, vector in zip(self._separate, weights.cpu().numpy(), strict=True):
            load_vector(module, vector)
        return self._separate


class StackedAdamW:
    """AdamW with the recipe of `table` for each row of `weights` [M, P], which has its own learning
    rate."""

    def __init__(self, weights: Tensor, rates: Sequence[float], table: TrainingTable) -> None:
        self._weights = weights
        self._rates = rates
        self._table = table
        weights.grad = torch.zeros_like(weights)
        groups = []
        for row, gradient in zip(weights.detach(), weights.grad, strict=True):
            row.grad = gradient
            groups.append({"params": [row]})
        self._adam = torch.optim.AdamW(groups, weight_decay=table.weight_decay, fused=True)
        self._average = WeightAverage([weights], table.ema)

    @property
    def average(self) -> Tensor:
        """The average of the weights over time."""
        return self._average.values[0]

    def step(self, loss: Tensor, step: int) -> None:
        """Make a step for each row, with the gradient of its own loss. `loss` is their mean."""
        gradient = self._weights.grad
        assert gradient is not None
        gradient.zero_()
        (loss * len(gradient)).backward()  # type: ignore[no-untyped-call]
        norms = gradient.norm(dim=1, keepdim=True)
        gradient.mul_((self._table.clip / norms).clamp(max=1))
        for group, lr in zip(self._adam.param_groups, self._rates, strict=True):
            group["lr"] = lr * learning_rate_factor(step, self._table)
        self._adam.step()
        self._average.update([self._weights], step + 1)
