"""What a worker knows about how the local steps reach its parameters."""

from __future__ import annotations


class Handover:
    """This class is for a training that changes the worker's parameters themselves.

    A real training has a model of its own, and its steps arrive later (see `communicator.demand`).
    """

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
