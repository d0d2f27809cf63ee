"""Remembers the last contact with each peer, for a schedule that reacts to it."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from decent.schedule.readings import Neighbour, Outcome
from decent.worker.codes.vectors import sample_stride
from decent.worker.jobs import SAMPLED_PARAMETERS, Jobs, Sample
from decent.worker.slots import Array
from decent.worker.stored_fields import Checkpointed


class ContactHistory(Checkpointed):
    """The outcomes, distances and changes on a worker's edges, which begins at `parameters`."""

    stored_fields = "_outcomes", "_times", "_distances", "_squares", "_first", "_left"

    def __init__(self, jobs: Jobs, parameters: Array) -> None:
        self._jobs = jobs
        self._size = parameters.size
        self._outcomes: dict[int, Outcome] = {}
        self._times: dict[int, float] = {}
        self._distances: dict[int, float] = {}
        self._squares: dict[int, dict[int, float]] = {}  # by peer and span of the model
        self._left: dict[int, Array] = {}  # the sample after each peer's last exchange
        self._first = parameters[:: sample_stride(self._size, SAMPLED_PARAMETERS)].copy()
        self._latest = self._first

    def look(self, then: Callable[[], None] = lambda: None) -> None:
        """Have the store sample the parameters, and call `then` when it has."""

        def on_sample(result: tuple[Array, Array]) -> None:
            self._latest = result[0]
            then()

        self._jobs.add(Sample(), on_sample)

    def begin(self) -> None:
        """Measure changes from the present parameters, which have replaced the initial ones."""
        self._left.clear()
        self.look(lambda: setattr(self, "_first", self._latest))

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        if self._first.shape != self._latest.shape:  # earlier releases took other samples
            self._first = self._latest
            self.begin()

    def on_outcome(self, peer: int, outcome: Outcome) -> None:
        self._outcomes[peer] = outcome

    def on_mixed(self, peer: int, span: int, squared: float) -> None:
        """Note the squared distance that the two models had in one span."""
        self._squares.setdefault(peer, {})[span] = squared

    def on_completed(self, peer: int, time: float) -> None:
        """Note the end of an exchange."""
        self.look(lambda: self._left.update({peer: self._latest}))
        self._outcomes[peer] = "completed"
        self._times[peer] = time
        self._distances[peer] = math.sqrt(sum(self._squares.get(peer, {}).values()))

    def describe(self, peer: int, seconds: float) -> Neighbour:
        moved = float(np.linalg.norm(self._latest - self._left.get(peer, self._first)))
        return Neighbour(
            distance=self._distances.get(peer, 0.0),
            change=moved * math.sqrt(self._size / self._latest.size),
            seconds=float(seconds),
            outcome=self._outcomes.get(peer, "none"),
            time=float(self._times.get(peer, 0.0)),
        )
