"""`decent top`: watch a run that was started elsewhere."""

import time
from contextlib import suppress
from pathlib import Path

import click

from decent.cli import options
from decent.errors import ConfigError, RuntimeFault

SUMMARY_WITHIN_S = 10.0
"""the time to wait for the summary after a run has ended"""


@click.command(short_help="Watch a run that was started elsewhere.")
@click.argument("run", metavar="DIR | HOST:PORT")
@options.as_json
@click.pass_context
def top(ctx: click.Context, run: str, as_json: bool) -> None:
    """Show the progress of a run, and its results when it ends.

    Give its run folder; or, from another machine, the address of a run that was started with
    --metrics-port 0.0.0.0:PORT.

    \b
      decent top runs/digits-20260101-120000
      decent top berlin:9464
    """
    folder = Path(run)
    if ":" in run and not folder.exists():
        _watch_address(run)
    else:
        ctx.exit(_watch_folder(folder, as_json))


def _watch_folder(folder: Path, as_json: bool) -> int:
    """Show the run in `folder` until it ends, and return its exit code.

    Raises RuntimeFault if it ended without a summary.
    """
    from decent import config as configs
    from decent.cli.run import print_summary
    from decent.execution import STATUS_EVERY_S
    from decent.files.run_folder import RunFolder
    from decent.files.writing import is_locked, read_stored
    from decent.observe.console import make_console
    from decent.observe.live import LiveView
    from decent.observe.summary import has_failed, read_summary
    from decent.observe.traces import check_run_folder

    check_run_folder(folder)
    files = RunFolder(folder)
    config = configs.load(files.config)
    topology = config.make_topology()
    names = [topology.name(i) for i in range(topology.n)]
    with LiveView(make_console(stderr=True), folder.name, names, folder=folder) as view:
        end_s = 0.0
        while (runs := is_locked(folder)) or (
            files.status.exists() and time.perf_counter() < end_s
        ):
            if runs:
                end_s = time.perf_counter() + SUMMARY_WITHIN_S
            with suppress(OSError):  # the file is not there yet, or no more
                view(read_stored(files.status, "status")["workers"])
            time.sleep(STATUS_EVERY_S / 2)
    if files.status.exists() or not files.summary.exists():
        raise RuntimeFault(
            f"{folder}: the run has stopped without a summary. If it has checkpoints, resume it "
            "with decent launch --resume"
        )
    summary = read_summary(files.summary)
    print_summary(summary, folder, as_json)
    return int(summary["interrupted"] or has_failed(summary, config.runtime.min_workers))


def _watch_address(address: str) -> None:
    """Show the run at `address` for as long as it answers.

    Raises ConfigError if it does not answer the first request.
    """
    from decent.execution import STATUS_EVERY_S
    from decent.observe.console import make_console
    from decent.observe.live import LiveView
    from decent.observe.metrics import fetch_statuses

    statuses = fetch_statuses(address)
    if statuses is None:
        raise ConfigError(
            f"no run answers at {address}",
            remedy="start the run with --metrics-port 0.0.0.0:PORT, and check its firewall",
        )
    with LiveView(make_console(stderr=True), address) as view:
        while statuses is not None:
            view(statuses)
            time.sleep(STATUS_EVERY_S)
            statuses = fetch_statuses(address)
    message = "the run has ended, or the connection is lost"
    click.echo(f"{address} no longer answers: {message}", err=True)
