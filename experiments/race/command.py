"""The command that measures a part of the full race, or writes its tables from stored results."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import msgspec
from race import checkout, standings
from race.cells import RIVALS, Cell, Settings
from race.contest import Contest
from race.entrant import Entrant
from race.ledger import STORED, Ledger, NotMeasured
from race.ranks import Ranks

from decent.dev.reproduce import Experiment, reproduce

RACE = Experiment(Path(__file__).resolve().parent)
SETTINGS = msgspec.convert(RACE.settings(fast=False), Settings)
FOLDER = click.Path(file_okay=False, resolve_path=True, path_type=Path)


@click.group()
def main() -> None:
    """Measure parts of the race. Options that select can be repeated; the default is all."""


def selects_cells(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `select_cells`, and --again."""
    choices = {
        "--job": [job.name for job in SETTINGS.jobs],
        "--link": [f"{link.mbps:g}" for link in SETTINGS.links],
        "--machines": [str(machines) for machines in SETTINGS.machines],
    }
    for name, values in choices.items():
        command = click.option(name, type=click.Choice(values), multiple=True)(command)
    return click.option("--again", is_flag=True, help="Repeat stored runs.")(command)


def select_cells(job: list[str], link: list[str], machines: list[str]) -> list[Cell]:
    """Return the cells that the options select."""
    return [
        cell
        for cell in SETTINGS.cells()
        if (not job or cell.job.name in job)
        and (not link or f"{cell.link.mbps:g}" in link)
        and (not machines or str(cell.machines) in machines)
    ]


@main.command()
@click.argument("kind", type=click.Choice(["times", "losses"]))
@selects_cells
@click.option("--rival", "chosen", type=click.Choice(RIVALS), multiple=True, default=RIVALS)
def rivals(kind: str, chosen: list[str], again: bool, **selection: list[str]) -> None:
    """Measure the rivals' times, or tune them and compute their losses."""
    ledger = Ledger(STORED, ("times", "losses"), again=kind if again else None)
    with Ranks() as ranks:
        contest = Contest(SETTINGS, ledger, ranks)
        for cell in select_cells(**selection):
            click.echo(cell)
            contest.time_rivals(cell, chosen)
            if kind == "losses":
                for rival in chosen:
                    click.echo(f"  {rival}: {contest.score_rival(cell, rival)}")


@main.command()
@selects_cells
@click.option("--seed", "seeds", type=int, multiple=True)
@click.option("--checkout", "source", type=FOLDER, default=checkout.OWN, help="The code to race.")
@click.option("--together", type=click.IntRange(1), help="Seeds that run at the same time.")
@click.option("--logs", type=FOLDER, help="Keep the workers' output and run folders here.")
def decent(
    seeds: list[int],
    source: Path,
    together: int | None,
    logs: Path | None,
    again: bool,
    **selection: list[str],
) -> None:
    """Run decent in the cells that have no result for its code."""
    settings = msgspec.structs.replace(SETTINGS, together=together or SETTINGS.together)
    ledger = Ledger(STORED, ("decent", "costs"), again="decent" if again else None)
    contest = Contest(settings, ledger, Ranks())
    with TemporaryDirectory() as folder:
        entrant = Entrant(ledger, checkout.Checkout.copy(source, Path(folder)), logs)
        click.echo(f"code {entrant.checkout.digest}, commit {entrant.checkout.commit}")
        for cell in select_cells(**selection):
            chosen = [seed for seed in cell.seeds if not seeds or seed in seeds]
            if not chosen:
                continue
            click.echo(f"{cell} (K = {cell.scale:g})")
            results = contest.run_decent(cell, entrant, chosen)
            for seed, result in results.items():
                click.echo(f"  seed {seed}: {result}")
            with suppress(NotMeasured):
                click.echo(f"  decent: {contest.score_decent(cell, results)}")
                curve = contest.losses.curve(cell.model, chosen, cell.job.length)
                click.echo(f"  alone: loss {curve[1]:.3f}, {curve[0.9]:.3f} with 90 % of the steps")
                for rival in RIVALS:
                    click.echo(f"  {rival}: {contest.score_rival(cell, rival)}")


@main.command()
@click.option("--checkout", "source", type=FOLDER, default=checkout.OWN, help="The code to race.")
def costs(source: Path) -> None:
    """Measure decent's costs per value again, for later runs of the scale models."""
    ledger = Ledger(STORED, ("costs",), again="costs")
    with TemporaryDirectory() as folder:
        click.echo(Entrant(ledger, checkout.Checkout.copy(source, Path(folder))).costs())


@dataclass(frozen=True)
class StoredRace(Experiment):
    """The experiment, with the stored runs of the present code in place of measurements."""

    def function(self, name: str) -> Any:
        if name == "measure":
            codes = [checkout.digest_code(checkout.OWN)]
            return lambda settings, progress: standings.collect(SETTINGS, STORED, codes)
        return super().function(name)


@main.command()
def report() -> None:
    """Write the tables and the picture from the stored runs of the present code."""
    result = reproduce(StoredRace(RACE.folder))
    for check in result.checks:
        verdict = "ok" if check.ok else "MISSED"
        click.echo(f"{verdict}: {check.says}: {check.value}, expected {check.expected}")
    raise SystemExit(0 if result.ok else 1)
