"""`decent leave`: let workers of this machine leave a run before its end."""

from pathlib import Path

import click

from decent.cli import options
from decent.cli.finish import finish


@click.command(short_help="Let workers leave a run before its end.")
@click.argument("folder", metavar="DIR", type=options.FILE)
@options.place_option(help="Numbers of the workers that leave.  [all of this machine]")
def leave(folder: Path, place: tuple[int, ...]) -> None:
    """Let this machine's workers leave the run in folder DIR, because it is needed for something
    else. What they have learned stays in the run.

    Each worker completes its step, exchanges once more with each neighbour, and saves its model.
    The others continue, and are merged without it. This command returns when the workers have left.
    If they only wait for slower ones, it does the same as `decent finish`.

    \b
      decent leave runs/digits-20260101-120000
      decent leave runs/digits-20260101-120000 --place 2
    """
    from decent.launcher.departure import all_wait, ask_to_leave, wait_until_left

    if all_wait(folder):
        click.get_current_context().invoke(finish, folder=folder)
        return
    leaving = ask_to_leave(folder, place)
    wait_until_left(folder, leaving)
    names = ", ".join(map(str, leaving))
    click.echo(f"left the run: {names}", err=True)
