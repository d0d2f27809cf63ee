"""The mean of all models after a step, for a script that is about to test or save its model."""

from collections.abc import Iterator

from decent.worker.means.merges import FinalAllReduces
from decent.worker.slots import MAX_SPAN, Array


class MeanModel:
    """Gives the result of the present step's meeting, and until then this worker's parameters."""

    def __init__(self, reductions: FinalAllReduces) -> None:
        self._reductions = reductions
        self._meetings = reductions.meetings

    @property
    def step(self) -> int:
        """The present step if `spans` has the mean after it, and else 0.

        It is minus that step if this worker was left out of its meeting, or if the default
        method needs one.
        """
        step = self._meetings.progress.step
        if self._meetings.has_failed:
            return -step
        return 0 if self._meetings.result is None else step

    def spans(self) -> Iterator[tuple[int, Array]]:
        """Yield each span of the model with its start. Call this only while training waits."""
        result = self._meetings.result
        if result is None:
            self._meetings.context.read_model_now()
        vector = self._meetings.parameters if result is None else result
        for start in range(0, vector.size, MAX_SPAN):
            yield start, vector[start : start + MAX_SPAN]

    def write_to(self, memory: Array) -> None:
        """Put the model into `memory`, where it stays. It is not spare any more."""
        self._reductions.spare = None
        if self._meetings.result is memory:
            return
        self._reductions.vacate(memory, keeps_result=True)
        for start, values in self.spans():
            memory[start : start + values.size] = values

    def flush(self, within_s: float) -> None:
        """Start to send the changes that the model lacks. A meeting has all of them anyway."""

    def drop_unsent_changes(self) -> None:
        """Give up those changes."""
