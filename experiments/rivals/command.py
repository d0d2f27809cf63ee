"""The command, which makes the runs that are missing, and writes the tables."""

from collections.abc import Callable
from itertools import product
from pathlib import Path

import click
from msgspec.structs import replace

from experiments.rivals import launching, page
from experiments.rivals.contenders import (
    CONTENDERS,
    REPORTED_SEED,
    SEARCH_SEED,
    STEPS,
    UPLINKS_MBPS,
)
from experiments.rivals.contest import Contest
from experiments.rivals.records import HERE, Outcome, Record, Records, Run
from experiments.tools.reproduce.provenance import PACKAGE, describe_commit, digest_code


class Runner:
    """Makes a run unless it is stored. A run of decent counts only for the present package."""

    def __init__(self, records: Records, measure: Callable[[Run], Outcome], package: str) -> None:
        self._records = records
        self._measure = measure
        self._package = package

    def outcome_of(self, run: Run, again: bool = False) -> Outcome:
        code = self._package if CONTENDERS[run.contender].is_decent else ""
        record = self._records.latest(run)
        if again or record is None or record.code != code:
            commit = describe_commit()
            record = Record(run, self._measure(run), commit, code)
            self._records.add(record)
        return record.outcome


@click.command()
@click.option(
    "--only",
    "names",
    type=click.Choice(list(CONTENDERS)),
    multiple=True,
    help="A contender. May be repeated.  [all of them]",
)
@click.option(
    "--uplink",
    type=click.Choice([f"{each:g}" for each in UPLINKS_MBPS]),
    help="In Mbit/s.  [both]",
)
@click.option("--seed", type=int, default=REPORTED_SEED, show_default=True)
@click.option("--again", is_flag=True, help="Repeat the reported runs, but not the search.")
@click.option("--steps", type=click.IntRange(1), help="Try a shorter run, and store nothing of it.")
@click.option(
    "--home",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=HERE.parents[1] / "runs" / "rivals",
    help="Folder for the rivals' environment, the data and the logs.  [runs/rivals]",
)
def main(
    names: tuple[str, ...],
    uplink: str | None,
    seed: int,
    again: bool,
    steps: int | None,
    home: Path,
) -> None:
    """Make the runs that results/runs.jsonl lacks, and write the tables. Needs root."""
    if seed == SEARCH_SEED:
        raise click.UsageError(f"The settings were selected on seed {seed}. Choose another seed.")

    def measure(run: Run) -> Outcome:
        click.echo(run)
        outcome = launching.measure(run, home)
        click.echo(f"  {outcome}")
        return outcome

    records = Records()
    runner = Runner(records, measure, digest_code([PACKAGE]))
    contest = Contest(runner.outcome_of)
    contest.losses_alone(seed)
    several_hosts = [name for name in names or CONTENDERS if name != "alone"]
    for mbps, name in product([float(uplink)] if uplink else UPLINKS_MBPS, several_hosts):
        run = contest.reported_run(name, mbps, seed)
        if steps in (None, STEPS):
            runner.outcome_of(run, again)
        else:
            measure(replace(run, steps=steps))
    click.echo(page.write(records))
