"""`decent report`: explain a run on a page, check it, draw a figure, or export curves or events."""

from collections.abc import Sequence
from pathlib import Path

import click

from decent.cli import options
from decent.cli.options import FILE
from decent.errors import ConfigError, DamagedFile
from decent.files.outputs import check_file, explaining_write_errors

UNREADABLE = 3
"""the exit code of --audit if a file of the run cannot be read"""


@click.command(short_help="Explain a run on one HTML page, draw a figure, or check a run.")
@click.argument("runs", nargs=-1, required=True, type=FILE, metavar="DIR...")
@options.output_file_option(
    "File for the page, or for a figure: .svg, .pdf or .png.  [report.html in the run folder]"
)
@click.option(
    "--x",
    "xs",
    multiple=True,
    type=click.Choice(["steps", "seconds", "bytes"]),
    help="Draw a figure with this x axis. Repeat it for several panels.  [all]",
)
@click.option(
    "--y",
    "ys",
    multiple=True,
    metavar="METRIC",
    help="Draw a figure of this metric, such as merged_accuracy, local_accuracy, loss or "
    "consensus. Repeat it for several panels.",
)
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
    xs: tuple[str, ...],
    ys: tuple[str, ...],
    csv: Path | None,
    trace: Path | None,
    audit: bool,
    edges: bool,
    as_json: bool,
) -> None:
    """Write an HTML page that explains the run in the folder DIR: its result, its curves, which
    workers exchanged models, and how they spent their time. Several runs are compared on one page.

    You can do this at any time, also during the run.

    A figure is for a paper: it shows means and bands over the seeds, of a sweep or of runs that
    differ only in their seed.

    \b
      decent report runs/digits-20260101-120000
      decent report runs/ring runs/star -o both.html
      decent report runs/sweep --x seconds --y local_accuracy -o figure.pdf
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
    if (xs or ys) and chosen not in ([], ["-o"]):
        raise click.UsageError(f"--x and --y draw a figure, and do not work with {chosen[0]}")
    if (edges or as_json) and not audit:
        raise click.UsageError("--edges and --json work only with --audit")
    if (audit or trace) and len(runs) > 1:
        raise click.UsageError(f"{chosen[0]} takes one run, but {len(runs)} folders were given")
    if audit:
        ctx.exit(audit_run(runs[0], edges, as_json))
    elif trace is not None:
        from decent.observe import perfetto

        check_file(trace, option="--trace")
        with explaining_write_errors(trace, "--trace"):
            count = perfetto.write_perfetto(runs[0], trace)
        click.echo(f"{trace}: {count:,} events. Open it at https://ui.perfetto.dev")
    elif csv is not None:
        _write_curves(runs, csv)
    elif xs or ys or _is_sweep(runs) or (out and out.suffix.lower() in (".svg", ".pdf", ".png")):
        _write_figure(runs, out, xs, ys)
    else:
        _write_page(runs, out)


def _is_sweep(folders: Sequence[Path]) -> bool:
    """Return whether the user has given a sweep. Raises UsageError if there are other folders."""
    from decent.observe.report.groups import is_sweep

    sweeps = [folder for folder in folders if is_sweep(folder)]
    if sweeps and len(folders) > 1:
        raise click.UsageError(f"{sweeps[0]} is a sweep: give it without other folders")
    return bool(sweeps)


def _write_figure(
    folders: Sequence[Path], out: Path | None, xs: Sequence[str], ys: Sequence[str]
) -> None:
    from decent.observe import style
    from decent.observe.report import figure, groups

    if out is None and len(folders) > 1:
        raise ConfigError("a figure of several runs needs a file name", remedy="give -o FILE.pdf")
    if out is not None:
        if out.suffix.lower() not in style.FORMATS:
            raise ConfigError(f"-o {out}", "the name of a figure, ending in .svg, .pdf or .png")
        check_file(out)
    if _is_sweep(folders):
        found, metric = groups.read_sweep(folders[0])
    else:
        found, metric = groups.group_by_seed(folders), ""
    files = [out] if out else [folders[0] / name for name in figure.DEFAULT_FILES]
    with explaining_write_errors(files[0]):
        figure.write_figure(found, files, xs, ys, metric)
    click.echo("\n".join(map(str, files)))


def _write_page(runs: Sequence[Path], out: Path | None) -> None:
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
    from decent.observe import curves
    from decent.observe.report import groups

    check_file(file, option="--csv")
    with explaining_write_errors(file, "--csv"):
        if _is_sweep(runs):
            groups.write_csv(groups.read_sweep(runs[0])[0], file)
        else:
            curves.write_csv(runs, file)
    click.echo(file)


def audit_run(run: Path, edges: bool, as_json: bool) -> int:
    """Print whether a run's ledgers account for every change, and return the exit code."""
    from decent.observe.audit import render

    try:
        found = render.audit_run(run)
    except DamagedFile as error:
        click.echo(f"decent: error: {' '.join(str(error).split())}", err=True)
        return UNREADABLE
    if as_json:
        options.print_result(render.audit_as_dict(found), as_json)
    else:
        click.echo(render.summarise(found))
        if edges or not found.balanced:
            options.print_result(render.render_details(found, edges), as_json, soft_wrap=True)
    return 0 if found.balanced else 1
