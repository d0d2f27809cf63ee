"""Remembers the last contact with each peer, for a schedule that reacts to it."""

import math

import numpy as np

from decent.schedule import stream
from decent.schedule.readings import Neighbour, Outcome
from decent.worker.slots import Array
from decent.worker.stored_fields import Checkpointed

SAMPLE = 4096
"""the values from which a distance is estimated, so that it needs no pass over the model"""


class ContactHistory(Checkpointed):
    """The outcomes, distances and changes on a worker's edges. `parameters` are its live ones."""

    stored_fields = "_outcomes", "_times", "_distances", "_squares", "_first", "_left"

    def __init__(self, parameters: Array) -> None:
        self._parameters = parameters
        size = parameters.size
        self._positions = np.sort(
            stream(0, "sample").choice(size, min(size, SAMPLE), replace=False)
        )
        self._outcomes: dict[int, Outcome] = {}
        self._times: dict[int, float] = {}
        self._distances: dict[int, float] = {}
        self._squares: dict[int, dict[int, float]] = {}  # by peer and span of the model
        self._left: dict[int, Array] = {}  # the sample after each peer's last exchange
        self._first = self._sample()
        self._latest = self._sample()

    def _sample(self) -> Array:
        sample: Array = self._parameters[self._positions]
        return sample

    def begin(self) -> None:
        """Measure changes from the present parameters, which have replaced the initial ones."""
        self._first = self._sample()
        self._left.clear()

    def look(self) -> None:
        """Read the present parameters. Hold the state's lock."""
        self._latest = self._sample()

    def on_outcome(self, peer: int, outcome: Outcome) -> None:
        self._outcomes[peer] = outcome

    def on_mixed(self, peer: int, span: int, squared: float) -> None:
        """Note the squared distance that the two models had in one span."""
        self._squares.setdefault(peer, {})[span] = squared

    def on_completed(self, peer: int, time: float) -> None:
        """Note the end of an exchange. Hold the state's lock."""
        self.look()
        self._left[peer] = self._latest
        self._outcomes[peer] = "completed"
        self._times[peer] = time
        self._distances[peer] = math.sqrt(sum(self._squares.get(peer, {}).values()))

    def describe(self, peer: int, seconds: float) -> Neighbour:
        moved = float(np.linalg.norm(self._latest - self._left.get(peer, self._first)))
        return Neighbour(
            distance=self._distances.get(peer, 0.0),
            change=moved * math.sqrt(self._parameters.size / self._positions.size),
            seconds=float(seconds),
            outcome=self._outcomes.get(peer, "none"),
            time=float(self._times.get(peer, 0.0)),
        )
