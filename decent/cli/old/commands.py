"""Commands of earlier releases that are now an option or a part of another command.

They do what they always did. `decent.cli.old.aliases` hides them, and lets them warn. Commands that
only moved are not here: `decent.compat.aliases` is enough for them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.cli.options import FILE, RunOptions
from decent.cli.plan import check_machine
from decent.cli.report import audit_run, write_trace


@click.command()
@click.argument("run", metavar="DIR", type=FILE)
@click.option("--edges", is_flag=True, help="Show all edges, worst first, and all findings.")
@options.as_json
@click.pass_context
def audit(ctx: click.Context, run: Path, edges: bool, as_json: bool) -> None:
    """Check that the ledgers of a run account for every change to its models."""
    ctx.exit(audit_run(run, edges, as_json))


@click.command()
@click.argument("run", metavar="DIR", type=FILE)
@options.output_file_option("File for the events. It must not exist.", required=True)
def trace(run: Path, out: Path) -> None:
    """Write a run's events for Perfetto."""
    write_trace(run, out, "-o")


@click.command()
@click.argument("target", required=False, metavar="[CONFIG.toml | NAME | SCRIPT.py]")
@options.workers
@options.place_option(help="Numbers of the workers on this machine.  [all]")
@options.interface
@options.settings
@options.as_json
@options.trusted_code
@click.pass_context
def doctor(
    ctx: click.Context,
    /,
    target: str | None,
    place: tuple[int, ...],
    interface: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Check that this machine is ready for a run, and exit with 1 if the run would fail."""
    from decent.cli import run

    config = run.make_plan(target, RunOptions(**given), scripts=True).config
    ctx.exit(check_machine(config, place, interface, as_json))


@click.group(hidden=True)
def schedule() -> None:
    """See how many models a run sends, and when, before it starts."""


@schedule.command()
@click.argument("target", required=False, metavar="[CONFIG.toml | NAME]")
@options.workers
@options.settings
@options.seed
@options.as_json
def show(target: str | None, as_json: bool, **given: Any) -> None:
    """Show how many models a worker sends in each tenth of the run."""
    from decent.cli import run
    from decent.errors import ConfigError
    from decent.plan.models_sent import render_models_sent
    from decent.schedule.preview import preview

    config = run.make_plan(target, RunOptions(**given), real=False).config
    if not config.steps:
        message = "the configuration does not say how many steps the run has"
        raise ConfigError(message, remedy="set steps")
    topology = config.make_topology()
    sent = preview(config.make_schedule(), topology, config.steps, config.seed).tolist()
    if as_json:
        options.print_result({"steps": config.steps, "models_sent": sent}, as_json)
    else:
        options.print_result(render_models_sent(sent, config.steps, topology), as_json)
