"""Let the machines of a simulated cluster join and get lost, as a trace says."""

from collections.abc import Callable
from functools import partial

from decent.files.records import WorkerResult
from decent.inputs.churn import Change, Churn
from decent.simulation.cluster import ABSENT, Cluster


class ChurnReplay:
    """Applies `churn` to a new `cluster`, until its workers have the merged model.

    `before` is called before each change.
    """

    def __init__(self, cluster: Cluster, churn: Churn, before: Callable[[], None]) -> None:
        self.names = dict(enumerate(churn.names[: churn.first]))
        """of the machines that are there, by their workers"""
        self.lost: list[WorkerResult] = []
        """of the machines that were removed"""
        self._before = before
        self.unused = len(churn.changes)
        self._cluster = cluster
        for change, name in zip(churn.changes, churn.names[churn.first :], strict=True):
            cluster.at(change.at_s, partial(self._apply, change, name))

    def _apply(self, change: Change, name: str) -> None:
        if any(each.result is not None for each in self._cluster.merges.values()):
            return
        self.unused -= 1
        self._before()
        if change.joins:
            self.names[change.worker] = name
            self._cluster.rejoin(change.worker)
        else:
            worker = self._cluster.workers[change.worker]
            result: WorkerResult = {
                "id": worker.me,
                "name": self.names.pop(worker.me),
                "steps": worker.run_progress.step,
                "own_steps": worker.context.clock.steps,
                "stats": worker.context.stats.as_dict(),
            }
            self.lost.append(result)
            self._cluster.kill(change.worker, ABSENT)
