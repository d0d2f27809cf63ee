"""`decent launch --invite`, and `decent invite`: let other people join a run with one line."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from decent.cli import options
from decent.cli.options import Options, Target

if TYPE_CHECKING:
    from decent.inputs.script import Script
    from decent.launcher.invitation import Code

RUN_FOLDERS = "runs/*/run.json", "*/run.json", "run.json"
"""where `decent invite` looks for a run"""

HIDDEN_IN_WSL = (
    "other machines cannot reach this address, which exists only inside WSL. Set "
    "networkingMode=mirrored in .wslconfig and restart WSL, run decent in Windows itself, or use a "
    "relay (--rendezvous)"
)


@click.command(short_help="Show the line with which others join a run.")
@click.argument("folder", type=options.FILE, required=False, metavar="[DIR]")
def invite(folder: Path | None) -> None:
    """Print the line that other people run to join the run on this machine.

    Give its run folder DIR if it is not in this folder. The run was started with places for others:

    \b
      decent launch --invite 3 train.py
    """
    from decent.errors import ConfigError
    from decent.files.run_folder import RunFolder
    from decent.files.writing import is_locked

    found = [path.parent for pattern in RUN_FOLDERS for path in Path().glob(pattern)]
    folders = [folder] if folder else found
    running = [each for each in folders if RunFolder(each).identity.exists() and is_locked(each)]
    for each in running:
        code = RunFolder(each).invitation
        if code.exists():
            click.echo(f"decent join {code.read_text('utf-8').strip()}")
            return
    example = "decent launch --invite 3 train.py"
    if running:
        raise ConfigError(
            f"the run in {running[0]} has no places for other machines",
            remedy=f"start a run with places, such as 3: {example}",
        )
    if folder:
        raise ConfigError(f"no run is active in {folder}", remedy=f"start one: {example}")
    raise ConfigError(
        "no run is active in this folder",
        remedy=f"if it was started elsewhere, add its run folder. To start one: {example}",
    )


def launch_with_places(
    places: int,
    target: Target,
    own: Options,
    script: Script,
    rendezvous: str | None,
    command: Sequence[str],
) -> int:
    """Run this machine's workers, and let other machines join; return the exit code.

    `places` is how many other machines can join. `rendezvous` is the address of a relay, if this
    machine is not where they meet. `command` are the words of this command line, for a repetition.
    """
    from decent.cli import run
    from decent.launcher.invitation import Invitation, Offer
    from decent.launcher.rendezvous import RendezvousAddress
    from decent.launcher.share import Share
    from decent.system.sockets import is_hidden_in_wsl

    workers = own.workers or 1
    own = replace(
        own,
        workers=workers + places,
        min_workers=own.min_workers or workers,
        has_places=True,
    )
    here = tuple(range(workers))
    plan = run.plan_to_take_part(target, own, script, here)
    offer = Offer.of(plan.config)
    code = _relayed_code(rendezvous) if rendezvous else _own_code(own)
    meeting = RendezvousAddress.parse(f"{code.addresses[-1]}/{code.name}")
    share = Share(
        here, meeting, code.token, may_start_over=True, invitation=Invitation(code, offer)
    )
    click.echo("To train together, others run this line:\n", err=True)
    click.echo(f"  decent join {code}\n", err=True)
    click.echo("They need your version of decent, from its repository (not from PyPI).", err=True)
    if offer.files:
        click.echo(f"They receive {', '.join(offer.files)}.", err=True)
    click.echo(f"They have to reach {' or '.join(code.addresses)}.\n", err=True)
    if not (rendezvous or own.announce) and is_hidden_in_wsl():
        click.echo(f"decent: warning: {HIDDEN_IN_WSL}\n", err=True)

    def again(folder: Path) -> list[str]:
        return ["decent", "launch", *([] if own.out else ["-o", str(folder)]), *command]

    return run.execute(plan, share.launch, own, again)


def _own_code(own: Options) -> Code:
    """Return the code of a run that others join at this machine. A repeated command has the same
    port and token as before, so that others find it again."""
    from decent.errors import ConfigError
    from decent.files.run_folder import RunFolder
    from decent.launcher.invitation import Code, free_port, outer_addresses

    token = secrets.token_urlsafe(12)
    port = None
    if own.out and RunFolder(own.out).invitation.is_file():
        before = Code.parse(RunFolder(own.out).invitation.read_text("utf-8"))
        token = before.token
        port = int(before.addresses[-1].rpartition(":")[2])
    hosts = outer_addresses()
    if not hosts:
        raise ConfigError(
            "this machine has no address that others could reach",
            remedy="connect it to a network, or start the workers here: decent launch -n 4",
        )
    if own.announce:
        host, _, last = own.announce.rpartition(":")
        hosts.insert(0, host if last.isdecimal() else own.announce)
    port = port or free_port()
    return Code(tuple(f"{host}:{port}" for host in hosts), "run", token)


def _relayed_code(rendezvous: str) -> Code:
    """Return the code of a run that others join at a relay."""
    from decent.errors import ConfigError
    from decent.launcher.invitation import Code
    from decent.launcher.rendezvous import RendezvousAddress
    from decent.transport.relay import has_other_token

    address = RendezvousAddress.parse(rendezvous)
    token = os.environ.get("DECENT_TOKEN")
    if not token:
        raise ConfigError(
            f"the relay at {rendezvous} can be used only with its token",
            remedy="set DECENT_TOKEN to the same text as on the relay's machine",
        )
    if has_other_token(address.host, address.port, token):
        raise ConfigError(
            f"the relay at {rendezvous} has another token than this machine",
            remedy="set DECENT_TOKEN to the same text as on the relay's machine",
        )
    name = address.name if "/" in rendezvous else secrets.token_hex(4)
    return Code((f"{address.host}:{address.port}",), name, token)
