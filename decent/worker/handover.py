"""Tell a worker which training steps its copy of the parameters contains."""

from __future__ import annotations


class Handover:
    """Tells how far the communicated parameters lag behind training; by default, not at all.

    In a real run, training has a model of its own, which is copied to the worker later.
    `communicator.demand.Demand` overrides these methods for that.
    """

    @property
    def lag(self) -> int:
        """The number of steps that training makes before it sees the result of communication."""
        return 0

    @property
    def interval(self) -> int:
        """The minimum number of steps between two copies of a parameter from the training model."""
        return 1

    def steps_in(self, chunks: range, done: int) -> int:
        """Return how many of the `done` training steps the copy of these chunks includes."""
        return done

    def is_under_way(self, chunks: range, step: int) -> bool:
        """Return whether newer values of these chunks, up to this step, are about to arrive."""
        return False
