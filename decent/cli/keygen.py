"""`decent keygen`: make the keys of a worker, or the secret token of a run."""

import secrets
from pathlib import Path

import click


@click.command(short_help="Make the keys for a run on several machines.")
@click.option(
    "-o",
    "--out",
    "name",
    default="decent",
    metavar="NAME",
    help="Write the files NAME.key and NAME.pub.  [decent]",
)
@click.option(
    "--token", is_flag=True, help="Print a secret token for the workers of a run, and no keys."
)
def keygen(name: str, token: bool) -> None:
    """Make a key pair for a worker that others reach over a network.

    The secret key, NAME.key, stays on the worker's machine (configuration key runtime.keys). The
    public key is printed and written to NAME.pub; put it into the topology file as that worker's
    `key`.

    \b
      decent keygen -o london
      export DECENT_TOKEN=$(decent keygen --token)
    """
    if token:
        click.echo(secrets.token_urlsafe(24))
        return
    from decent.files import keys
    from decent.files.outputs import check_file
    from decent.transport.curve import new_keys

    for suffix in ("key", "pub"):
        # `replace`: `keys.write_keys` refuses an existing key, and does not advise removing it.
        check_file(Path(f"{name}.{suffix}"), replace=True)
    pair = new_keys()
    secret, public = keys.write_keys(pair, name)
    click.echo(pair.public)
    click.echo(f"secret key: {secret} (do not share it); public key: {public}", err=True)
