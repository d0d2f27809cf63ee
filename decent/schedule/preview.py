"""Predicts how much traffic a schedule causes during a run."""

import math

import numpy as np

from decent.schedule.base import EVERYONE, Agenda, Schedule, Times, View
from decent.schedule.kinds import Continuous
from decent.topology import Topology

MAX_WORKERS = 64
"""number of workers that are simulated, evenly spaced among all"""


def preview(
    schedule: Schedule, topology: Topology, steps: int, seed: int = 0, parts: int = 10
) -> Times:
    """Estimate a schedule's traffic, in models sent per worker, in each part of the run.

    The `parts` are equally long; the shape is [parts]. An exchange sends one model in each
    direction, and is counted at the worker that starts it. A mean over all n workers sends n − 1
    models up a tree, and as many down.
    """
    sent = np.zeros(parts)
    if isinstance(schedule, Continuous):  # they depend on the links
        return sent
    count = min(topology.n, MAX_WORKERS)
    workers = np.unique(np.linspace(0, topology.n - 1, count).round().astype(int))
    for worker in workers.tolist():
        agenda = Agenda(schedule, View.of(topology, worker, seed, steps), means=True)
        while (time := max(0.0, agenda.next_time)) < steps:
            for peer in agenda.due(time, math.floor(time) / steps):
                models = 2 * (topology.n - 1) / topology.n if peer == EVERYONE else 2
                sent[int(parts * time / steps)] += models
    return sent / len(workers)
