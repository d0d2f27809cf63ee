"""CHOCO, SGP, quasi-global momentum, Epidemic Learning and RelaySGD do what their papers prove."""

from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from decent.config import load
from decent.errors import ConfigError, InputWarning
from decent.learning.objective import consensus_distance
from decent.simulation import simulate
from decent.simulation.rounds import DPSGD, SGP, Choco, Epidemic, QuasiGlobalMomentum, RelaySGD, get
from decent.simulation.rounds.relay import spanning_tree
from decent.topology import Topology, family
from decent.topology.varying import one_peer_exponential

from .common import Static, distances, first, flat, problem, quadratic, scattered


def test_choco_keeps_the_mean_and_converges_within_the_bound_of_its_theorem() -> None:
    """Theorem 2: at its γ, the error falls at least as (1 − δ²ω/82)^t."""
    case = problem(flat(5, 10), "complete", lr=0.1, start=scattered(5, 10))
    omega = 0.2
    delta = beta = 1.0  # of W = 11ᵀ/n
    rest = 16 * delta + delta**2 + 4 * beta**2 + 2 * delta * beta**2 - 8 * delta * omega
    rounds = first(Choco(share=omega, gamma=delta**2 * omega / rest), case, 2000)
    initial = consensus_distance(case.start) + float(case.start.square().sum(1).mean())
    for t in range(0, 2001, 100):
        torch.testing.assert_close(rounds[t].points.mean(0), case.start.mean(0))
        assert consensus_distance(rounds[t].points) <= (1 - delta**2 * omega / 82) ** t * initial
    assert consensus_distance(rounds[-1].points) < 1e-15


def test_choco_without_compression_is_dpsgd() -> None:
    case = problem(quadratic(6), lr=0.02, start=scattered(6, 4))
    choco = first(Choco(share=1, gamma=1), case, 20)[-1]
    torch.testing.assert_close(choco.points, first(DPSGD(adapt_first=True), case, 20)[-1].points)


@settings(max_examples=15, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 4)), max_size=8))
def test_push_sum_finds_the_mean_on_any_strongly_connected_graph(
    shortcuts: list[tuple[int, int]],
) -> None:
    arcs = [(i, (i + 1) % 5) for i in range(5)] + shortcuts
    case = problem(flat(5), lr=0.1, start=scattered(5, 3))
    last = first(SGP(arcs), case, 300)[-1]
    torch.testing.assert_close(last.points, case.start.mean(0).expand(5, 3))


def test_sgp_on_a_doubly_stochastic_graph_is_dpsgd() -> None:
    case = replace(problem(quadratic(8), lr=0.02), mixing=one_peer_exponential(8))
    sgp = first(SGP(), case, 20)[-1]
    torch.testing.assert_close(sgp.points, first(DPSGD(adapt_first=True), case, 20)[-1].points)


@pytest.mark.parametrize(
    ("arcs", "message"),
    [
        ([[0, 1], [1, 2]], "does not lead from worker 0 to worker 1 and back"),
        ([[0, 1], [1, 3]], "pairs of workers from 0 to 2"),
        ([[0, 1, 2]], "pairs of workers"),
        ([[0, 0.5]], "pairs of workers"),
        ([[0, -1]], "pairs of workers"),
        ([0, 1], "pairs of workers"),
        ("ring", "pairs of workers"),
    ],
)
def test_arcs_that_are_no_connected_graph_are_refused(arcs: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        first(SGP(arcs), problem(quadratic(3)), 1)


@pytest.mark.parametrize(("beta", "mu"), [(0.9, 0.9), (0.5, 0.2), (0.9, 0.0)])
def test_quasi_global_momentum_of_one_worker_is_quasi_hyperbolic(beta: float, mu: float) -> None:
    """With μ = 0, that is the momentum of torch's SGD."""
    f = quadratic(1)
    case = problem(f, lr=0.01)
    decay = mu + (1 - mu) * beta
    x = case.start.clone()
    optimizer = torch.optim.SGD([x], lr=0.01 * (1 - mu / decay), momentum=decay)
    for each in first(QuasiGlobalMomentum(beta, mu), case, 30)[1:]:
        x.grad = f.at(x)
        optimizer.step()
        x -= 0.01 * mu / decay * x.grad
        torch.testing.assert_close(each.points, x)


@pytest.mark.parametrize(("n", "peers"), [(8, 1), (8, 3), (32, 2)])
def test_epidemic_learning_contracts_as_its_lemma_says(n: int, peers: int) -> None:
    """Lemma 1: the mean is kept in expectation, and disagreement falls by the factor α_s."""
    case = problem(flat(n, n), lr=0.1, start=torch.eye(n, dtype=torch.float64))
    mixed = [first(Epidemic(peers, seed), case, 1)[-1].points for seed in range(300)]
    alpha = (1 - (1 - peers / (n - 1)) ** n) / peers - 1 / (n - 1)
    factor = np.mean([consensus_distance(each) for each in mixed]) / consensus_distance(case.start)
    assert factor <= alpha
    assert all((each > 0).sum(0).eq(1 + peers).all() for each in mixed)
    expected = torch.stack(mixed).mean((0, 1))
    torch.testing.assert_close(expected, case.start.mean(0), rtol=0.06, atol=0)


@pytest.mark.parametrize("seed", range(3))
def test_relay_sgd_averages_all_models_with_the_delay_of_their_distance(seed: int) -> None:
    tree = nx.random_labeled_tree(7, seed=seed)
    topology = Topology.from_edges(7, list(tree.edges))
    f = quadratic(7)
    case = replace(problem(f, lr=0.02), topology=topology, mixing=Static(topology))
    hops = dict(nx.all_pairs_shortest_path_length(tree))
    stepped: list[Tensor] = []
    rounds = first(RelaySGD(), case, 12)
    for t in range(12):
        stepped.append(rounds[t].points - 0.02 * f.at(rounds[t].points))
        for i in range(7):
            times = {j: t - max(0, hops[i][j] - 1) for j in range(7)}
            arrived = torch.stack([stepped[time][j] for j, time in times.items() if time >= 0])
            torch.testing.assert_close(rounds[t + 1].points[i], arrived.mean(0))


def test_relay_sgd_has_no_bias_from_different_data() -> None:
    case = problem(quadratic(8), "line", lr=0.05)
    assert distances(RelaySGD(), case, 1500)[-1] < 1e-20
    assert distances(DPSGD(), case, 1500)[-1] > 1e-3


@pytest.mark.parametrize(("name", "diameter"), [("complete", 2), ("ring", 8), ("grid", 4)])
def test_the_tree_of_relay_sgd_is_shallow(name: str, diameter: int) -> None:
    tree = nx.Graph(spanning_tree(family(name, 9)))
    assert (len(tree), nx.is_tree(tree), nx.diameter(tree)) == (9, True, diameter)


@pytest.mark.parametrize(
    ("name", "option", "value"),
    [("choco", "share", 0), ("choco", "gamma", 2), ("qgm", "beta", 1), ("epidemic", "peers", 0)],
)
def test_impossible_options_are_refused(name: str, option: str, value: int) -> None:
    with pytest.raises(ConfigError, match=f"method.{option} = {value} is not possible"):
        get(name, **{option: value})


def last_loss(*words: str) -> float:
    config = load(None, ["steps=20", "task.hidden=4", "simulation.records=1", *words])
    return simulate(config)["merged"]["loss"]


def test_the_defaults_are_those_of_the_papers() -> None:
    assert last_loss("method=sgp") == last_loss("method=sgp", "method.rounds=one_peer_exponential")
    assert last_loss("method=sgp", "topology=ring") == last_loss(
        "method=sgp", "method.rounds=static"
    )
    epidemic = "method=epidemic", "seed=5"
    assert last_loss(*epidemic) == last_loss(*epidemic, "method.seed=5", "method.peers=3")
    with pytest.warns(InputWarning, match="qgm replaces"):
        assert last_loss("method=qgm", "optimizer.momentum=0.9") == last_loss("method=qgm")
