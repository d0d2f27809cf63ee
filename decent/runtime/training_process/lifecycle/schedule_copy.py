"""Notices if a script changes variables of which its schedule has only a copy.

The schedule is pickled for the communicator's process. It is pickled again after 1, 2, 4, … steps.
"""

import inspect
from contextlib import suppress
from typing import Any

import cloudpickle

from decent.schedule import Schedule


class ScheduleCopy:
    """The digests of what a `schedule` refers to, as they were when it was copied."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._digests = self._digest_variables()
        self._steps = 0

    def warning_after_step(self) -> str:
        """Return a warning when a change is first seen, and otherwise an empty text."""
        self._steps += 1
        if not self._digests or self._steps.bit_count() > 1:
            return ""
        now = self._digest_variables()
        changed = [name for name, digest in self._digests.items() if now.get(name) != digest]
        if not changed:
            return ""
        self._digests = {}
        return (
            f"the schedule runs in another process, on a copy of {changed[0]}, which the script "
            "has changed since. Pass numbers by gossip.step(name=value), and read "
            'view.values.get("name")'
        )

    def _digest_variables(self) -> dict[str, int]:
        variables: dict[str, Any] = {}
        with suppress(TypeError, ValueError):  # it is no plain function, or a variable is unset
            found = inspect.getclosurevars(self._schedule.contacts)
            variables = {
                f"`{name}`": each for name, each in {**found.globals, **found.nonlocals}.items()
            }
        digests = {}
        for name, value in (variables | {"its variables": self._schedule}).items():
            with suppress(Exception):  # an imported module may refer to anything
                digests[name] = hash(cloudpickle.dumps(value))
        return digests
