"""Tell a worker which training steps its copy of the parameters contains."""


class ModelCopyLag:
    """Reports how stale the communicator's copy of the model is. This default has no lag.

    In a real run, training has a model of its own, which is copied to the worker later.
    `communicator.demand.ParameterCopyRequests` overrides these methods for that.
    """

    @property
    def lag(self) -> int:
        """The number of steps that training makes before it sees the result of communication."""
        return 0

    @property
    def interval(self) -> int:
        """The minimum number of steps between two copies of a parameter from the training model."""
        return 1

    @property
    def pause_s(self) -> float:
        """The time that a wait for the peers costs training, apart from the wait itself."""
        return 0.0

    def steps_in(self, chunks: range, done: int) -> int:
        """Return how many of `done` training steps are in the communicator's copy of `chunks`."""
        return done

    def ask_for(self, chunks: range) -> None:
        """Ask training to copy `chunks` at the end of its running step."""

    def is_under_way(self, chunks: range, step: int) -> bool:
        """Return whether training is about to deliver newer values of `chunks`, up to `step`."""
        return False
