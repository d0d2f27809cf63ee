"""`decent relay`: where the workers of runs meet, on a machine that does not train."""

import os
import signal
import threading

import click

from decent.errors import ConfigError

PORT = 29400


@click.command(short_help="Connect workers that cannot reach each other.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    default=PORT,
    show_default=True,
    metavar="PORT",
    help="TCP port to listen on. The other machines have to reach it.",
)
def relay(port: int) -> None:
    """Let workers meet here that are all behind routers, such as those of several homes.

    Run this on any machine that the others can reach, such as the cheapest rented one. It needs the
    same secret in DECENT_TOKEN as the workers. What workers send each other is encrypted, and the
    relay cannot read it.

    \b
      decent relay
      decent worker --rendezvous HOST:29400 train.py    # in each home
    """
    from decent.transport.rendezvous_server import RendezvousServer

    token = os.environ.get("DECENT_TOKEN", "")
    if not token:
        raise ConfigError(
            "a relay needs a secret token, as anyone in the network can reach it",
            remedy="set DECENT_TOKEN here and on all machines to what `decent keygen --token` "
            "prints",
        )
    try:
        server = RendezvousServer("", port, token)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on port {port}: {os.strerror(error.errno or 0)}",
            remedy="end the program that uses it, such as another relay, or choose another --port",
        ) from None
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    click.echo(f"listening on port {port}. Workers find it with --rendezvous HOST:{port}")
    while not stop.wait(0.5):  # on Windows, a signal does not end a wait
        pass
    server.close()
