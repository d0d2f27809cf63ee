"""A race of workers in virtual time: how long until one has a model that reaches the target.

Workers that do not wait are those of a real run, on modelled links. DiLoCo goes in lockstep: steps
last as long as those of the slowest worker, and each mean takes `all_reduce_s`. Each worker has one
uplink, which all its links share.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, linear, relu

from decent.dynamics import get as get_dynamics
from decent.experts import sources
from decent.schedule import Schedule
from decent.schedule import get as get_schedule
from decent.simulation.cluster import Cluster, Pace
from decent.simulation.network import Network
from decent.testing import cluster
from decent.topology import Link, family
from decent.worker import Limits, StepClock, Worker
from decent.worker.exchange import codecs

Settings = dict[str, Any]
TEST_IMAGES = 2000
ANCHOR_ROW = 1
"""the slot of `diloco` with the result of the last outer step, which all workers share"""
BYTES = {"exact": 4, "int8": 1}
"""the size of a value, by codec"""
CHUNK = 1 << 15
"""values in a chunk on links between machines"""


@lru_cache(maxsize=1)
def _data() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return images and labels, and those of the test."""
    data = sources.load("fashion-mnist")
    assert data.test is not None
    assert data.labels is not None
    assert data.test.labels is not None
    tests = data.test.rows(slice(TEST_IMAGES)).flatten(1), data.test.labels[:TEST_IMAGES]
    return data.rows(slice(None)).flatten(1), data.labels, *tests


@dataclass
class Learners:
    """The training of `n` workers: an MLP, whose parameters are one vector, and SGD with
    momentum. Each worker has its own images."""

    n: int
    width: int
    lr: float
    seed: int

    def __post_init__(self) -> None:
        torch.set_num_threads(1)
        self._sizes = [784, self.width, 512, 10]
        self._images, self._labels, *self._tests = _data()
        self._random = [
            torch.Generator().manual_seed(me + 1000 * self.seed) for me in range(self.n)
        ]
        self.start = self._initial()
        self._velocities = torch.zeros(self.n, len(self.start))

    def _initial(self) -> Tensor:
        torch.manual_seed(self.seed)
        pairs = zip(self._sizes, self._sizes[1:], strict=False)
        layers = [torch.nn.Linear(*pair) for pair in pairs]
        return torch.cat(
            [each.detach().flatten() for layer in layers for each in layer.parameters()]
        )

    def _outputs(self, vector: Tensor, images: Tensor) -> Tensor:
        pairs = [*zip(self._sizes, self._sizes[1:], strict=False)]
        lengths = [length for inputs, outputs in pairs for length in (inputs * outputs, outputs)]
        parts = iter(vector.split(lengths))
        for inputs, outputs in pairs:
            images = linear(images, next(parts).view(outputs, inputs), next(parts))
            if outputs != self._sizes[-1]:
                images = relu(images)
        return images

    def step(self, me: int, vector: Tensor) -> None:
        """Change the parameters of worker `me` by one local step."""
        own = torch.randint(len(self._labels) // self.n, (64,), generator=self._random[me])
        rows = me + self.n * own
        point = vector.detach().requires_grad_()
        cross_entropy(self._outputs(point, self._images[rows]), self._labels[rows]).backward()
        assert point.grad is not None
        velocity = self._velocities[me].mul_(0.9).add_(point.grad)
        with torch.no_grad():
            vector.sub_(velocity, alpha=self.lr)

    def accuracy(self, vector: Tensor) -> float:
        """Return the share of test images that a model gets right."""
        images, labels = self._tests
        with torch.no_grad():
            return (self._outputs(vector, images).argmax(1) == labels).double().mean().item()


def race(own: Settings) -> Settings:
    """Run one contender with its settings. Return what `seconds` needs, and

    steps      until the target is reached, or `most`
    merge_s    the time of a merge after that; DiLoCo makes none
    accuracy   of the model at the end
    """
    learners = Learners(own["workers"], own["width"], own["lr"], own["seed"])
    return _in_lockstep(learners, own) if own["waits"] else _without_waiting(learners, own)


def seconds(found: Settings, own: Settings) -> float:
    """Return the virtual seconds of a race."""
    if not own["waits"]:
        return float(found["s"])
    steps_s = found["steps"] * own["pace_s"] * own["slower"]
    return float(steps_s + found["means"] * all_reduce_s(found["values"], own))


def all_reduce_s(values: int, own: Settings) -> float:
    """Return the seconds of a ring all-reduce, as gloo does it."""
    n = own["workers"]
    size = BYTES[own["codec"]] * values
    return 2 * (n - 1) * (8 * size / n / (1e6 * own["mbps"]) + own["round_trip_s"] / 2)


def _in_lockstep(learners: Learners, own: Settings) -> Settings:
    """Train with DiLoCo, for whose means all workers wait."""
    center = learners.start.clone()
    velocity = torch.zeros_like(center)
    vectors = center.repeat(learners.n, 1)
    for step in range(1, own["most"] + 1):
        for me, vector in enumerate(vectors):
            learners.step(me, vector)
        if step % own["every"] == 0:
            change = center - vectors.mean(0)
            velocity = own["momentum"] * velocity + change
            center = center - own["outer"] * (change + own["momentum"] * velocity)
            vectors[:] = center
        if step % own["look"] == 0 and learners.accuracy(vectors[0]) >= own["target"]:
            break
    return {
        "steps": step,
        "means": step // own["every"],
        "values": len(center),
        "merge_s": 0.0,
        "accuracy": learners.accuracy(vectors[0]),
    }


def _without_waiting(learners: Learners, own: Settings) -> Settings:
    """Train with the workers of a real run until the target is reached, then merge."""
    n = learners.n
    graph = family("complete", n).with_models_per_worker(own.get("rate", 1.0))
    paces = [Pace(own["pace_s"])] * (n - 1) + [Pace(own["pace_s"] * own["slower"])]
    limits = Limits(chunk=CHUNK, bandwidth=1e6 * own["mbps"] / 8)
    schedule: Schedule = get_schedule(own["schedule"])
    dynamics = get_dynamics(own["dynamics"]["name"], **_without_name(own["dynamics"]))
    run = cluster(
        graph,
        dynamics,
        schedule,
        initial=np.tile(learners.start.numpy(), (n, 1)),
        steps=own["most"],
        network=Network(graph, Link(own["round_trip_s"] / 2)),
        limits=limits,
        codec=codecs.get(own["codec"]),
        clock=StepClock,
        seed=own["seed"],
        learner=lambda worker: learners.step(worker.me, _vector(worker, 0)),
        paces=paces,
    )
    first = run.workers[0]
    looked = 0

    def stop(run: Cluster) -> bool:
        nonlocal looked
        step = first.context.clock.steps
        if step < looked + own["look"]:
            return False
        looked = step
        return step >= own["most"] or learners.accuracy(_best_model(run)) >= own["target"]

    reached_s = run.run(until=stop).now_s
    merged = _merge(run)
    return {
        "s": reached_s,
        "steps": looked,
        "merge_s": run.now_s - reached_s,
        "accuracy": learners.accuracy(merged),
    }


def _best_model(run: Cluster) -> Tensor:
    """Return the model that all workers share after a mean. Gossip has no such model; then return
    the one that a merge would give, which is better than that of any worker."""
    first = run.workers[0]
    if first.slots.system.at_means:
        return _vector(first, ANCHOR_ROW)
    return torch.stack([_vector(worker, 0) for worker in run.workers.values()]).mean(0)


def _merge(run: Cluster) -> Tensor:
    """Let all workers stop after their running step, and return the merged model when the first
    one has it."""
    for worker in run.workers.values():
        worker.steps = min(worker.steps or 0, worker.context.clock.steps + 1)
    run.run(until=lambda run: 0 in run.merges and run.merges[0].result is not None)
    return torch.from_numpy(run.merges[0].result)


def _vector(worker: Worker, slot: int) -> Tensor:
    return torch.from_numpy(worker.slots.array[slot])


def _without_name(table: Settings) -> Settings:
    return {key: value for key, value in table.items() if key != "name"}
