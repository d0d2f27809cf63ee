"""`decent finish`: end the training of all workers now, and merge."""

from pathlib import Path

import click

from decent.cli import options


@click.command(short_help="End a run now, with a merged model.")
@click.argument("folder", metavar="DIR", type=options.FILE)
def finish(folder: Path) -> None:
    """End the run in folder DIR on all its machines, before its planned steps are done.

    Each worker completes its step, and then all are merged. A script that does not loop over
    gossip.range() or over a loader of decent.shard is ended after that merge. To continue the run
    later, use Ctrl-C instead.

    \b
      decent finish runs/digits-20260101-120000
    """
    from decent.launcher.departure import ask_to_finish, wait_for_end

    ask_to_finish(folder)
    click.echo("each worker completes its step, and then all are merged", err=True)
    click.echo(f"merged model: {wait_for_end(folder) or 'none'}", err=True)
