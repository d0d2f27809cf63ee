"""Choose the separate parts that CI runs. All of them together would take too long.

A part always runs if its own files have changed since it passed. It also runs if any module has
changed that it loaded then, as far as the time allows. The oldest pass comes first.
"""

from __future__ import annotations

from enum import Enum
from pathlib import Path

from suite import changes
from suite.parts import SEPARATE, Part
from suite.passes import Pass, read_passes

BUDGET_MINUTES = 55.0
"""for the separate parts. The installation, the demo and the core come on top"""


class Verdict(Enum):
    CHANGED = "runs: its tests or its sources have changed"
    LOADS_CHANGE = "runs: it may load a module that has changed"
    NO_TIME = "LEFT OUT for lack of time, although it may load a module that has changed"
    UNCHANGED = "does not run: it has passed with these files"

    @property
    def runs(self) -> bool:
        return self in (Verdict.CHANGED, Verdict.LOADS_CHANGE)


def select(root: Path, budget_minutes: float = BUDGET_MINUTES) -> dict[Part, Verdict]:
    """Return for each separate part whether it runs, and why."""
    recorded = read_passes(root)
    passes = {part: recorded.get(part.name, Pass()) for part in SEPARATE}
    modules = changes.module_digests(root)
    verdicts = dict.fromkeys(SEPARATE, Verdict.UNCHANGED)
    left_minutes = budget_minutes
    for part, latest in passes.items():
        if latest.digest != changes.digest_of(part, root):
            verdicts[part] = Verdict.CHANGED
            left_minutes -= latest.minutes
        elif latest.loaded_digest != changes.digest_of_loaded(latest.loaded, modules):
            verdicts[part] = Verdict.NO_TIME
    for part in sorted(SEPARATE, key=lambda part: passes[part].date):
        if verdicts[part] is Verdict.NO_TIME and passes[part].minutes <= left_minutes:
            verdicts[part] = Verdict.LOADS_CHANGE
            left_minutes -= passes[part].minutes
    return verdicts
