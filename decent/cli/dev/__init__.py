"""`decent dev`: commands that inject faults into a run, and repeat a recorded one."""

import click

from decent.cli.dev.chaos import chaos
from decent.cli.dev.replay import replay
from decent.cli.group import CommandGroup


@click.group(cls=CommandGroup, commands=[chaos, replay], short_help="Test decent itself.")
def dev() -> None:
    """Test decent itself. You do not need these commands to train a model."""
