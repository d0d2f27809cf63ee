"""`decent plan`: estimate what a run needs, or check that this machine is ready for it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.launch import config_and_script
from decent.cli.options import POSITIVE, RunOptions
from decent.model.importing import import_torch

if TYPE_CHECKING:
    from rich.text import Text

    from decent.config import Config
    from decent.plan.machine import MachineFinding


SCRIPT_STEPS = 1000
"""the length of a run for which its script does not plan one"""


@click.command(short_help="Estimate what a run needs, or check this machine.")
@click.argument("targets", nargs=-1, metavar="[NAME] [CONFIG.toml] [SCRIPT.py]")
@options.workers
@options.settings
@options.averaging
@options.seed
@click.option(
    "--step", type=POSITIVE, metavar="S", help="Seconds of one training step.  [measured here]"
)
@options.links
@options.relay
@click.option(
    "--check",
    is_flag=True,
    help="Check this machine instead: software, processor, GPUs, memory, disk and network. Two "
    "workers train a small model on each GPU. Exits with 1 if the run would fail.",
)
@options.place_option(help="With --check: numbers of the workers on this machine.  [all]")
@options.interface
@options.as_json
@options.trusted_code
@click.pass_context
def plan(
    ctx: click.Context,
    /,
    targets: tuple[str, ...],
    step: float | None,
    link: tuple[str, ...],
    relay_bps: float | None,
    check: bool,
    place: tuple[int, ...],
    interface: str | None,
    as_json: bool,
    **given: Any,
) -> None:
    """Estimate the time, memory and traffic of a run, show when it sends models, and check that its
    links are fast enough.

    This makes a few training steps to measure them; a script runs for some seconds, with one
    worker. For workers on one machine, exchanges are assumed to take no time; describe the links
    between machines with --link and --relay.

    \b
      decent plan digits
      decent plan digits --set topology.name=wan8 --link bandwidth=20Mbit --step 0.5
      decent plan digits -n 4 --link bandwidth=20Mbit --relay 100Mbit
      decent plan train.py --link bandwidth=20Mbit
      decent plan train.py --check
    """
    from decent.cli import run

    target, script = config_and_script(targets, None, ())
    if check:
        config = run.make_plan(target, RunOptions(**given), script, scripts=True).config
        ctx.exit(check_machine(config, place, interface, as_json))
    if place or interface:
        raise click.UsageError("--place and --interface work only with --check")
    import_torch()
    from msgspec.structs import replace
    from rich.console import Group
    from rich.text import Text

    from decent.plan.forecast import forecast
    from decent.plan.models_sent import render_models_sent
    from decent.plan.render import render_forecast
    from decent.plan.script import measure_script
    from decent.schedule.preview import preview
    from decent.topology import Link
    from decent.topology.links import DEFAULT_LINK, update_link, with_links
    from decent.transport.configured import on_one_machine

    planned = run.make_plan(target, RunOptions(**given), script, real=False, scripts=True)
    config = planned.config
    measured = None
    if config.script.is_set:
        with options.busy_on_stderr("running the script"):
            measured, steps = measure_script(config)
        config = replace(config, steps=steps or SCRIPT_STEPS)
    topology = config.make_topology()  # its rates depend on the steps
    instant = not (link or relay_bps) and on_one_machine(config, topology)
    default = Link(0.0) if instant else update_link(DEFAULT_LINK, link)
    found = forecast(config, with_links(topology, default, relay_bps), step, measured)
    sent = preview(config.make_schedule(), topology, config.steps, config.seed).tolist()
    if as_json:
        options.print_result(found | {"steps": config.steps, "models_sent": sent}, as_json)
    else:
        shown = [render_forecast(found)]
        if not (found["means"] or found["continuous"] or found["gossip"]):
            shown = [render_models_sent(sent, config.steps, topology), "", *shown]
        options.print_result(Group(Text(planned.title), "", *shown), as_json)


def check_machine(
    config: Config,
    place: tuple[int, ...],
    interface: str | None,
    as_json: bool,
) -> int:
    """Print what was found on this machine, with remedies. Return 1 if the run would fail."""
    from decent.observe.formatting import make_label_table
    from decent.plan import machine
    from decent.topology.links import with_links

    with options.busy_on_stderr("checking this machine"):
        topology = with_links(config.make_topology())
        found = [*machine.check_machine(config, topology, place, interface)]
    if as_json:
        options.print_result([each._asdict() for each in found], as_json)
    else:
        table = make_label_table({each.about: _format_finding(each) for each in found})
        options.print_result(table, as_json)
    return 1 if any(each.fails for each in found) else 0


def _format_finding(finding: MachineFinding) -> Text:
    from rich.text import Text

    if not finding.remedy:
        return Text(finding.found)
    mark = ("the run would fail", "red") if finding.fails else ("note", "yellow")
    return Text.assemble(f"{finding.found}\n", mark, f": {finding.remedy}")
