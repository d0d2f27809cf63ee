"""`decent simulate`: train on this machine, with modelled links or instant exchanges."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.cli.launch import SCRIPT_ARGUMENTS, ScriptCommand, config_and_script
from decent.cli.options import FILE, RunOptions
from decent.model.importing import import_torch


@click.command(cls=ScriptCommand, short_help="Simulate a task or a script on this machine.")
@options.program
@options.private
@options.run
@click.option(
    "--checkpoint-every",
    type=click.FloatRange(min=0, min_open=True),
    metavar="T",
    help="Save a checkpoint every T steps (on average), and at Ctrl-C. Only with --method ideal.",
)
@options.option_for_setting("simulation.churn", metavar="TRACE.csv")
@options.resume
@click.option(
    "--events",
    type=FILE,
    metavar="FILE.npz",
    help="Run DADAO on the data and the events in FILE, and compare with the trajectory in it.",
)
@click.pass_context
def simulate(
    ctx: click.Context,
    /,
    targets: tuple[str, ...],
    module: str | None,
    checkpoint_every: float | None,
    resume: Path | None,
    events: Path | None,
    **given: Any,
) -> None:
    """Simulate a run on this machine, with the latency, bandwidth and losses of its links.

    A task trains in one process, in virtual time. A script trains in real time, with a process for
    each worker, and its files stay in the run folder. Options go before the script. In its
    arguments, {worker} stands for each worker's number.

    \b
      decent simulate digits --set topology.name=wan8 --set simulation.loss=0.01
      decent simulate ridge -n 1000
      decent simulate -n 4 --set simulation.bandwidth_mbps=20 train.py
      decent simulate -n 3 --private train.py --data lab{worker}
    """
    from decent import execution
    from decent.cli import run
    from decent.launcher import capacity
    from decent.observe.traces import check_run_folder

    target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
    if events is not None:
        _replay_events(events, given["as_json"])
        return
    if resume is not None and (target is not None or script.is_set):
        raise click.UsageError(
            "--resume uses the configuration saved with the run: do not name another"
        )
    if resume is not None:
        check_run_folder(resume)
    own = RunOptions(**given)
    if resume:
        plan = run.plan_to_resume(resume, own)
    else:
        plan = run.make_plan(target, own, script, real=False, scripts=True)
    if (checkpoint_every or plan.resumes) and not plan.ideal:
        flag = "--resume" if plan.resumes else "--checkpoint-every"
        raise click.UsageError(f"{flag} works only with --method ideal")
    if plan.config.script.is_set:
        execution.check_insecure(plan.config, confirmed=False)
        capacity.check_gpus(plan.config)
        ctx.exit(run.execute_plan(plan, plan.engine, own))
    import_torch()
    from decent import simulation

    engine = simulation.simulate
    if plan.ideal:
        engine = partial(engine, checkpoint_every=checkpoint_every, resume=plan.resumes)
    ctx.exit(run.execute_plan(plan, engine, replace(own, simulates=True)))


def _replay_events(file: Path, as_json: bool) -> None:
    """Run DADAO on the events in `file`, and print how far it is from the recorded trajectory."""
    import_torch()
    from decent.simulation.ideal.replay import replay

    result = replay(file)
    if as_json:
        click.echo(json.dumps(result, indent=2))
        return
    click.echo(
        f"{result['workers']} workers, {result['gradients']} gradients, "
        f"{result['exchanges']} exchanges\n"
        f"largest relative deviation of the error curve   {result['error_deviation']:.1e}\n"
        f"largest relative deviation of the final state   {result['state_deviation']:.1e}"
    )
