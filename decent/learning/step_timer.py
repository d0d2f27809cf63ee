"""Slow a tiny task down to its `least_step_s`, in real runs of any method.

A step of a millisecond is shorter than a process's turn on a core. Workers would drift hundreds of
steps apart, and the last one to end would pull the model to its own data.
"""

import time

from decent.learning.task import Task

END_SHARE = 0.02
END_FACTOR = 10
"""This last share of the steps takes so many times as long, so that all workers end together."""


class StepTimer:
    """Lets the steps after `step` end at fixed times, so that a delay is made up for."""

    def __init__(self, task: Task, step: int, planned: int) -> None:
        self._slower_after = (1 - END_SHARE) * planned
        self._step_s: float = getattr(task, "least_step_s", 0.0)
        self._step = step
        self._due_s = time.perf_counter()

    def wait_after(self, step: int) -> None:
        """Wait until `step` is due to end. Steps that were skipped add no wait."""
        now_s = time.perf_counter()
        step_s = self._step_s * (END_FACTOR if step > self._slower_after else 1)
        self._due_s = min(self._due_s + (step - self._step) * step_s, now_s + step_s)
        self._step = step
        if self._due_s > now_s:
            time.sleep(self._due_s - now_s)
