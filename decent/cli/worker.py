"""`decent worker`: run this machine's workers of a run on several machines."""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.launch import SCRIPT_ARGUMENTS, ScriptCommand, config_and_script
from decent.cli.options import RunOptions

if TYPE_CHECKING:
    from decent.execution import CheckedRun
    from decent.inputs.script import Script
    from decent.launcher.rendezvous import RendezvousAddress

PLACE = [
    "DECENT_WORKER",
    "RANK",
    "OMPI_COMM_WORLD_RANK",
    "SLURM_PROCID",
    "PMI_RANK",
    "JOB_COMPLETION_INDEX",
]
WORKERS = ["DECENT_WORKERS", "WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS", "PMI_SIZE"]
"""environment variables of decent, torchrun, mpirun, srun and Kubernetes"""


@click.command(cls=ScriptCommand, short_help="Join a run on several machines.")
@options.place_option(
    envvar=PLACE, help="Numbers of the workers on this machine, such as 3, 0-3 or 0,2.  [free ones]"
)
@click.option(
    "--rendezvous",
    envvar="DECENT_RENDEZVOUS",
    metavar="HOST:PORT[/RUN]",
    help="Address where the workers find each other: a free port of one machine, or a relay.",
)
@options.interface
@options.machine_name
@options.option_for_setting("runtime.announce", metavar="HOST[:PORT]")
@options.processes
@options.resume
@click.option("--attached", type=click.Choice(["ssh", "ray"]), hidden=True)
@click.option("--hosts", "all_hosts", hidden=True)
@click.pass_context
def worker(
    ctx: click.Context,
    /,
    targets: tuple[str, ...],
    module: str | None,
    place: tuple[int, ...],
    rendezvous: str | None,
    interface: str | None,
    attached: str | None,
    all_hosts: str | None,
    resume: Path | None,
    **given: Any,
) -> None:
    """Run some workers here that train together with workers on other machines.

    Start this command on every machine, with the same configuration or script and the same N. Each
    machine gets the merged model. All need the same secret in the environment variable
    DECENT_TOKEN; `decent keygen --token` makes one. With gossip, further machines can join at any
    time, and need neither --place nor -n.

    \b
      decent worker --place 0 -n 2 --rendezvous 10.0.0.1:29400 train.py
      decent worker --place 1 -n 2 --rendezvous 10.0.0.1:29400 train.py
      decent worker --averaging gossip --rendezvous 10.0.0.1:29400 train.py
    """
    from decent.cli import run
    from decent.launcher import hosts
    from decent.launcher.assigned import AssignedWorkers, default_rendezvous
    from decent.launcher.capacity import check_gpus
    from decent.launcher.rendezvous import RendezvousAddress
    from decent.launcher.resume import former_workers
    from decent.system import fork_server, jobs
    from decent.transport.rendezvous_server import is_loopback

    address = rendezvous or default_rendezvous(os.environ)
    if address is None:
        raise click.UsageError("give --rendezvous HOST:PORT, where the workers find each other")
    workers = next((os.environ[name] for name in WORKERS if name in os.environ), None)
    if workers and not resume:
        given["workers"] = given["workers"] or int(workers)
    meeting = RendezvousAddress.parse(address)
    numbers = ["--place", ",".join(map(str, place))] if place else []
    command = ["decent", "worker", *numbers, "--rendezvous", str(meeting)]
    token = os.environ.get("DECENT_TOKEN", "")
    if attached:
        token = hosts.read_token(die_with_parent=attached == "ray")
    elif not token and is_loopback(meeting.host):
        token = hosts.token_of_user()
    common_folder: Path | None = None
    if all_hosts:
        command = ["decent", "launch", "--hosts", all_hosts]
        common_folder = resume or given["out"]

    def resume_command(folder: Path) -> list[str]:
        return [*command, "--resume", str(common_folder or folder)]

    with ExitStack() as stack:
        launch = str(meeting.port)
        is_slurm_task = place and "SLURM_STEP_ID" in os.environ
        if all_hosts and resume:
            given["workers"] = None
            resume = stack.enter_context(hosts.reserve_run_folder(resume, place[0], launch))
        elif given["out"] and (all_hosts or is_slurm_task):  # all hosts or tasks get this -o
            folder = hosts.reserve_run_folder(given["out"], place[0], launch)
            given["out"] = stack.enter_context(folder)
        own = RunOptions(**given)
        target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
        former = () if place else former_workers(resume or own.out)
        if not place:
            own = replace(own, joins=True)
            place = former
            if not resume:
                place, own = _with_size_of_run(place, own, target, script, meeting, token, stack)
        share = AssignedWorkers(
            place, meeting, token, interface, may_start_over=resume is None, are_former=bool(former)
        )
        if resume:
            plan = run.plan_to_resume(resume, own)
        else:
            plan = run.plan_to_join(target, own, script, place or (0,))
            _tell_of_default_size(plan)
        if place and not attached:
            jobs.keep_own_gpus(len(place) * plan.config.runtime.gpus_per_worker)
        fork_server.prepare_early()  # it imports torch while the machines find each other
        check_gpus(plan.config)
        ctx.exit(run.execute_plan(plan, share.launch, own, resume_command))


def _with_size_of_run(
    place: tuple[int, ...],
    own: RunOptions,
    target: options.Target,
    script: Script,
    meeting: RendezvousAddress,
    token: str,
    stack: ExitStack,
) -> tuple[tuple[int, ...], RunOptions]:
    """Return this machine's workers, if they are known, and its options with the run's size.

    A gossip run that was given no size begins on its first machine alone. Its method need not be
    named by a machine that joins or continues it.
    """
    from decent.cli import run
    from decent.inputs.script import DRAWN_SEED
    from decent.launcher.friends import newcomer
    from decent.launcher.resume import read_configuration

    config = run.configuration_of(target, own, script)
    size = None
    is_growing = False
    if place and own.out:
        stored = read_configuration(own.out)
        size = stored.workers
        is_growing = stored.can_grow
    elif found := stack.enter_context(newcomer.finding_run(meeting, token, config.runtime)):
        size = int(found.settings["workers"])
        is_growing = found.settings.get("averaging") == "gossip"
        if config.seed == DRAWN_SEED:
            own = replace(own, seed=found.settings.get("seed"))
    else:
        cards = run.with_default_workers(target, replace(own, workers=None), script).workers
        place = tuple(range(min(cards or 1, own.workers or cards or 1)))
    if is_growing:
        own = run.with_method_that_grows(target, own, script)
    if own.workers is not None or not run.configuration_of(target, own, script).can_grow:
        return place, replace(own, workers=own.workers or size)
    return place, replace(own, workers=size or len(place) + 1, min_workers=own.min_workers or 1)


def _tell_of_default_size(plan: CheckedRun) -> None:
    """Say what to add, if a new run would wait for a number of workers that nobody has chosen."""
    if plan.resumes or "workers" in plan.keys_of_user or "topology.name" in plan.keys_of_user:
        return
    click.echo(
        f"decent: this run waits for {plan.topology.n} workers, the default. Give their number "
        "with -n. For a run that begins at once and grows, give --averaging gossip and no --place",
        err=True,
    )
