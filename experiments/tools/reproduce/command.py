"""`python -m experiments reproduce`: repeat an experiment, and check its figures."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options

if TYPE_CHECKING:
    from rich.console import Console

    from experiments.tools.reproduce import ExperimentResult


@click.command(short_help="Repeat an experiment, and check its figures.")
@click.argument("name", required=False, metavar="NAME")
@click.option("--list", "listing", is_flag=True, help="List the experiments and their claims.")
@click.option("--fast", is_flag=True, help="Make a smaller run that takes at most a minute.")
@click.option(
    "-o",
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Folder for figures.json and the plots.  [the experiment's own results/; with --fast "
    "runs/reproduce-NAME-fast]",
)
@options.as_json
@click.pass_context
def reproduce(
    ctx: click.Context, name: str | None, listing: bool, fast: bool, out: Path | None, as_json: bool
) -> None:
    """Repeat an experiment: measure, draw the plots, and compare the figures with those expected.
    Exits with 1 if a figure is not as expected.

    \b
      python -m experiments reproduce --list
      python -m experiments reproduce dadao-star --fast
    """
    from decent.observe.console import make_console
    from experiments.tools import reproduce as experiments

    if listing:
        _list_experiments(as_json)
        return
    if name is None:
        raise click.UsageError("give the name of an experiment; --list shows all")
    experiment = experiments.find_experiment(name)
    last = "", 0
    with options.progress_on_stderr() as tell:

        def progress(now: str, share: float) -> None:
            nonlocal last
            shown = now, int(20 * share)
            if shown != last:
                tell(f"{share:4.0%}  {now}")
            last = shown

        outcome = experiments.reproduce(experiment, fast=fast, out=out, progress=progress)
    if as_json:
        click.echo(json.dumps(_outcome_as_dict(outcome), indent=2, default=float))
    else:
        _print_outcome(make_console(soft_wrap=True), outcome)
    ctx.exit(0 if outcome.ok else 1)


def _list_experiments(as_json: bool) -> None:
    """Print the name and the claim of each experiment."""
    from experiments.tools.reproduce import experiments

    found = [(each.name, each.describe()) for each in experiments()]
    if as_json:
        entries = [{"name": name, "title": it.title, "claim": it.claim} for name, it in found]
        click.echo(json.dumps(entries, indent=2, ensure_ascii=False))
        return
    for name, it in found:
        click.echo(f"{name}\n    {it.claim}")


def _print_outcome(console: Console, outcome: ExperimentResult) -> None:
    """Print the experiment's table, and each measured value next to the expected one."""
    from rich.text import Text

    from decent.observe.formatting import make_table
    from experiments.tools.reproduce.table import format_cell, is_numeric

    described = outcome.experiment.describe()
    console.print(Text.assemble((described.title, "bold"), f"\n{described.claim}\n"))
    if rows := outcome.figures.get("table"):
        table = make_table(*rows[0])
        for column in table.columns:
            column.justify = "right" if is_numeric(rows, str(column.header)) else "left"
            column.no_wrap = False  # in a narrow terminal, figures would be cut off
            column.overflow = "fold"
        for row in rows:
            table.add_row(*(format_cell(row.get(name)) for name in rows[0]))
        console.print(table, "")
    for each in outcome.checks:
        mark = ("ok    ", "green") if each.ok else ("MISSED", "red")
        value = "missing" if each.value is None else f"{each.value:.4g}"
        text = f"{each.says}: {value}, expected {each.expected}"
        console.print(Text.assemble(mark, f"  {text}  ", (each.figure, "dim")))
    console.print(f"\n{outcome.wall_s:.0f} s, written to {outcome.folder}")


def _outcome_as_dict(outcome: ExperimentResult) -> dict[str, Any]:
    """Return an experiment's outcome as the dict that --json prints."""
    import msgspec

    described = outcome.experiment.describe()
    return {
        "name": outcome.experiment.name,
        "title": described.title,
        "claim": described.claim,
        "fast": outcome.fast,
        "ok": outcome.ok,
        "wall_s": outcome.wall_s,
        "figures": outcome.figures,
        "folder": str(outcome.folder),
        "checks": msgspec.to_builtins(outcome.checks),
    }
