"""Record what a script gives to `decent.log`, as metrics of its own model or of the merged one."""

import os
from collections.abc import Mapping
from typing import Any

from decent.learning.result import ResultWriter
from decent.model.changes import Snapshot
from decent.runtime.training_process.metrics import MetricsLog, Number, metrics_as_numbers
from decent.runtime.world import World

Numbers = dict[str, Number]
_latest: Recorder | None = None
_early: list[tuple[Numbers, bool]] = []
"""what was logged before the first training, and whether it followed a test"""


def receive(given: Mapping[str, Any], is_test: bool | None = None, is_common: bool = True) -> None:
    """Record metrics in the latest training, or keep them for the first (see `Recorder.log`)."""
    numbers = metrics_as_numbers(given)
    if _latest is None:
        _early.append((numbers, bool(is_test)))
    else:
        _latest.log(numbers, is_test, is_common)


class Recorder:
    """The metrics of one training. It outlives its `Gossip`, and so must not hold the model."""

    def __init__(self, world: World, metrics: MetricsLog, result: ResultWriter) -> None:
        self.is_averaged = False
        """whether `Gossip.averaged` or the merge has followed the latest step"""
        self.is_closed = False
        self._world = world
        self._metrics = metrics
        self._result = result
        self._pid = os.getpid()
        self._step = 0
        self._is_initial = False  # before the first step of a new training
        self._rows: Numbers = {}  # of this step; the merged model's have a prefix
        self._restored = set[str]()  # those of them that the checkpoint has
        self._previous: Numbers = {}  # the rows of the step before
        self._merged: Numbers = {}  # until the merge
        self._merged_at: dict[str, int] = {}
        self._merged_values: Snapshot | None = None

    def begin(self, step: int, is_new: bool, state: Mapping[str, Any] | None) -> None:
        """Receive the metrics from `step` on. `state` is that of a checkpoint."""
        global _latest
        _latest = self
        self._step = step
        self._is_initial = is_new
        if state is not None:
            self._step = state["step"]
            self._rows = dict(state["rows"])
            self._restored = {*self._rows}
            self._merged = dict(state["merged"])
            self._merged_at = dict(state["merged_at"])
        for numbers, is_test in _early:
            if is_new:
                self.log(numbers, is_test, is_common=True)
            else:
                self._result.add_fields(initial=numbers)
        _early.clear()

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        merged = {"merged": {**self._merged}, "merged_at": {**self._merged_at}}
        return {"step": self._step, "rows": {**self._rows}, **merged}

    def on_step(self, step: int) -> None:
        """Note that the script has made `step`."""
        self._is_initial = False
        self.is_averaged = False
        if step > self._step:
            self._step = step
            self._previous = self._rows
            self._rows = {}
            self._restored = set()

    def on_merge(self, values: Snapshot) -> None:
        """Make the last metrics of the common model those of the merged one, which has `values`."""
        self._merged_values = values
        self.is_averaged = True
        self._previous = {}
        self._result.record_metrics(self._merged, is_merged=True)
        self._merged_at = {name: at for name, at in self._merged_at.items() if at < self._step}
        self._result.add_fields(merged_at=self._merged_at)

    def has_model_changed(self) -> bool:
        """Return whether the script has changed the parameters since the merge."""
        return bool(self._merged_values and self._merged_values.distance())

    def record_merged(self, numbers: Numbers) -> None:
        """Record metrics that were measured after the merge."""
        self._result.record_metrics(numbers, is_merged=True)
        for name in numbers:
            self._merged_at.pop(name, None)

    def is_due(self, name: str) -> bool:
        """Return whether the step before had this training metric, and this step has not yet."""
        return name in self._previous and name not in self._rows

    def log(self, numbers: Numbers, is_test: bool | None, is_common: bool) -> None:
        """Record metrics, which are the merged model's if they follow a test of the common model.

        `is_test` is None if the script has its own `Gossip`, whose tests decent does not see.
        """
        if os.getpid() != self._pid or not numbers:
            return
        if is_test is None:
            is_test = self.is_averaged and not any(map(self.is_due, numbers))
        result = self._result
        is_over = result.ended == "merged"
        is_merged = is_test and is_common and not self._world.config.apart
        is_merged = is_merged and not self.has_model_changed()
        self._write_row(numbers, is_merged)
        if is_merged and is_over:
            self.record_merged(numbers)
        elif is_merged and not self._is_initial:
            self._merged |= numbers
            self._merged_at |= dict.fromkeys(numbers, self._step)
        else:
            result.record_metrics(numbers, is_merged=False)
            result.record_step(numbers, self._step if is_test and self._is_initial else None)
            if self._is_initial:
                result.record_initial(numbers)
        if is_over or self.is_closed:
            self.write_result()

    def _write_row(self, numbers: Numbers, is_merged: bool) -> None:
        """Write the metrics that this step does not have yet, as it may after a resume."""
        new = {}
        for name, value in numbers.items():
            key = f"merged {name}" if is_merged else name
            if key not in self._restored and self._rows.get(key) != value:
                new[name] = value
            self._rows[key] = value
        if new:
            self._metrics.log(self._step, is_merged, new)

    def write_result(self) -> None:
        """Write this worker's result.json, and send its content to the launcher."""
        self._world.report({"phase": self._world.phase, "result": self._result.write()})
