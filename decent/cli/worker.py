"""`decent worker`: run this machine's workers of a run on several machines."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from decent.cli import options
from decent.cli.launch import SCRIPT_ARGUMENTS, ScriptCommand, config_and_script
from decent.cli.options import RunOptions

PLACE = ["DECENT_WORKER", "RANK", "SLURM_PROCID", "JOB_COMPLETION_INDEX"]
WORKERS = ["DECENT_WORKERS", "WORLD_SIZE", "SLURM_NTASKS"]
"""environment variables of decent, torchrun, srun and Kubernetes"""


@click.command(cls=ScriptCommand, short_help="Join a run on several machines.")
@options.place_option(required=True, envvar=PLACE)
@click.option(
    "--rendezvous",
    envvar="DECENT_RENDEZVOUS",
    metavar="HOST:PORT[/RUN]",
    help="Address where the workers find each other: a free port on worker 0's machine.",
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
    DECENT_TOKEN; `decent keygen --token` makes one.

    \b
      decent worker --place 0 -n 2 --rendezvous 10.0.0.1:29400 train.py
      decent worker --place 1 -n 2 --rendezvous 10.0.0.1:29400 train.py
    """
    from decent.cli import run
    from decent.launcher import hosts
    from decent.launcher.assigned import AssignedWorkers, default_rendezvous
    from decent.launcher.rendezvous import RendezvousAddress
    from decent.system import fork_server

    address = rendezvous or default_rendezvous(os.environ)
    if address is None:
        raise click.UsageError("give --rendezvous HOST:PORT, where the workers find each other")
    workers = next((os.environ[name] for name in WORKERS if name in os.environ), None)
    if workers and not resume:
        given["workers"] = given["workers"] or int(workers)
    meeting = RendezvousAddress.parse(address)
    numbers = ",".join(map(str, place))
    command = ["decent", "worker", "--place", numbers, "--rendezvous", str(meeting)]
    token = os.environ.get("DECENT_TOKEN", "")
    if attached:
        token = hosts.read_token(die_with_parent=attached == "ray")
    common_folder: Path | None = None

    def resume_command(folder: Path) -> list[str]:
        return [*command, "--resume", str(common_folder or folder)]

    with ExitStack() as stack:
        if all_hosts:
            command = ["decent", "launch", "--hosts", all_hosts]
            common_folder = resume or given["out"]
            launch = str(meeting.port)
            if resume:
                given["workers"] = None
                resume = stack.enter_context(hosts.reserve_run_folder(resume, place[0], launch))
            elif given["out"]:
                out = stack.enter_context(hosts.reserve_run_folder(given["out"], place[0], launch))
                given["out"] = out
        own = RunOptions(**given)
        share = AssignedWorkers(place, meeting, token, interface, may_start_over=resume is None)
        target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
        if resume:
            plan = run.plan_to_resume(resume, own)
        else:
            plan = run.plan_to_join(target, own, script, place)
        fork_server.prepare_early()  # it imports torch while the machines find each other
        ctx.exit(run.execute_plan(plan, share.launch, own, resume_command))
