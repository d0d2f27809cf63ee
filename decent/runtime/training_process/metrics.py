"""Write the metrics of a script to metrics.jsonl, and to a tracker if there is one."""

import time
from collections.abc import Mapping
from typing import Any

from decent.errors import InputError
from decent.files.journal import Journal
from decent.runtime.training_process.tracker import Tracker

EVERY = 10
"""a metric that each step has is written every so many steps"""
FLUSH_S = 1.0
"""how long a line may stay in memory"""
RESERVED = ("step", "merged")
"""names that each line uses itself"""
Number = int | float


class MetricsLog:
    """Writes a script's metrics to `journal`, one line per step, up to the `planned` last step.

    A metric that comes with every step is written at every tenth step and at the last one. A metric
    that comes only sometimes is written each time.
    """

    def __init__(
        self, journal: Journal, planned: int | None = None, tracker: Tracker | None = None
    ) -> None:
        self._journal = journal
        self.planned = planned
        self._tracker = tracker
        self._previous: set[str] | None = None
        """the names that the step before had"""
        self._unwritten: dict[str, Any] = {}
        """the line of the latest step, if it is not written yet"""
        self._step = 0
        self._flush_at_s = 0.0
        self._closed = False

    def step(self, step: int, given: Mapping[str, Any]) -> dict[str, Number]:
        """Record the metrics of a step; return them as numbers.

        Raises InputError for a metric that is not a scalar.
        """
        found = metrics_as_numbers(given)
        if not self._unwritten.keys() <= {"step", *found}:  # one of them does not continue
            self.flush()
        self._unwritten = {"step": step, **found} if found else {}
        is_new = self._previous is not None and not found.keys() <= self._previous
        is_due = step // EVERY > self._step // EVERY if self._step else step % EVERY == 0
        if is_new or is_due or step == self.planned:  # steps may be skipped or repeated
            self.flush()
        self._step = step
        self._previous = set(found)
        return found

    def log(self, step: int, merged: bool, given: Mapping[str, Any]) -> dict[str, Number]:
        """Record results of the model after this step; return them as numbers.

        This is possible after close() too, except that a tracker does not get them.
        """
        found = metrics_as_numbers(given)
        self.flush()
        if self._closed:
            self._journal.reopen()
        self._write({"step": step, "merged": merged, **found})
        if self._closed:
            self._journal.close()
        return found

    def flush(self) -> None:
        """Write the line of the latest step."""
        if self._unwritten:
            self._write(self._unwritten)
        self._unwritten = {}
        if time.perf_counter() >= self._flush_at_s:
            self._journal.flush()
            self._flush_at_s = time.perf_counter() + FLUSH_S

    def _write(self, line: dict[str, Any]) -> None:
        self._journal(line)
        if self._tracker is not None:
            prefix = "merged/" if line.get("merged") else ""
            figures = {prefix + name: each for name, each in line.items() if name not in RESERVED}
            self._tracker.log(figures, line["step"])

    def close(self) -> None:
        """Write everything, and close journal and tracker."""
        self.flush()
        self._journal.close()
        if self._tracker is not None:
            self._tracker.close()
            self._tracker = None
        self._closed = True


def metrics_as_numbers(given: Mapping[str, Any]) -> dict[str, Number]:
    """Return the metrics as plain numbers, without those that are None.

    A value may be a scalar of any kind, such as a tensor with its graph or a Decimal. Raises
    InputError, with name and type, for anything else.
    """
    for name in given:
        if name in RESERVED:
            raise InputError(
                f"a metric cannot be called {name!r}: each line of metrics.jsonl has that key",
                remedy="use another name",
            )
    return {name: _as_number(name, each) for name, each in given.items() if each is not None}


def _as_number(name: str, value: Any) -> Number:
    try:
        plain = value.item() if hasattr(value, "item") else value  # torch, NumPy and similar
        if isinstance(plain, int) and plain.bit_length() < 64:
            return plain
        if not isinstance(plain, (str, bytes, bytearray)) and hasattr(plain, "__float__"):
            return float(plain)
    except TypeError, ValueError, ArithmeticError, RuntimeError:
        pass
    raise InputError(
        f"the metric {name} is {_describe_value(value)}, not a single number",
        remedy=f"log its mean, such as {name}={name}.mean(), or leave it out",
    )


def _describe_value(value: Any) -> str:
    """Return the type of a value, with its shape if it has one."""
    shape = getattr(value, "shape", None)
    kind = f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("builtins.")
    if isinstance(shape, tuple):
        return f"a {kind} of shape {tuple(shape)}"
    return f"a {kind}"
