"""Let the machines of a simulated cluster join and get lost, as a trace says."""

from __future__ import annotations

from functools import partial

from decent.inputs.churn import Change, Churn
from decent.simulation.cluster import ABSENT, Cluster


class ChurnReplay:
    """Applies `churn` to a new `cluster`, until its workers have the merged model."""

    def __init__(self, cluster: Cluster, churn: Churn) -> None:
        self.unused = len(churn.changes)
        self._cluster = cluster
        for change in churn.changes:
            cluster.at(change.at_s, partial(self._apply, change))

    def _apply(self, change: Change) -> None:
        if any(each.result is not None for each in self._cluster.merges.values()):
            return
        self.unused -= 1
        if change.joins:
            self._cluster.rejoin(change.worker)
        else:
            self._cluster.kill(change.worker, ABSENT)
