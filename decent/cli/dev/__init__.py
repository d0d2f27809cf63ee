"""`decent dev`: commands that test, measure and repeat what decent does."""

from __future__ import annotations

import click

from decent.cli.dev.bench import bench
from decent.cli.dev.chaos import chaos
from decent.cli.dev.replay import replay
from decent.cli.dev.reproduce import reproduce
from decent.cli.dev.testbed import testbed
from decent.cli.group import CommandGroup


@click.group(cls=CommandGroup, short_help="Test and measure decent itself.")
def dev() -> None:
    """Test and measure decent itself. You do not need these commands to train a model."""


for command in (bench, chaos, replay, reproduce, testbed):
    dev.add_command(command)
