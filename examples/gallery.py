"""Six schedules after papers, simplified for workers that do not wait for each other.

decent simulate -n 8 --averaging gossip --set schedule=examples/gallery.py:EventTriggered
"""

from dataclasses import dataclass
from itertools import count

import networkx as nx
import numpy as np

from decent.schedule import EVERYONE


@dataclass
class ConsensusControl:
    """Exchange more often while the models are further apart than `target` (Kong et al. 2021)."""

    target: float = 0.5

    def contacts(self, view):
        time = 0.0
        rate = sum(view.rates.values())
        while True:
            time += view.rng.exponential(1 / rate)
            yield time, None
            near = view.neighbours
            if distances := [each.distance for each in near.values() if each.time]:
                rate *= 1.25 if np.mean(distances) > self.target else 0.8
                rate = np.clip(rate, 1 / 16, 4)  # contacts per step
            if near:
                yield time, view.rng.choice([*near])


@dataclass
class EventTriggered:
    """Contact a neighbour when the model has moved by `threshold` (Singh et al. 2020)."""

    threshold: float = 0.5

    def contacts(self, view):
        for step in count(1):
            yield step, None
            for peer, each in view.neighbours.items():
                if each.change > self.threshold and each.outcome != "open":
                    yield step, peer


@dataclass
class SimilarPeers:
    """Prefer neighbours whose models are close, as PENS does by loss (Onoszko et al. 2021)."""

    explore: float = 0.3

    def contacts(self, view):
        time = 0.0
        while True:
            time += view.rng.exponential(1 / sum(view.rates.values()))
            yield time, None
            distances = {peer: each.distance for peer, each in view.neighbours.items()}
            if distances and view.rng.random() < self.explore:
                yield time, view.rng.choice([*distances])
            elif distances:
                yield time, min(distances, key=distances.get)


class FastLinks:
    """Choose neighbours in proportion to the speed of their links (NetMax, Zhou et al. 2021)."""

    def contacts(self, view):
        time = 0.0
        while True:
            time += view.rng.exponential(1 / sum(view.rates.values()))
            yield time, None
            if near := view.neighbours:
                speeds = np.array([1 / max(each.seconds, 1e-4) for each in near.values()])
                yield time, view.rng.choice([*near], p=speeds / speeds.sum())


@dataclass
class Matcha:
    """Split the graph into matchings, and use each in a share `budget` of the steps.

    MATCHA (Wang et al. 2019) also optimises the matchings' shares, which are equal here.
    """

    budget: float = 0.33

    def contacts(self, view):
        known = None
        for step in count(1):
            yield step, None
            if (graph := view.graph) != known:
                known = graph
                matching_of = nx.greedy_color(nx.line_graph(nx.Graph(graph)))
            is_used = view.common_rng(step).random(len(matching_of)) < self.budget
            for edge, matching in matching_of.items():
                if min(edge) == view.worker and is_used[matching]:
                    yield step, max(edge)


@dataclass
class LateMeans:
    """Gossip, but take means over all workers in the last tenth (Zhu et al. 2025)."""

    every: int = 3

    def contacts(self, view):
        for step in count(1):
            yield step, None
            if view.progress < 0.9:
                for _ in range(view.rng.poisson(sum(view.rates.values()))):
                    yield step, view.draw_peer()
            elif step % self.every == 0 and view.progress < 1:
                yield step, EVERYONE
