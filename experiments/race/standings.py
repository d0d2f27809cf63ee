"""Turn the stored results into the figures and the table of the race."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from race.cells import NAMES, RIVALS, Cell, Settings
from race.checkout import OWN, Checkout
from race.contest import Contest, Score
from race.entrant import Entrant
from race.ledger import Ledger, NotMeasured, Result
from race.losses import Curve
from race.ranks import Ranks

Figures = dict[str, Any]
SLOW_MBPS = 20
SETTING_NAMES = {"powersgd": "rank", "local": "period"}


@dataclass
class Standing:
    """The scores in one cell, and the version of decent that ran it."""

    cell: Cell
    curve: Curve
    scores: dict[str, Score] = field(default_factory=dict)
    code: str | None = None
    reported: list[float | None] = field(default_factory=list)
    """for each seed, the speed-up in decent's summary divided by the measured one"""
    fp16_time: float | None = None
    """of complete runs"""

    @property
    def lead(self) -> float | None:
        """How many times as soon as the best rival decent is; None if a result is missing."""
        if self.scores.keys() != NAMES.keys():
            return None
        return self.scores["decent"].sooner / max(self.scores[name].sooner for name in RIVALS)


def collect(settings: Settings, path: Path, codes: Sequence[str]) -> Figures:
    """Return the figures. A cell shows the first of decent's `codes` that ran all its seeds."""
    ledger = Ledger(path)
    contest = Contest(settings, ledger, Ranks())
    entrants = [Entrant(ledger, Checkout(OWN, code, commit="")) for code in codes]
    standings = [_find_standing(contest, entrants, cell) for cell in settings.cells()]
    slow = [each for each in standings if each.cell.link.mbps == SLOW_MBPS]
    errors = [abs(ratio - 1) for each in standings for ratio in each.reported if ratio]
    return {
        "error of the reported speed-up": max(errors, default=None),
        "table": _make_table(standings),
        "cells": {str(each.cell): _describe(each) for each in standings},
        "lost": [str(each.cell) for each in standings if each.lead is not None and each.lead < 1],
        "least lead": {"all": _least_lead(standings), "slow": _least_lead(slow)},
    }


def _find_standing(contest: Contest, entrants: list[Entrant], cell: Cell) -> Standing:
    standing = Standing(cell, contest.losses.curve(cell.model, cell.seeds, cell.job.length))
    for entrant in entrants:
        with suppress(NotMeasured):
            results = contest.run_decent(cell, entrant, cell.seeds)
            standing.scores["decent"] = contest.score_decent(cell, results)
            standing.code = f"{entrant.checkout.digest}, commit {results[cell.seeds[0]]['commit']}"
            alone_s = contest.times.alone(cell)
            standing.reported = [
                _reported_over_measured(each, alone_s) for each in results.values()
            ]
            break
    if cell.is_duel:
        with suppress(NotMeasured):
            step_s = contest.times.of_whole_run(cell, "fp16")
            standing.fp16_time = step_s / contest.times.alone(cell)
    for rival in RIVALS:
        with suppress(NotMeasured):
            standing.scores[rival] = contest.score_rival(cell, rival)
    return standing


def _reported_over_measured(result: Result, alone_s: float) -> float | None:
    sooner = result.get("sooner")
    return sooner["alone_s"] / sooner["took_s"] * result["step_s"] / alone_s if sooner else None


def _least_lead(standings: list[Standing]) -> float | None:
    leads = [each.lead for each in standings]
    return None if None in leads else min(leads, default=None)


def _describe(standing: Standing) -> Figures:
    cell = standing.cell
    scores = standing.scores
    figures = {
        "job": cell.job.name,
        "machines": cell.machines,
        "mbps": cell.link.mbps,
        "scale": cell.scale,
        "code": standing.code,
        "lead": standing.lead,
        **{name: asdict(score) for name, score in scores.items()},
    }
    if "decent" in scores:
        figures["excess loss"] = scores["decent"].loss - standing.curve[0.9]
        figures["reported over measured"] = standing.reported
        if standing.fp16_time:
            figures["time over fp16"] = scores["decent"].time / standing.fp16_time
    return figures


def _make_table(standings: list[Standing]) -> list[Figures]:
    """Return a row for each cell. A single cell gets one for each contender, to fit a terminal."""
    if len(standings) > 1:
        return [_make_row(each) for each in standings]
    [only] = standings
    rows = [
        ("alone", 1.0, only.curve[1], 1.0),
        ("alone, 90 % of the steps", 0.9, only.curve[0.9], 1.0),
    ]
    for name, score in only.scores.items():
        label = f"{NAMES[name]} (calculated time)" if score.is_calculated else NAMES[name]
        rows.append((label, score.time, score.loss, score.sooner))
    return [
        {"contender": label, "time": time, "loss": f"{loss:.3f}", "speed-up": sooner}
        for label, time, loss, sooner in rows
    ]


def _make_row(standing: Standing) -> Figures:
    cell = standing.cell
    row = {
        "job": cell.job.name,
        "machines": cell.machines,
        "Mbit/s": round(cell.link.mbps),
        "loss alone; with 90 %": f"{standing.curve[1]:.3f}; {standing.curve[0.9]:.3f}",
    }
    for name, heading in NAMES.items():
        score = standing.scores.get(name)
        row[heading] = _format_score(name, score) if score else None
    row["decent's lead"] = _format_lead(standing.lead)
    return row


def _format_score(name: str, score: Score) -> str:
    mark = "†" if score.is_calculated else ""
    text = f"**{score.sooner:.2f}** ({score.time:.2f}{mark}, {score.loss:.3f}"
    if name in SETTING_NAMES:
        text += f", {SETTING_NAMES[name]} {score.setting}"
    return text + ")"


def _format_lead(lead: float | None) -> str | None:
    if lead is None:
        return None
    return f"{lead:.2f}" if lead >= 1 else f"{lead:.2f}, **lost**"
