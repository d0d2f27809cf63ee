"""The command line, `decent`. Each command is a module of this package.

A command imports what it needs when it runs, so that --help is fast. Exit codes: 0 success; 1 the
run failed or lost a worker; 2 the input is invalid, and nothing was started; 130 interrupted.
"""

import click

from decent import __version__
from decent.cli.dev import dev
from decent.cli.experts import experts
from decent.cli.finish import finish
from decent.cli.group import MainGroup
from decent.cli.invite import invite
from decent.cli.join import join
from decent.cli.keygen import keygen
from decent.cli.launch import launch
from decent.cli.leave import leave
from decent.cli.merge import merge
from decent.cli.plan import plan
from decent.cli.relay import relay
from decent.cli.report import report
from decent.cli.simulate import simulate
from decent.cli.sweep import sweep
from decent.cli.tasks import tasks
from decent.cli.template import template
from decent.cli.top import top
from decent.cli.topology import topology
from decent.cli.worker import worker


@click.group(cls=MainGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="decent")
def main() -> None:
    """Train one model on machines that are not one cluster.

    Each worker trains at its own speed on its own data, and exchanges its model with other workers
    from time to time. At the end, all models are merged into one.

    \b
      decent launch digits -n 4                    train an example here
      decent launch --invite 2 train.py            let two more machines join
      decent launch --invite 2 --private train.py  each keeps its own data
      decent simulate -n 3 train.py                try it on simulated links
    """


main.add_section("Train", launch, top, finish, experts)
main.add_section("Train with other people", invite, join, leave, relay)
main.add_section("Train on your own machines", worker, template, keygen)
main.add_section("Use the results", report, merge)
main.add_section("Plan and simulate", plan, simulate, sweep, topology, tasks)
main.add_section("Develop", dev)
