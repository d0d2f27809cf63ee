"""`decent experts serve`: serve experts to other machines."""

from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.model.importing import import_torch


@click.command(short_help="Serve experts to other machines.")
@click.argument("folder", type=options.FILE, metavar="DIR")
@click.option(
    "--expert",
    "numbers",
    type=click.IntRange(min=0),
    multiple=True,
    required=True,
    metavar="K",
    help="Number of an expert to serve. Repeatable.",
)
@click.option(
    "--listen",
    default="tcp://127.0.0.1:*",
    show_default=True,
    metavar="ADDRESS",
    help="Address to listen on. With * the system chooses a port.",
)
@click.option(
    "--key",
    type=options.FILE,
    metavar="FILE",
    help="Secret key file from `decent keygen`.  [a new key, unless on 127.0.0.1]",
)
@click.option(
    "--allow",
    multiple=True,
    metavar="PUBLICKEY",
    help="Public key of a client that may connect. Repeatable.",
)
@click.option(
    "--insecure", is_flag=True, help="Turn off encryption, and accept every client without a key."
)
@click.option(
    "--threads",
    type=options.COUNT,
    default=1,
    show_default=True,
    help="Threads that torch uses.",
)
@options.device
@options.trusted_code
def serve(
    folder: Path, numbers: tuple[int, ...], listen: str, threads: int, device: str, **given: Any
) -> None:
    """Serve experts of the ensemble in the folder DIR until Ctrl-C. Connections from other machines
    are encrypted, and only clients with an allowed key are accepted.

    \b
      decent experts serve ddm --expert 0
      decent experts serve ddm --expert 2 --expert 3 --listen tcp://10.0.0.1:5555 \\
        --key host.key --allow 'PUBLICKEY'
    """
    import_torch()
    from decent.experts.remote import server

    curve = server.make_encryption(listen, **given)
    experts = server.load_experts(folder, numbers, device, threads)
    with server.open_server(experts, listen, curve) as serving:
        try:
            for number, expert in experts.items():
                click.echo(f"expert {number}: digest {expert.digest}")
            click.echo(f"public key: {curve.public}" if curve else "not encrypted")
            click.echo(f"listening on {serving.address}")
            serving.run(click.echo)
        finally:
            click.echo(f"ended: {serving.counts}")
