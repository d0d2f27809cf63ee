"""`decent launch --invite`, and `decent invite`: let other people join a run with one line."""

from __future__ import annotations

import os
import secrets
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from decent.cli import options
from decent.cli.options import RunOptions, Target
from decent.errors import ConfigError, ModelError
from decent.files.run_folder import RunFolder
from decent.files.text_files import make_printable
from decent.files.writing import is_locked

if TYPE_CHECKING:
    from decent.execution import CheckedRun
    from decent.inputs.script import Script
    from decent.launcher.friends.data import OutgoingFiles
    from decent.launcher.friends.invitation import InvitationCode, OfferedRun
    from decent.launcher.friends.invited import Participant
    from decent.launcher.friends.offering import OfferedRunBuilder

RUN_FOLDERS = "runs/*/config.toml", "*/config.toml", "config.toml"
"""where `decent invite` looks for a run"""
MOST_NAMES = 8
"""the most file names in one sentence"""
WIDTH = 80
"""the columns at which sentences are wrapped"""
PRIVATE_RUN = (
    "This run is private: each site trains on its own data, which stay there. The others see the "
    "updates of its model. A site adds its own arguments for the script after --"
)


@click.command(short_help="Show a run's invitation; accept or remove a machine.")
@click.argument("folder", type=options.FILE, required=False, metavar="[DIR]")
@click.option(
    "--accept",
    metavar="NUMBER",
    help="Let the machine of the local network join that has asked, and shows this number.",
)
@click.option("--remove", metavar="NAME", help="Remove the machine with this name from your run.")
def invite(folder: Path | None, accept: str | None, remove: str | None) -> None:
    """Print the command that other people run to join the run on this machine.

    That works on every machine of a run that was started with --invite. Give its run
    folder DIR if it is not in this folder.

    \b
      decent launch --invite 3 train.py
      decent invite
      decent invite --remove laptop
    """

    from decent.launcher.friends import nearby, removal

    folder = _active_folder(folder)
    waiting = nearby.waiting_newcomers(folder)
    if accept is not None:
        if accept not in waiting:
            message = f"no machine that asks to join shows the number {accept!r}"
            raise ConfigError(message, remedy="compare it with the newcomer's screen")
        nearby.accept_join_request(folder, accept)
        click.echo(f"{waiting[accept]} is let in", err=True)
    if remove is not None:
        click.echo(f"{removal.ask_to_remove(folder, remove).label} is removed", err=True)
        click.echo("Newcomers need a new invitation, which `decent invite` prints.", err=True)
    if accept is None and remove is None:
        click.echo(f"decent join {RunFolder(folder).invitation.read_text('utf-8').strip()}")
        for number, who in waiting.items():
            click.echo(f"{who} asks to join; to agree, add --accept {number}", err=True)


def _active_folder(given: Path | None) -> Path:
    """Return the folder of the running job that has an invitation. Raises ConfigError."""

    found = [path.parent for pattern in RUN_FOLDERS for path in Path().glob(pattern)]
    folders = [given] if given else found
    running = [each for each in folders if RunFolder(each).config.exists() and is_locked(each)]
    for each in running:
        if RunFolder(each).invitation.exists():
            return each
    example = "decent launch --invite 3 train.py"
    if running:
        raise ConfigError(
            f"the run in {running[0]} was started without --invite, so nobody can join it",
            remedy=f"start a run that others can join: {example}",
        )
    if given:
        raise ConfigError(f"no run is active in {given}", remedy=f"start one: {example}")
    raise ConfigError(
        "no run is active in this folder",
        remedy=f"if it was started elsewhere, add its run folder. To start one: {example}",
    )


@dataclass(frozen=True)
class InviteOptions:
    """The options of `decent launch` that belong to --invite."""

    places: int | None
    """how many workers of other machines can join; None for any number"""
    rendezvous: str | None = None
    """the address of a relay, if this machine is not where they meet"""
    wait_for: int = 0
    maps_port: bool = False
    data: Sequence[Path] = ()
    send_arguments: bool = False


def launch_with_invitation(
    invite: InviteOptions, target: Target, own: RunOptions, script: Script, command: Sequence[str]
) -> int:
    """Run this machine's workers, and let other machines join; return the exit code.

    `command` are the words of this command line, for a repetition.
    """
    from decent.cli import run
    from decent.launcher.capacity import check_gpus
    from decent.launcher.friends import folders, successors
    from decent.launcher.friends.data import OutgoingFiles
    from decent.launcher.friends.invitation import OfferedRun
    from decent.launcher.friends.offering import OfferedRunBuilder
    from decent.launcher.sites.private import split_arguments

    config = run.configuration_of(target, own, script)
    script, kept = split_arguments(script, config, invite.send_arguments)
    workers = run.with_default_workers(target, own, script).workers or 1
    terms = OfferedRun(
        min_workers=own.min_workers or 1,
        workers=workers,
        wait_for=invite.wait_for,
        is_open=invite.places is None,
        keeps_arguments=kept > 0,
        has_relay=bool(invite.rendezvous),
    )
    least = own.min_workers or workers
    own = replace(own, workers=workers + (invite.places or 1), min_workers=least)
    if terms.is_open:
        own = run.with_method_that_grows(target, own, script)
    new = run.plan_to_join(target, own, script, range(workers))
    new = replace(new, is_limited=not terms.is_open)
    sent = new.config.script.arguments[: -kept or None]
    data = OutgoingFiles(invite.data, sent)
    if terms.is_open and not new.config.can_grow:
        raise ConfigError(
            "--invite any needs a run that can grow: gossip, on its default graph",
            remedy="give --averaging gossip and no graph, or a number, such as --invite 3",
        )
    check_gpus(new.config)
    plan = _resume_if_unfinished(new)
    offering = OfferedRunBuilder(plan.config, data, terms, sent)
    changed = offering.changed_files(plan.out) if plan.out and plan.resumes else []
    if changed:
        text = f"Changed since it stopped: {_list_names(changed)}. It continues if the model fits."
        click.echo(f"{text}\n", err=True)
    before = folders.read_invitation_code(plan.out) if plan.out else None
    code = _choose_invitation_code(invite.rendezvous, before)
    try:
        return _run_as_inviter(invite, plan, own, code, offering, command)
    except ModelError as error:
        if not changed or own.out:
            raise
        click.echo(
            f"\nThe model does not fit any more: {error.message}.\nA new run begins, and the old "
            f"invitation leads to it. The run in {plan.out} is left behind; to continue that, "
            f"undo the change and add -o {plan.out}\n",
            err=True,
        )
    offering = OfferedRunBuilder(new.config, data, terms, sent)
    code = successors.code_for_next_run(code)
    return _run_as_inviter(invite, new, own, code, offering, command, plan.out)


def _run_as_inviter(
    invite: InviteOptions,
    plan: CheckedRun,
    own: RunOptions,
    code: InvitationCode,
    offering: OfferedRunBuilder,
    command: Sequence[str],
    before: Path | None = None,
) -> int:
    """Print the invitation, run this machine's workers, and return the exit code. `before` is the
    folder of the run that this one replaces."""
    from decent.cli import run
    from decent.launcher.friends import folders
    from decent.launcher.friends.entrance import ReachableRendezvous, local_hosts
    from decent.launcher.friends.invitation import with_forward_slashes
    from decent.launcher.friends.invited import Participant
    from decent.launcher.servers import parse_valid_addresses
    from decent.runtime.shared.processes import stop_signals_as_interrupts
    from decent.transport.local_network import LocalNetwork

    def resume_command(folder: Path) -> list[str]:
        return ["decent", "launch", *([] if own.out else ["-o", str(folder)]), *command]

    def on_complete(offer: OfferedRun) -> None:
        _print_files(offer, offering.data, offering.arguments)
        _print_invitation(participant, plan.config.work.data == "private")

    with stop_signals_as_interrupts(), ExitStack() as stack:
        port = next((port for _, port in reversed(parse_valid_addresses(code.addresses))), None)
        entrance = ReachableRendezvous.open(code.token, port, plan.config.runtime, invite.maps_port)
        stack.callback(entrance.close)
        participant = Participant(
            code,
            folders.read_keyring(before or plan.out, code),
            offering.offer,
            entrance,
            stack.enter_context(closing(LocalNetwork(local_hosts()))),
            with_forward_slashes(offering.arguments),
            invites=True,
            wait_for=invite.wait_for,
            offering=offering,
        )
        offering.on_complete = on_complete
        return run.execute_plan(plan, participant.launch, own, resume_command)


def _resume_if_unfinished(plan: CheckedRun) -> CheckedRun:
    """Return the plan, set to resume if the same command has left an unfinished run."""
    from decent.launcher.friends import folders
    from decent.launcher.resume import with_stored_defaults

    unfinished = [] if plan.out else [*folders.unfinished_runs(plan.config)]
    out = plan.out or next((folder for folder, changes in unfinished if not changes), None)
    if out is None and unfinished:
        folder, changes = unfinished[0]
        text = f"This is a new run. The unfinished one in {folder} is left behind: {changes[0]}."
        click.echo(f"{text}\n", err=True)
    if out is None or (plan.out and not plan.resumes):
        return plan
    if is_locked(out):
        raise ConfigError(
            f"this run is active already, in {out}",
            remedy="`decent invite` prints its invitation. For a second run, give a new -o DIR",
        )
    if plan.out is None:
        text = f"This continues the run in {out}. For a new run, give a new folder with -o."
        click.echo(f"{text}\n", err=True)
    config = plan.config if plan.out else with_stored_defaults(out, plan.config)
    return replace(plan, config=config, topology=config.make_topology(), out=out, resumes=True)


def _choose_invitation_code(
    rendezvous: str | None, before: InvitationCode | None
) -> InvitationCode:
    """Return the run's invitation code, reusing the name and token of `before` if it is given.

    Without a relay, its addresses only say which port to use.
    """
    from decent.launcher.friends.invitation import InvitationCode
    from decent.launcher.rendezvous import RendezvousAddress
    from decent.transport.relay import has_other_token

    if rendezvous is None:
        return before or InvitationCode((), "run", secrets.token_urlsafe(12))
    address = RendezvousAddress.parse(rendezvous)
    token = os.environ.get("DECENT_TOKEN") or (before.token if before else "")
    remedy = "set DECENT_TOKEN to the same text as on the relay's machine"
    if not token:
        message = f"the relay at {rendezvous} can be used only with its token"
        raise ConfigError(message, remedy=remedy)
    if has_other_token(address.host, address.port, token):
        message = f"the relay at {rendezvous} has another token than this machine"
        raise ConfigError(message, remedy=remedy)
    name = secrets.token_hex(4)  # a relay may still have an earlier run with the user's name
    if "/" in rendezvous:
        name = f"{address.name}.{name}"
    addresses = (f"{address.host}:{address.port}",)
    return InvitationCode(addresses, before.name if before else name, token)


def _wrap(text: str) -> str:
    """Wrap each line between words, so that options and addresses stay whole."""
    wrapper = textwrap.TextWrapper(WIDTH, break_long_words=False, break_on_hyphens=False)
    return "\n".join(map(wrapper.fill, text.split("\n")))


def _list_names(names: Sequence[str]) -> str:
    """Join paths with commas. If there are many, show each folder with its number of files."""
    if len(names) > MOST_NAMES:
        counts = Counter(name.partition("/")[0] for name in names)
        single = [name for name in names if counts[name.partition("/")[0]] == 1]
        names = single + [f"{name}/ ({n} files)" for name, n in counts.items() if n > 1]
    return make_printable(", ".join(names))


def outermost_paths(paths: Sequence[str]) -> list[str]:
    """Return the paths that do not lie in a folder which is among them."""
    folders = {Path(path) for path in paths}
    return [path for path in paths if folders.isdisjoint(Path(path).parents)]


def _print_files(offer: OfferedRun, data: OutgoingFiles, arguments: Sequence[str]) -> None:
    """Print which source files and data the joining machines receive, and which they do not."""
    from decent.inputs import credentials
    from decent.system import shell

    lines = []
    if offer.files:
        lines.append(f"Others receive {_list_names([*offer.files])}.")
    for each in offer.data:
        lines.append(f"Others receive these data: {each}.")
    if data.left_out:
        names = _list_names(data.left_out)
        lines.append(f"These are left out, as hidden files, links or code: {names}.")
    needs = offer.requirements
    paths = [*(each.path for each in needs.data), *filter(os.path.exists, needs.settings.values())]
    unsent = [path for path in dict.fromkeys(paths) if data.path_at_receiver(path) is None]
    if unsent:
        needed = outermost_paths(unsent)
        words = [word for path in needed[:MOST_NAMES] for word in ("--send", path)]
        lines.append(f"Others do not receive {_list_names(needed)}.")
        if not offer.is_private:
            lines.append(f"  To send what they need, add: {make_printable(shell.quote(*words))}")
    if offer.keeps_arguments and not arguments:
        lines.append("Others do not receive the script's arguments, without --send-arguments.")
    for path in paths:
        if path not in unsent:
            there = data.path_at_receiver(path)
            lines.append(f"Others find {path} at {there}. Pass it as an argument.")
    own = [each.module for each in needs.libraries if not each.pin and each.module != "torch"]
    if own:
        names = _list_names(own)
        lines.append(f"Others have to install {names} themselves: yours is not from PyPI.")
    secret = credentials.drop_redacted_arguments(arguments)[1]
    if secret:
        lines.append(f"This secret argument is not sent: {make_printable(' '.join(secret))}")
    if lines:
        print("\n" + "\n".join(lines), file=sys.stderr)


def _print_invitation(participant: Participant, is_private: bool) -> None:
    """Print the `decent join` command for others, and from which networks it works."""
    from decent.launcher.servers import accepts_connections, parse_valid_addresses

    line = participant.invitation_code
    entrance = participant.entrance
    command = f"\nTo train together, others run this line:\n\n  decent join {line}\n"
    lines = ["They need your version of decent, from its repository (not from PyPI)."]
    if is_private:
        lines.insert(0, PRIVATE_RUN)
    lines.append(f"They have to reach {' or '.join(line.addresses)}.")
    if entrance.describe_who_can_join() and not participant.offer.has_relay:
        lines.append(entrance.describe_who_can_join())
    if participant.network.is_open:
        lines.append("In this network they can leave out the code; then you are asked to confirm.")
    print(command, *map(_wrap, lines), "", sep="\n", file=sys.stderr, flush=True)
    problem = entrance.describe_problem()
    if participant.offer.has_relay:
        problem = ""
        if not accepts_connections(parse_valid_addresses(line.addresses)[0]):
            problem = (
                f"the relay at {line.addresses[0]} does not answer, so nobody can join until it "
                "does. Check that `decent relay` runs there, and that its port is open"
            )
    if problem:
        print(_wrap(f"decent: warning: {problem}\n"), file=sys.stderr, flush=True)
