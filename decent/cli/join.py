"""`decent join`: train together with another person, by the line that they have sent."""

from __future__ import annotations

import hashlib
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.options import Options
from decent.files import text_files

if TYPE_CHECKING:
    from decent.launcher.invitation import Offer

SHOWN_LINES = 12
"""of the script, before the question whether to run it"""
SCRIPTS = Path("runs/scripts")
"""where received files are stored, those of each run in a folder named by their digest"""


@click.command(short_help="Join the run of another person.")
@click.argument("code")
@click.argument("arguments", nargs=-1, metavar="[-- ARGS...]")
@click.option("-y", "--yes", is_flag=True, help="Run the received code without asking.")
@options.folder
@options.settings
@options.flag_for("batch_size", metavar="N")
@options.interface
@options.flag_for("runtime.announce", metavar="HOST[:PORT]")
@click.pass_context
def join(
    ctx: click.Context,
    /,
    code: str,
    arguments: tuple[str, ...],
    yes: bool,
    interface: str | None,
    **given: Any,
) -> None:
    """Train a model together with the person who has sent you the CODE.

    Their settings and their source files come with it. You see the files before they run. This
    machine trains with its own data: words after -- are added to the arguments of the script.

    \b
      decent join CODE
      decent join CODE -- --data photos/
    """
    from decent import execution
    from decent.cli import run
    from decent.config import NAMED
    from decent.inputs import trust
    from decent.launcher.invitation import Code, received_tables
    from decent.launcher.join import find_run

    own = Options(**given, tee=True)
    found = find_run(Code.parse(code), interface)
    offer = found.offer
    words = [*found.terms.arguments, *arguments]
    if arguments and not offer.has_script:
        raise click.UsageError("this run has no script that takes arguments")
    folder = _receive_files(offer, words, yes)
    tables = received_tables(found.terms.settings | found.terms.inherited, offer, folder)
    if offer.has_script:
        tables["script"]["arguments"] = words
    trust.check([tables.get(name) for name in NAMED], Path("this invitation"))
    plan = execution.make_plan(tables, own.overrides(), out=own.out)
    execution.check_insecure(plan.config, confirmed=False)
    again = ["decent", "join", code, *(["--", *arguments] if arguments else [])]
    ctx.exit(run.execute(plan, found.take_place, own, lambda folder: again))


def _receive_files(offer: Offer, arguments: Sequence[str], confirmed: bool) -> Path:
    """Store the received files, and return their folder once the user has agreed to run them."""
    digest = hashlib.sha256(repr(sorted(offer.files.items())).encode()).hexdigest()
    folder = (SCRIPTS / digest[:12]).resolve()
    offer.store(folder)
    if offer.has_code:
        _show_files(offer, arguments)
        click.echo(f"\nAll of it is in {folder}", err=True)
        if not confirmed:
            _confirm_received_files(offer)
        offer.allow_code(folder)
    return folder


def _show_files(offer: Offer, arguments: Sequence[str]) -> None:
    """Show the names and sizes of all files, and the beginning of the first that is not empty. A
    script comes first."""
    click.echo("This run trains with the code of another person:\n", err=True)
    for name, data in offer.files.items():
        click.echo(f"  {len(data):>7} bytes  {printable(name)}", err=True)
    if arguments:
        click.echo(f"\n  arguments: {printable(shlex.join(arguments))}", err=True)
    click.echo("", err=True)
    lines = text_files.decode(next(filter(None, offer.files.values()), b"")).splitlines()
    for line in lines[:SHOWN_LINES]:
        click.echo(f"  │ {printable(line)}", err=True)
    if len(lines) > SHOWN_LINES:
        click.echo(f"  … and {len(lines) - SHOWN_LINES} more lines", err=True)


def _confirm_received_files(offer: Offer) -> None:
    """Ask the user whether to run the received files. Ends the command if not."""
    from decent.errors import ConfigError

    if not sys.stdin.isatty():
        raise ConfigError(
            "the code of another person runs only if you agree, and there is no terminal to ask "
            "you",
            remedy="read it, and add --yes to run it",
        )
    click.echo("It can do whatever you can do on this machine.", err=True)
    answer = "r"
    try:
        while answer == "r":
            question = "Run it? (y: yes, n: no, r: read all files first)"
            answer = click.prompt(question, default="n", err=True).strip().lower()[:1]
            if answer == "r":
                click.echo_via_pager(_text_of(offer))
    except click.Abort:  # Ctrl-C
        answer = "n"
        click.echo(err=True)
    if answer != "y":
        click.echo("The code was not run, and this machine did not join.", err=True)
        raise SystemExit(1)


def _text_of(offer: Offer) -> Iterator[str]:
    """Yield the lines of all received files."""
    for name, data in offer.files.items():
        yield f"──── {printable(name)}\n\n"
        for line in text_files.decode(data).splitlines():
            yield f"{printable(line)}\n"
        yield "\n"


def printable(text: str) -> str:
    """Return a line of text with escapes for characters that control a terminal or hide text."""
    return "".join(
        each if each.isprintable() or each == "\t" else each.encode("unicode_escape").decode()
        for each in text
    )
