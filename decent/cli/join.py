"""`decent join`: train together with another person, using the invitation that they have sent."""

from __future__ import annotations

import hashlib
import os
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, chdir, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from decent import __version__
from decent.cli import options
from decent.cli.invite import PRIVATE_RUN
from decent.cli.options import RunOptions
from decent.errors import ConfigError, InputError, RuntimeFault
from decent.files.text_files import make_printable
from decent.inputs.credentials import hide_in_arguments
from decent.inputs.keyboard import can_ask

if TYPE_CHECKING:
    from decent.execution import CheckedRun
    from decent.launcher.friends.environment import VirtualEnvironment
    from decent.launcher.friends.invitation import InvitationCode, OfferedRun
    from decent.launcher.friends.join import FoundRun
    from decent.launcher.friends.readiness import Readiness
    from decent.launcher.friends.workplace import GuestFolders
    from decent.transport.keyring import Keyring
    from decent.transport.local_network import Announcement, LocalNetwork

SHOWN_LINES = 12
"""the number of the script's lines that are shown before asking whether to run it"""
SHOWN_FILES = 30
AGREED = "DECENT_AGREED"
"""The command continues in an environment with the run's libraries. This variable has the digest of
what the user has agreed to."""
COMMAND_LINE = "decent.join_command_line"
"""the key of `ctx.meta` that holds all words after `decent join`, to repeat the command"""
BROWSE_S = 3.0
"""how long the local network is searched for runs"""


class JoinCommand(click.Command):
    """A command that passes arguments after `--` to the script, and keeps argv in `ctx.meta`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[COMMAND_LINE] = [*args]
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["arguments"] = (*ctx.params["arguments"], *args[end + 1 :])
        return rest


@click.command(cls=JoinCommand, short_help="Join the run of another person.")
@click.argument("code", required=False)
@click.argument("arguments", nargs=-1, metavar="[-- ARGS...]")
@click.option("-y", "--yes", is_flag=True, help="Accept code, libraries and data without asking.")
@click.option("--no-install", is_flag=True, help="Do not install the libraries that are missing.")
@click.option(
    "-n",
    "--workers",
    type=options.COUNT,
    metavar="N",
    help="Workers on this machine, if the run has room for them.  [one for each GPU]",
)
@options.folder
@options.settings
@options.option_for_setting("batch_size", metavar="N")
@options.compare
@options.machine_name
@options.port_mapping
@options.interface
@options.option_for_setting("runtime.announce", metavar="HOST[:PORT]")
@click.pass_context
def join(
    ctx: click.Context,
    /,
    code: str | None,
    arguments: tuple[str, ...],
    yes: bool,
    no_install: bool,
    workers: int | None,
    maps_port: bool,
    interface: str | None,
    **given: Any,
) -> None:
    """Train a model together with the person who has sent you the CODE.

    Their settings and their source files come with it. You see the files before they run, and the
    libraries and data that will be fetched. Words after -- are added to the arguments of the
    script, such as the folder of your own data.

    Without a CODE, this lists the runs of the local network, and asks the person there. Repeat the
    command to continue after a break.

    \b
      decent join CODE
      decent join CODE -- --data photos/
      decent join
    """
    from msgspec import structs

    from decent.cli import run
    from decent.files.outputs import new_name
    from decent.launcher.friends import folders
    from decent.launcher.friends.data import format_size
    from decent.launcher.friends.entrance import ReachableRendezvous, local_hosts
    from decent.launcher.friends.invitation import InvitationCode
    from decent.launcher.friends.invited import Participant
    from decent.launcher.friends.readiness import Readiness
    from decent.launcher.friends.workplace import GuestFolders
    from decent.launcher.servers import parse_valid_addresses
    from decent.runtime.shared.processes import stop_signals_as_interrupts
    from decent.transport.local_network import LocalNetwork

    own = RunOptions(**given, joins=True)
    parsed = None if code is None else InvitationCode.parse(code)
    with stop_signals_as_interrupts(), ExitStack() as stack:
        network = stack.enter_context(closing(LocalNetwork(local_hosts())))
        parsed = parsed or _ask_to_join_local_run(network, own, yes)
        again = ["decent", "join", *([] if code else [str(parsed)]), *ctx.meta[COMMAND_LINE]]
        parsed, keys, found, earlier = _find_latest_run(parsed, network, own.out)
        parsed = structs.replace(parsed, key=keys.key)
        if arguments and not found.offer.has_script:
            raise click.UsageError("this run has no script that takes arguments")
        if found.offer.keeps_arguments and not arguments and "--" not in again:
            raise ConfigError(
                "the inviting site's script has arguments that are not sent, and yours has none",
                remedy="ask which you need: decent join CODE -- ARGUMENTS. For none, end with --",
            )
        workplace = GuestFolders(parsed, found, arguments)
        readiness = Readiness(found.offer, [*found.terms.arguments, *arguments])
        environment = _ask_for_consent(
            found, workplace, readiness, own, arguments, yes, not no_install
        )
        if environment is not None:
            stack.close()
            _restart_in_environment(environment, again, _digest_of_received_code(found))
        with options.progress_on_stderr() as tell:
            workplace.place_files(tell)
        if workplace.shipments:
            received = format_size(workplace.download.received)
            click.echo(f"The data are complete; {received} had to be received.", err=True)
        plan = _make_plan(found, workplace, own, earlier)
        before = folders.own_machine(earlier) if earlier else None
        addresses = parse_valid_addresses(before.addresses[-1:] if before else [])
        port = next((port for _, port in addresses), None)
        entrance = ReachableRendezvous.open(parsed.token, port, plan.config.runtime, maps_port)
        stack.callback(entrance.close)
        if entrance.mapping is not None:
            click.echo(entrance.describe_mapping(), err=True)
        participant = Participant(
            parsed,
            keys,
            found.offer,
            entrance,
            network,
            found.terms.arguments,
            interface=interface,
            machines=found.machines,
            servers=found.servers,
            earlier=None if plan.resumes or earlier is None else earlier.absolute(),
            workers=workers or readiness.workers(plan.config),
        )
        if workplace.working_folder is not None:
            plan = replace(plan, out=(plan.out or new_name(plan.name)).absolute())
            stack.enter_context(chdir(workplace.working_folder))
        own = replace(own, workers=participant.workers)
        ctx.exit(run.execute_plan(plan, participant.launch, own, lambda folder: again))


# finding the run


def _ask_to_join_local_run(network: LocalNetwork, own: RunOptions, yes: bool) -> InvitationCode:
    """Ask to join a run in the local network, and return its invitation code once accepted.

    If no run is announced, return the code of this machine's latest unfinished run.
    """
    import socket

    from decent.launcher.friends import folders
    from decent.launcher.friends.invitation import InvitationCode
    from decent.transport.door import request_to_join

    if network.is_open:
        time.sleep(BROWSE_S)
    interrupted = None if network.announcements else folders.latest_joined_run(own.out)
    if interrupted is not None:
        return interrupted
    chosen = _choose_run(network)
    for folder in folders.joined_run_folders(chosen.run, own.out):  # it was let in before
        code = folders.read_invitation_code(folder)
        if code is not None:
            return code
    if not (yes or can_ask()):
        raise _no_terminal_error()

    where = " or ".join(chosen.hosts)

    def show(number: str) -> None:
        text = f"Waiting for the person at {where} to let you in. Your number is {number}"
        click.echo(text, err=True)

    for host in chosen.hosts:
        with suppress(OSError, OverflowError):
            answer = request_to_join(host, chosen.door, own.machine or socket.gethostname(), show)
            if not answer:
                raise RuntimeFault(f"the person at {where} has not let you in")
            return InvitationCode.parse(answer)
    raise RuntimeFault(
        f"{where} has not answered. Try again, or ask for the line `decent join CODE`"
    )


def _choose_run(network: LocalNetwork) -> Announcement:
    """List the runs of the local network; return the first machine of the chosen one."""
    from decent.transport.local_network import NO_DISCOVERY

    runs: dict[str, list[Announcement]] = {}
    for each in network.announcements:
        runs.setdefault(each.run, []).append(each)
    if not runs:
        why = "no run was found in the local network"
        if not network.is_open:
            why = f"no local network was found, or {NO_DISCOVERY} turns the search off"
        remedy = "ask for the line `decent join CODE`, which `decent launch --invite` prints"
        raise ConfigError(why, remedy=remedy)
    click.echo("Runs in this network, by the addresses that their invitations show:\n", err=True)
    for number, machines in enumerate(runs.values(), 1):
        where = ", ".join(f"{host}:{each.server}" for each in machines for host in each.hosts)
        click.echo(f"  {number}  {where}", err=True)
    click.echo(err=True)
    number = 1
    if len(runs) > 1:
        if not can_ask():
            message = "there are several runs, and no terminal to ask you"
            raise ConfigError(message, remedy="ask for the line `decent join CODE`")
        number = click.prompt("Which one?", type=click.IntRange(1, len(runs)), err=True)
    return [*runs.values()][number - 1][0]


def _earlier_folder(code: InvitationCode, out: Path | None) -> Path | None:
    """Return the folder in which this machine took part before, if any.

    Raises ConfigError if it has the merged model already, or still takes part and `out` is no other
    folder.
    """
    from decent.files.run_folder import RunFolder
    from decent.files.writing import is_locked
    from decent.launcher.friends.folders import joined_run_folders

    found = joined_run_folders(code.run, out)
    for folder in found:
        if RunFolder(folder).merged.exists():
            raise ConfigError(f"this run has ended, and its model is {RunFolder(folder).merged}")
    same = [each for each in found if out is not None and out.exists() and each.samefile(out)]
    active = [each for each in found if is_locked(each)]
    if active and (out is None or any(each in active for each in same)):
        raise ConfigError(
            f"this machine takes part in the run already, in {active[0]}",
            remedy="for a second worker, give a new folder with -o",
        )
    return None if active and not same else next(iter(same or found), None)


def _find_latest_run(
    code: InvitationCode, network: LocalNetwork, out: Path | None
) -> tuple[InvitationCode, Keyring, FoundRun, Path | None]:
    """Find the newest run of an invitation; return its code and keys, the run, and our folder."""
    from decent.launcher.friends import folders, join

    code = folders.latest_run_of_invitation(code, out)
    earlier = _earlier_folder(code, out)
    keys = folders.read_keyring(earlier, code)
    with options.progress_on_stderr() as tell:
        try:
            return code, keys, _find_run(code, keys, network, earlier, tell), earlier
        except join.HasSuccessor as later:
            code = later.code
        if AGREED not in os.environ:
            click.echo("The model has changed, so the invitation leads to a new run.\n", err=True)
        earlier = _earlier_folder(code, out)
        try:
            return code, keys, _find_run(code, keys, network, earlier, tell), earlier
        except join.HasSuccessor:
            message = "this invitation leads to two different runs. Ask for a new one"
            raise RuntimeFault(message) from None


def _find_run(
    code: InvitationCode,
    keys: Keyring,
    network: LocalNetwork,
    earlier: Path | None,
    tell: Callable[[str], None],
) -> FoundRun:
    """Fetch the run's description from its machines; if none answers, read it from `earlier`."""
    from decent.files.machines import read_machines
    from decent.launcher.friends import folders, join

    try:
        return join.find_run(code, keys, network, read_machines(earlier) if earlier else (), tell)
    except join.NobodyThere as error:
        before = folders.own_machine(earlier) if earlier else None
        if earlier is not None and before is not None:
            with suppress(OSError, InputError):
                terms = folders.read_launch_settings(earlier, before)
                return join.FoundRun(terms, folders.read_offer(earlier))
        if not error.advice:
            raise
        click.echo(f"decent: error: {error}\n\n{error.advice}", err=True)
        raise SystemExit(1) from None


# what it sends


def _ask_for_consent(
    found: FoundRun,
    workplace: GuestFolders,
    readiness: Readiness,
    own: RunOptions,
    arguments: Sequence[str],
    yes: bool,
    installs: bool,
) -> VirtualEnvironment | None:
    """Show the code, libraries and data to be received, and ask for the user's consent. Return the
    virtual environment to switch to if libraries are missing, else None."""
    from msgspec import structs

    from decent.launcher.friends.environment import VirtualEnvironment

    offer = found.offer
    needs = offer.requirements
    if os.environ.pop(AGREED, "") == _digest_of_received_code(found):
        needs.check(arguments, own.settings)
        return None
    environment = VirtualEnvironment(needs) if installs and needs.missing_from_index() else None
    if offer.has_code:
        _show_files(offer, [*found.terms.arguments, *arguments])
        click.echo(f"\nAll of it is in {workplace.sources}", err=True)
    if found.terms.settings.get("work.data") == "private":
        click.echo(PRIVATE_RUN, err=True)
    if offer.keeps_arguments:
        click.echo("The inviting site keeps arguments to itself. Compare yours with it.", err=True)
    _show_downloads(workplace, environment)
    if environment is not None:
        needs = structs.replace(needs, libraries=[each for each in needs.libraries if not each.pin])
    if found.terms.decent != __version__:
        theirs = make_printable(found.terms.decent)
        warning = f"this machine has version {__version__} of decent, and the run has {theirs}"
        click.echo(f"decent: warning: {warning}", err=True)
    for warning in (*needs.check(arguments, own.settings), *readiness.warnings()):
        click.echo(f"decent: warning: {make_printable(warning)}", err=True)
    workplace.download.check_disk_space()
    if not yes and (offer.has_code or offer.data or environment):
        _confirm_received_files(offer)
    return environment


def _digest_of_received_code(found: FoundRun) -> str:
    return hashlib.sha256(repr((found.offer, found.terms.arguments)).encode()).hexdigest()


def _show_downloads(workplace: GuestFolders, environment: VirtualEnvironment | None) -> None:
    lines = [f"This machine receives these data: {each}." for each in workplace.shipments]
    if workplace.working_folder is not None:
        lines.append(f"The script runs in {workplace.working_folder}, and writes its files there.")
    if environment is not None and not environment.exists:
        lines.append(f"pip installs {' '.join(environment.pins)}")
        lines.append(f"  into {environment.folder}. Your own packages do not change.")
    if workplace.secret_words:
        words = make_printable(shlex.join(workplace.secret_words))
        lines.append(f"Left out: {words}. If the script needs one, add your own after --")
    for line in lines:
        click.echo(line, err=True)


def _restart_in_environment(
    environment: VirtualEnvironment, command: Sequence[str], agreed: str
) -> NoReturn:
    """Install the libraries if necessary, and repeat this command with them."""
    from decent.system import shell

    if not environment.exists:
        with options.progress_on_stderr() as tell:
            for warning in environment.install(tell):
                click.echo(f"decent: warning: {make_printable(warning)}", err=True)
    shell.exec_command([str(environment.python), "-P", "-m", *command], {AGREED: agreed})


def _make_plan(
    found: FoundRun, workplace: GuestFolders, own: RunOptions, earlier: Path | None
) -> CheckedRun:
    """Build the execution plan for joining a run, after the user has consented to its code."""
    from decent import execution
    from decent.config import NAMED
    from decent.inputs import trust
    from decent.launcher.friends.invitation import received_config

    offer = found.offer
    offer.trust_received_code(workplace.folder)
    tables = received_config(found.terms.settings | found.terms.inherited, offer, workplace.folder)
    if offer.has_script:
        tables["script"]["arguments"] = workplace.arguments
    trust.check([tables.get(name) for name in NAMED], Path("this invitation"))
    is_same = earlier is not None and (own.out or earlier).resolve() == earlier.resolve()
    settings = [*workplace.settings, *own.overrides()]
    plan = execution.make_plan(tables, settings, out=None if is_same else own.out)
    execution.check_insecure(plan.config, confirmed=False)
    plan = replace(plan, is_limited=not offer.is_open)
    return replace(plan, out=earlier, resumes=True) if is_same else plan


def _no_terminal_error() -> ConfigError:
    return ConfigError(
        "the code of another person runs only if you agree, and there is no terminal to ask you",
        remedy="read it, and add --yes to run it",
    )


def _show_files(offer: OfferedRun, arguments: Sequence[str]) -> None:
    """List the files, and show the start of the first that is not empty. A script comes first."""
    from decent.inputs.notebook import readable_text

    click.echo("This run trains with the code of another person:\n", err=True)
    for name, data in [*offer.files.items()][:SHOWN_FILES]:
        click.echo(f"  {len(data):>7} bytes  {make_printable(name)}", err=True)
    if len(offer.files) > SHOWN_FILES:
        click.echo(f"  … and {len(offer.files) - SHOWN_FILES} more files", err=True)
    for kind in ("module", "command"):
        if f"script.{kind}" in offer.names:
            click.echo(f"\n  {kind}: {make_printable(offer.names[f'script.{kind}'])}", err=True)
    if arguments:
        shown = make_printable(shlex.join(hide_in_arguments(arguments)))
        click.echo(f"\n  arguments: {shown}", err=True)
    click.echo("", err=True)
    first = next((name for name, data in offer.files.items() if data), "")
    lines = readable_text(offer.files.get(first, b""), first).splitlines()
    for line in lines[:SHOWN_LINES]:
        click.echo(f"  │ {make_printable(line)}", err=True)
    if len(lines) > SHOWN_LINES:
        click.echo(f"  … and {len(lines) - SHOWN_LINES} more lines", err=True)


def _confirm_received_files(offer: OfferedRun) -> None:
    """Ask the user whether to run the received files. Ends the command if not."""
    if not can_ask():
        raise _no_terminal_error()
    if offer.has_code:
        click.echo("It can do whatever you can do on this machine.", err=True)
    answer = "r"
    try:
        while answer == "r":
            question = "Run it? (y: yes, n: no, r: read all files first)"
            answer = click.prompt(question, default="n", err=True).strip().lower()[:1]
            if answer == "r":
                click.echo_via_pager(_received_file_lines(offer))
    except click.Abort:  # Ctrl-C
        answer = "n"
        click.echo(err=True)
    if answer != "y":
        click.echo("The code was not run, and this machine did not join.", err=True)
        raise SystemExit(1)


def _received_file_lines(offer: OfferedRun) -> Iterator[str]:
    from decent.inputs.notebook import readable_text

    for name, data in offer.files.items():
        yield f"──── {make_printable(name)}\n\n"
        for line in readable_text(data, name).splitlines():
            yield f"{make_printable(line)}\n"
        yield "\n"
