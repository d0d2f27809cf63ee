"""Compare the models of all workers at the end of a run, without any data leaving a machine.

The models travel instead: each worker in turn sends its own to all others, which measure it on
their held-out data. Both this and the sums of losses are means over all workers, of zeros except
for what one worker contributes.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from decent.learning import Trainer
from decent.learning.held_out import held_out_table, merged_loss
from decent.model.vector import load_vector, to_vector
from decent.runtime.training_process.gossip import Gossip

Vector = np.ndarray[Any, Any]


def own_held_out_loss(trainer: Trainer, workers: int) -> dict[str, float]:
    """Return the loss of a worker's model on its own held-out data; nothing if it has none."""
    task: Any = trainer.task
    total, count = task.held_out_loss(trainer.model, trainer.worker % workers, workers)
    return {"loss": total / count} if count else {}


class ModelComparison:
    """Compares the initial model, the workers' own models before the merge, and the merged one.

    Create it before `Gossip`, which may replace the initial model, and call `keep_own_model` before
    the merge.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._initial: Vector = to_vector(trainer.model)
        self._own = self._initial

    def keep_own_model(self) -> None:
        """Remember this worker's model as it is now."""
        self._own = to_vector(self._trainer.model)

    def compare(self, gossip: Gossip) -> dict[str, float]:
        """Evaluate the initial, per-worker and merged models on every worker's held-out data.

        All merged workers have to call it.

        Return the loss of the merged model as a metric; nothing if there are no held-out data.
        """
        task: Any = self._trainer.task
        model = self._trainer.model
        me = self._trainer.worker
        workers = gossip.merged_among
        column = workers.index(me)
        totals = np.zeros((len(workers) + 2, len(workers)))
        counts = np.zeros(len(workers))
        known = np.ones(len(totals), bool)
        for row, vector in enumerate(self._parameters_of_all(gossip)):
            doing = f"testing model {row + 1} of {len(totals)} on held-out data"
            gossip.world.report({"doing": doing})
            if vector is None:
                known[row] = False
                continue
            load_vector(model, vector)
            total, count = task.held_out_loss(model, me % gossip.world.n, gossip.world.n)
            totals[row, column] = total
            counts[column] = count
        gossip.world.report({"doing": ""})
        sums = len(workers) * gossip.mean(np.append(totals, counts))
        totals = sums[: totals.size].reshape(totals.shape)
        totals[~known] = np.nan
        counts = sums[totals.size :]
        if not counts.any():
            return {}
        held_out = held_out_table(task, workers, totals, counts)
        gossip.note(held_out=held_out)
        return {"loss": merged_loss(held_out)}

    def _parameters_of_all(self, gossip: Gossip) -> Iterator[Vector | None]:
        """Yield the parameters of the initial model, each worker's model and the merged model.

        The order is that of `held_out.model_names`. A worker that has failed since the merge gives
        None.
        """
        merged = to_vector(self._trainer.model)
        yield self._initial
        for worker in gossip.merged_among:
            contribution = np.zeros(len(self._own) + 1)
            if worker == self._trainer.worker:
                contribution = np.append(self._own, 1.0)
            mean = gossip.mean(contribution)
            yield mean[:-1] / mean[-1] if mean[-1] > 0 else None
        yield merged
