"""`decent dev chaos`: train with real processes under injected faults, then audit the run."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.files.records import WorkerStatus
from decent.system import require_linux


@click.command(short_help="Train under injected faults, then audit the run.")
@click.argument("target", required=False, metavar="[CONFIG.toml | NAME]", default="chaos")
@click.option(
    "--faults",
    "kinds",
    metavar="KINDS",
    help="Kinds of faults to inject, separated by commas: kill, pause, partition, delay, "
    "duplicate, corrupt, reorder, slow, restart, nan, huge, diverge.  [default: all; in gossip and "
    "pairs, all except huge and diverge]",
)
@click.option("--rate", default=4.0, show_default=True, help="Faults per second.")
@click.option("--duration", default=30.0, show_default=True, help="Seconds of training.")
@click.option(
    "--loss-within",
    type=options.POSITIVE,
    metavar="PERCENT",
    help="Also train without faults, and fail if the two losses differ by more than this.",
)
@options.option_for_setting("exchange.codec", metavar="CODEC")
@click.option(
    "--shared-memory",
    is_flag=True,
    help="Send models through shared memory. Faults then affect only the message headers.",
)
@options.option_for_setting("simulation.churn", metavar="TRACE.csv")
@options.option_group(
    options.workers,
    options.averaging,
    options.seed,
    options.folder,
    options.settings,
    options.as_json,
)
@click.pass_context
def chaos(
    ctx: click.Context,
    /,
    target: str,
    kinds: str | None,
    rate: float,
    duration: float,
    loss_within: float | None,
    shared_memory: bool,
    **given: Any,
) -> None:
    """Train with real processes while faults are injected, then audit the run. Messages are
    delayed, damaged, duplicated and lost; processes are paused, killed and restarted; workers get
    NaN in their parameters, or make huge updates. The seed determines all faults. With --churn,
    workers are killed and started as a trace says, in place of these faults and the audit.

    Exits with 0 if nothing hung, every change to the remaining models is accounted for, they
    were merged, and the loss is within its limit; otherwise with 1.

    \b
      decent dev chaos
      decent dev chaos --rate 1.25 --duration 420 --loss-within 5
      decent dev chaos --averaging gossip --set task.hidden=2048
      decent dev chaos --averaging pairs --seed 3 --codec topk
      decent dev chaos digits -n 6 --faults partition,pause --json
    """
    from decent import execution

    require_linux("decent dev chaos")
    from decent.cli import run
    from decent.cli.group import INTERRUPTED
    from decent.dev.chaos.churn import launch_with_churn
    from decent.dev.chaos.faults import FaultSettings, default_kinds, parse_kinds
    from decent.dev.chaos.render import render_chaos_result
    from decent.dev.chaos.run import chaos_config, paced_config, run_chaos
    from decent.inputs.churn import read_churn

    own = options.RunOptions(**given)
    if own.churn:
        has_rate = ctx.get_parameter_source("rate") is not click.core.ParameterSource.DEFAULT
        if kinds or loss_within or has_rate:
            raise click.UsageError(
                "--churn cannot be combined with --faults, --rate or --loss-within"
            )
        plan = run.make_plan(target, own, real=False)
        config = paced_config(plan.config, FaultSettings(duration_s=duration), shared_memory)
        engine = partial(launch_with_churn, read_churn(Path(own.churn)))
        ctx.exit(run.execute_plan(replace(plan, config=config, keys_of_user=()), engine, own))
    plan = run.make_plan(target, own)
    chosen = default_kinds(plan.config.averaging) if kinds is None else parse_kinds(kinds)
    settings = FaultSettings(chosen, rate, duration)
    config = chaos_config(plan.config, settings, shared_memory)
    plan = replace(plan, config=config)
    share = None if loss_within is None else loss_within / 100
    opened = execution.open_run_folder(plan)
    with opened as (folder, record), run.show_live_run(plan, own, folder.path) as show:

        def on_faults(statuses: list[WorkerStatus], faults: int) -> None:
            record(statuses)
            show(statuses, f"{faults} faults")

        result = run_chaos(config, settings, folder.path, loss_within=share, on_status=on_faults)
    as_json = given["as_json"]
    shown = result if as_json else render_chaos_result(result)
    options.print_result(shown, as_json, soft_wrap=True)
    click.echo(f"\nrun folder: {folder.path}", err=as_json)
    if result["interrupted"]:
        ctx.exit(INTERRUPTED)
    ctx.exit(0 if result["ok"] else 1)
