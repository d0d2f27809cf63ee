"""Race decent against one machine and torch's own data parallel training. This needs root."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
from race import checkout, standings
from race.cells import RIVALS, Settings
from race.contest import Contest
from race.entrant import Entrant
from race.ledger import STORED, Ledger
from race.picture import plot
from race.ranks import Ranks

from decent.dev.reproduce import Progress

__all__ = ["measure", "plot"]


def measure(settings: dict[str, Any], progress: Progress) -> standings.Figures:
    plan = msgspec.convert(settings, Settings)
    cells = plan.cells()
    with TemporaryDirectory() as home, Ranks() as ranks:
        path = Path(home) / STORED.name
        if plan.keep and STORED.parent.exists():  # an installed wheel has no results
            path = STORED
        ledger = Ledger(path, ("losses", "times", "costs", "decent"))
        contest = Contest(plan, ledger, ranks)
        entrant = Entrant(ledger, checkout.Checkout.copy(checkout.OWN, Path(home)))
        for done, cell in enumerate(cells):
            progress(f"{cell}: rivals", done / len(cells))
            contest.time_rivals(cell)
            for rival in RIVALS:
                contest.score_rival(cell, rival)
            progress(f"{cell}: decent", (done + 0.5) / len(cells))
            contest.run_decent(cell, entrant, cell.seeds)
        return standings.collect(plan, path, [entrant.checkout.digest])
