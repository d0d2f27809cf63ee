"""Tell a worker which training steps its copy of the parameters contains."""

from __future__ import annotations


class Handover:
    """The default, for simulations: each step changes the worker's parameters at once.

    In a real run, training has a model of its own, which is copied to the worker later.
    `communicator.demand.Demand` overrides these methods for that.
    """

    @property
    def lag(self) -> int:
        """The local steps that training makes before its model has the answer to a step."""
        return 0

    @property
    def interval(self) -> int:
        """The least number of local steps between two arrivals of a value."""
        return 1

    def steps_in(self, chunks: range, done: int) -> int:
        """Return the number of local steps whose effect these chunks have, when `done` are made."""
        return done

    def is_under_way(self, chunks: range, step: int) -> bool:
        """Return whether newer values of these chunks, up to this step, are about to arrive."""
        return False
