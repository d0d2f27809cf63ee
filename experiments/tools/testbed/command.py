"""`python -m experiments testbed`: emulate the hosts and links of a topology on this machine."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from decent.cli import options
from decent.system import require_linux

if TYPE_CHECKING:
    from experiments.tools.testbed import Testbed


@click.command(short_help="Emulate the hosts and links of a topology.")
@click.argument("which", metavar="NAME | FILE")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@options.workers
@options.links
@click.pass_context
def testbed(
    ctx: click.Context,
    which: str,
    command: tuple[str, ...],
    workers: int | None,
    link: tuple[str, ...],
) -> None:
    """Emulate the hosts and links of a topology on this machine, and run COMMAND on all hosts.

    Each worker gets a host (a Linux network namespace). The links between them have the latency,
    bandwidth, jitter and loss of the topology. In COMMAND, {me} stands for the worker's number, {n}
    for the number of workers, {address} for its address and {first} for the address of worker 0.
    The exit code is the worst one of all hosts.

    Without a COMMAND the hosts stay until Ctrl-C or the end of input, and you can change the links
    by typing. This command needs root.

    \b
      python -m experiments testbed wan8
      python -m experiments testbed wan8 -- ping -c 3 {first}
      python -m experiments testbed ring -n 4 --link latency=40ms --link bandwidth=100Mbit
    """
    require_linux("python -m experiments testbed")
    from decent.cli.group import INTERRUPTED
    from decent.cli.topology import find_topology
    from decent.runtime.shared.processes import stop_signals_as_interrupts
    from experiments.tools.testbed import DEFAULT_LINK, Testbed, update_link

    emulated = Testbed(find_topology(which, workers, None), update_link(DEFAULT_LINK, link))
    with stop_signals_as_interrupts(), emulated as bed:
        names = [bed.topology.name(i) for i in range(bed.topology.n)]
        width = max(map(len, names))
        for name, namespace, address in zip(names, bed.names, bed.addresses, strict=True):
            click.echo(f"{name:>{width}}  {namespace}  {address}", err=True)
        if command:
            worst, interrupted = bed.run(command, click.echo)
            ctx.exit(INTERRUPTED if interrupted else worst)
        with suppress(KeyboardInterrupt):
            _read_commands(bed)


def _read_commands(bed: Testbed) -> None:
    """Change the links as the user types commands, until the end of input."""
    from decent.errors import InputError
    from experiments.tools.testbed import COMMANDS

    shell = f"ip netns exec {bed.names[0]} unshare --pid --fork --mount-proc bash"
    click.echo(f"\na shell on a host: {shell}\ncommands here: {', '.join(COMMANDS)}", err=True)
    for line in filter(str.strip, sys.stdin):
        try:
            click.echo(bed.execute(line))
        except InputError as error:
            click.echo(str(error))
