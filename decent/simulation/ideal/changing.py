"""Poisson events on a topology that changes with time.

In the time [k·period, (k + 1)·period), exchanges happen only on the edges of round k of a
`Varying`.
"""

from __future__ import annotations

import numpy as np

from decent.simulation.ideal.events import Events, Superposed
from decent.topology import Topology
from decent.topology.varying import Varying

ROUNDS = 1000
"""The number of rounds whose mean is the graph for χ₁ and χ₂."""


class Changing(Superposed):
    """Poisson gradient steps (rate 1 per worker) and exchanges, on a time-varying graph.

    A worker sends `models` models per unit of time, on average over all workers, in every round.
    For the constants of the dynamics, take χ₁ and χ₂ of the mean graph, `mean_topology`.
    """

    def __init__(
        self,
        varying: Varying,
        models: float = 1.0,
        *,
        period: float = 1.0,
        replicas: int = 1,
        seed: int = 0,
        gradients: bool = True,
    ) -> None:
        super().__init__(mean_topology(varying, models, ROUNDS), replicas, seed, gradients)
        self._varying = varying
        self._models = models
        self._period = period
        self._round = 0

    def until(self, time: float) -> Events:
        """Return the events since the last call and before `time`."""
        events = Events.none()
        while self._now < time:
            edges = np.array(self._varying.edges(self._round))
            rate = _edge_rate(self._varying, self._models, len(edges))
            self.connect(edges, np.full(len(edges), rate))
            stop = (self._round + 1) * self._period
            events = events.then(super().until(min(time, stop)))
            if self._now >= stop:
                self._round += 1
        return events


def mean_topology(varying: Varying, models: float, rounds: int) -> Topology:
    """Average a time-varying graph over its first `rounds` rounds, into one with mean edge rates.

    Raises TopologyError if these edges do not connect all workers.
    """
    rates: dict[tuple[int, int], float] = {}
    for k in range(rounds):
        edges = varying.edges(k)
        for edge in edges:
            rates[edge] = rates.get(edge, 0.0) + _edge_rate(varying, models, len(edges)) / rounds
    return Topology.from_edges(varying.n, list(rates), list(rates.values()), family=varying.name)


def _edge_rate(varying: Varying, models: float, edges: int) -> float:
    """Return the rate per edge that gives a mean of `models` exchanges per worker and time unit."""
    return models * varying.n / (2 * max(edges, 1))
