"""A user's compressor may ask for matrices and a generator, and is named if it does harm."""

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest
import torch

from decent.dynamics import PlainGossip
from decent.schedule import Poisson
from decent.simulation.rounds.encoding import RowEncoding
from decent.testing import Cluster, StepClock, cluster
from decent.topology import family
from decent.worker.codes.compressor import Compressed
from decent.worker.slots import Array

from .test_gossip import LIMITS, assert_edges_agree, learn, spread

SHAPES = (200, 128), (128,), (4, 3, 2, 2)
VALUES = 200 * 128 + 128 + 48


@dataclass
class Projection:
    """Sends a matrix times a few random directions, which both ends draw."""

    takes_tensors = True
    takes_generator = True
    gain: float = 1.0
    shapes: set[tuple[int, ...]] = field(default_factory=set)

    def _directions(self, columns: int, generator: np.random.Generator) -> Array:
        return np.linalg.qr(generator.normal(size=(columns, -(-columns // 4)))).Q

    def encode(self, values: Array, generator: np.random.Generator) -> bytes:
        self.shapes.add(values.shape)
        return (values @ self._directions(values.shape[1], generator)).astype("f4").tobytes()

    def decode(self, data: bytes, shape: tuple[int, int], generator: np.random.Generator) -> Array:
        projected = np.frombuffer(data, "f4").reshape(shape[0], -1)
        return self.gain * projected @ self._directions(shape[1], generator).T


def pair(compressor: Any, steps: int, **options: Any) -> Cluster:
    return cluster(
        family("complete", 2).with_models_per_worker(4),
        PlainGossip(),
        Poisson(),
        initial=np.zeros((2, VALUES), np.float32),
        steps=steps,
        limits=replace(LIMITS, chunk=8192),
        codec=Compressed(compressor=compressor),
        clock=StepClock,
        learner=learn,
        **options,
    )


def test_gossip_gives_it_matrices_and_the_same_numbers_at_both_ends() -> None:
    compressor = Projection()
    c = pair(compressor, 60, shapes=SHAPES).run(100)
    assert c.finished()
    assert_edges_agree(c)
    assert spread(c) < 2.5
    assert compressor.shapes == {(192, 128), (8, 128), (1, 128), (4, 12)}
    assert 0.8 < c.workers[0].context.stats.compressor_error < 0.9


def test_a_round_based_method_gives_it_whole_matrices() -> None:
    compressor = Projection()
    rows = torch.randn(2, VALUES)
    sent, _ = RowEncoding.of(Compressed(compressor=compressor), SHAPES).round_trip(rows)
    assert compressor.shapes == {(200, 128), (1, 128), (4, 12)}
    assert float((rows * sent).sum() / (rows * rows).sum()) == pytest.approx(0.25, abs=0.02)


def test_it_is_named_if_its_error_exceeds_its_input() -> None:
    c = pair(Projection(gain=8), 200, shapes=SHAPES).run(200)
    assert c.down
    for why in c.down.values():
        assert "compressor Projection is" in why
        assert "learning rate" not in why
