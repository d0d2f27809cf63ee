"""Compare the models of a simulated run on the held-out data of all its workers."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from decent.files.records import HeldOut
from decent.learning import Trainer
from decent.learning.held_out import compares_models, held_out_table
from decent.model.vector import load_vector, to_vector


class SimulatedModelComparison:
    """Compares the initial model, each worker's own and the merged one, if the task can."""

    def __init__(self, trainers: Sequence[Trainer]) -> None:
        self._trainers = trainers
        self._vectors = [to_vector(trainers[0].model)] if compares_models(trainers[0].task) else []
        self.table: HeldOut | None = None
        """None before the merge, and without held-out data"""

    def add_own_models(self, among: Sequence[int]) -> None:
        if self._vectors:
            self._vectors += [to_vector(self._trainers[me].model) for me in among]

    def compare_with_merged(self, among: Sequence[int]) -> None:
        """Fill the `table`. The first of the workers `among` has the merged model."""
        if not self._vectors:
            return
        trainers = self._trainers
        model = trainers[among[0]].model
        vectors = [*self._vectors, to_vector(model)]
        totals = np.zeros((len(vectors), len(among)))
        counts = np.zeros(len(among))
        for row, vector in enumerate(vectors):
            load_vector(model, vector)
            for column, me in enumerate(among):
                task: Any = trainers[me].task
                total, counts[column] = task.held_out_loss(model, me, len(trainers))
                totals[row, column] = total
        if counts.any():
            self.table = held_out_table(trainers[0].task, among, totals, counts)
