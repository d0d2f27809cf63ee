"""`python -m experiments`: the command for contributors. Run it in a clone.

This folder has no `__init__.py`. An editable installation puts the clone on Python's path, and a
regular package would hide every user's own folder `experiments`.
"""

import os

import click

from decent.cli.group import CommandGroup
from experiments.tools.bench.command import bench
from experiments.tools.reproduce.command import reproduce
from experiments.tools.testbed.command import testbed


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Measure decent, repeat its experiments, and emulate hosts and links."""
    os.environ.setdefault("DECENT_SEED", "0")  # so that figures of scripts without one repeat
    os.environ.setdefault("DECENT_SITE_SECRET", "of the experiments")


for command in (bench, reproduce, testbed):
    main.add_command(command)

if __name__ == "__main__":
    main(prog_name="python -m experiments")
