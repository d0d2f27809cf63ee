"""Exchanges on a topology that changes with time happen on the edges of their round."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from decent.dynamics import Gossip
from decent.errors import TopologyError
from decent.simulation.ideal.changing import Changing, mean_topology
from decent.simulation.ideal.engine import Engine
from decent.tasks.ridge import Quadratic
from decent.topology import generated, one_peer_exponential, random_matching


@pytest.mark.parametrize("cuts", [[20.0], [0.3, 1.0, 1.7, 9.2, 20.0]])
def test_exchanges_happen_on_the_edges_of_their_round(cuts: list[float]) -> None:
    matching = random_matching(8, seed=3)
    source = Changing(matching, 2.0, period=2.0, replicas=5)
    for cut in cuts:
        events = source.until(cut)
        met = events.select(events.peer >= 0)
        assert len(met.time) > 0
        for time, i, j in zip(*(column.tolist() for column in met), strict=True):
            assert i // 8 == j // 8  # of the same replica
            pair = (min(i % 8, j % 8), max(i % 8, j % 8))
            assert pair in matching.edges(int(time / 2.0))


def test_every_worker_sends_as_much_in_every_round() -> None:
    source = Changing(random_matching(8), 1.5, replicas=200, gradients=False)
    expected = 1.5 * 8 / 2 * 20.0 * 200
    assert len(source.until(20.0).time) == pytest.approx(expected, abs=4 * np.sqrt(expected))


def test_gossip_on_changing_pairs_reaches_the_mean() -> None:
    start = torch.randn(1, 16, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    source = Changing(one_peer_exponential(16), 2.0, gradients=False)
    problem = Quadratic(np.stack([np.eye(3)] * 16), np.zeros((16, 3)))
    engine = Engine(problem, Gossip().system(1, 1), source, start.clone())
    engine.run(40.0)
    assert torch.allclose(engine.points(), start[0].mean(0).expand(16, 3), atol=1e-4)


def test_rounds_that_never_connect_all_workers_are_rejected() -> None:
    apart = generated(4, lambda k: [(2, 3)])
    with pytest.raises(TopologyError):
        mean_topology(apart, 1.0, 10)
