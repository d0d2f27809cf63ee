"""`decent report`: explain a run on a page, check it, or write its curves or events to a file."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import click

from decent.cli import options
from decent.cli.options import FILE

UNREADABLE = 3
"""the exit code of --audit if a file of the run cannot be read"""


@click.command(short_help="Explain a run on one HTML page, or check it.")
@click.argument("runs", nargs=-1, required=True, type=FILE, metavar="DIR...")
@options.output_file_option("File for the page.  [report.html in the run folder]")
@click.option("--csv", type=FILE, metavar="FILE", help="Write the curves to a CSV file instead.")
@click.option(
    "--trace",
    type=FILE,
    metavar="FILE",
    help="Write the events to a file instead, which https://ui.perfetto.dev opens: the steps, "
    "exchanges and faults of each worker over time.",
)
@click.option(
    "--audit",
    is_flag=True,
    help="Check instead that every change to the models is accounted for.",
)
@click.option(
    "--edges", is_flag=True, help="With --audit: show all edges, worst first, and all findings."
)
@click.option(
    "--json", "as_json", is_flag=True, help="With --audit: print only the result, as JSON."
)
@click.pass_context
def report(
    ctx: click.Context,
    runs: tuple[Path, ...],
    out: Path | None,
    csv: Path | None,
    trace: Path | None,
    audit: bool,
    edges: bool,
    as_json: bool,
) -> None:
    """Write an HTML page that explains the run in the folder DIR: its result, its curves, which
    workers exchanged models, and how they spent their time. Several runs are compared on one page.

    You can do this at any time, also during the run.

    \b
      decent report runs/digits-20260101-120000
      decent report runs/ring runs/star -o both.html
      decent report runs/ring --csv curves.csv
      decent report runs/ring --trace trace.json
      decent report runs/ring --audit

    Workers record their steps and exchanges in ledgers. --audit adds them up, and finds exchanges
    that were lost, applied twice or damaged on the way, parameters that changed for no recorded
    reason, and files that are missing or were modified. It exits with 0 if every change to the
    models is accounted for, 1 if not, 2 if there is no ledger, and 3 if a file cannot be read.
    """
    outputs = {"-o": out, "--csv": csv, "--trace": trace, "--audit": audit}
    chosen = [option for option, given in outputs.items() if given]
    if len(chosen) > 1:
        raise click.UsageError(f"give only one of {' and '.join(chosen)}")
    if (edges or as_json) and not audit:
        raise click.UsageError("--edges and --json work only with --audit")
    if (audit or trace) and len(runs) > 1:
        raise click.UsageError(f"{chosen[0]} takes one run, but {len(runs)} folders were given")
    if audit:
        ctx.exit(audit_run(runs[0], edges, as_json))
    elif trace is not None:
        write_trace(runs[0], trace, "--trace")
    elif csv is not None:
        _write_curves(runs, csv)
    else:
        _write_page(runs, out)


def _write_page(runs: Sequence[Path], out: Path | None) -> None:
    """Write the page about these runs, and print where it is."""
    from decent.errors import ConfigError
    from decent.files.outputs import check_file, explaining_write_errors
    from decent.files.run_folder import RunFolder
    from decent.observe import report as reports

    if out is None and len(runs) > 1:
        raise ConfigError("a report on several runs needs a file name", remedy="give -o FILE")
    if out is not None:
        check_file(out)
    page = out or RunFolder(runs[0]).report
    with explaining_write_errors(page):
        reports.write(runs, page)
    click.echo(page)


def _write_curves(runs: Sequence[Path], file: Path) -> None:
    """Write the curves of these runs as a CSV table."""
    from decent.files.outputs import check_file, explaining_write_errors
    from decent.observe import curves

    check_file(file, option="--csv")
    with explaining_write_errors(file, "--csv"):
        curves.write_csv(runs, file)
    click.echo(file)


def write_trace(run: Path, file: Path, option: str) -> None:
    """Write the events of a run for Perfetto. The user has given the file with this `option`."""
    from decent.files.outputs import check_file, explaining_write_errors
    from decent.observe import perfetto

    check_file(file, option=option)
    with explaining_write_errors(file, option):
        count = perfetto.write_perfetto(run, file)
    click.echo(f"{file}: {count:,} events. Open it at https://ui.perfetto.dev")


def audit_run(run: Path, edges: bool, as_json: bool) -> int:
    """Print whether the ledgers of a run account for every change to its models.

    Returns the exit code.
    """
    from decent.errors import DamagedFile
    from decent.observe.audit import render
    from decent.observe.console import make_console

    try:
        found = render.audit_run(run)
    except DamagedFile as error:
        click.echo(f"decent: error: {' '.join(str(error).split())}", err=True)
        return UNREADABLE
    if as_json:
        click.echo(json.dumps(render.audit_as_dict(found), indent=2, allow_nan=False))
    else:
        click.echo(render.summarise(found))
        if edges or not found.balanced:
            make_console(soft_wrap=True).print(render.render_details(found, edges))
    return 0 if found.balanced else 1
