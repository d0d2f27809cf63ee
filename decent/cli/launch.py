"""`decent launch`: train with real processes, from a configuration, a script or both."""

from __future__ import annotations

import math
import os
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from decent.cli import options
from decent.cli.invite import InviteOptions, launch_with_invitation
from decent.cli.options import RunOptions
from decent.errors import ConfigError
from decent.inputs import deadline
from decent.system.signals import ctrl_c_deferred

if TYPE_CHECKING:
    from decent.execution import CheckedRun, Engine
    from decent.inputs.script import Script

SCRIPT_ARGUMENTS = "decent.script_arguments"
COMMAND_LINE = "decent.command_line"
"""keys of `ctx.meta`: the script's arguments; all words, divided into ours and the script's"""
ONE_WORKER = (
    "starting one worker, because this machine has no GPU for a second one. To end sooner, add "
    "--invite 1 for another machine. A script that trains on the processor can use -n 2"
)
LAUNCHER_ONLY = ("--hosts", "--rendezvous", "--engine", "-n", "--workers", "--until")
"""options with a value that are not passed on to `decent worker` on other machines"""
FIRST_IN_HELP = (
    *("--invite", "--private", "--wait", "--send", "-n", "--averaging", "--hosts", "--for"),
    *("--resume", "-o", "--set", "--compare"),
)


class ScriptCommand(click.Command):
    """A click command that passes all arguments after a script's name on to that script.

    Its own options may stand anywhere before `SCRIPT.py`, `-m MODULE` or `COMMAND`. The script's
    arguments are put in `ctx.meta`.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = self._words_up_to_script(args)
        ctx.meta[SCRIPT_ARGUMENTS] = tuple(args[end:])
        ctx.meta[COMMAND_LINE] = (args[:end], args[end:])
        return super().parse_args(ctx, args[:end])

    def _words_up_to_script(self, args: list[str]) -> int:
        """Return the number of command-line arguments up to and including the script's name."""
        own = [each for each in self.params if isinstance(each, click.Option)]
        with_value = {name for each in own if not each.is_flag for name in each.opts}
        leading = sum(isinstance(each, click.Argument) and each.nargs == 1 for each in self.params)
        words = iter(enumerate(args, 1))
        for position, word in words:
            if word in with_value:
                position, _ = next(words, (position, ""))
            elif leading and not word.startswith("-"):  # an argument of the command itself
                leading -= 1
                continue
            if word in options.MODULE or _is_program(word, args[position:]):
                return position
        return len(args)


def _is_program(word: str, later: Sequence[str] = ()) -> bool:
    """Return whether the argument `word` names a script or command; `later` are those after it."""
    if not word or word.startswith("-") or word.endswith(".toml"):
        return False
    from decent.inputs.finder import included_files
    from decent.inputs.script import PYTHON, SUFFIXES, is_installed_command

    if word.endswith(SUFFIXES):
        return True
    if word in included_files("launch") or PYTHON.fullmatch(word):
        return False
    if Path(word).is_file():
        return word.endswith(".sh") or is_installed_command(Path(word).name.removesuffix(".exe"))
    has_argument = bool(later) and not later[0].startswith("-") and not later[0].endswith(SUFFIXES)
    return is_installed_command(word) or has_argument or bool(later and shutil.which(word))


def _count_or_any(ctx: click.Context, option: click.Parameter, text: Any) -> float | None:
    if text is None:
        return None
    return math.inf if text == "any" else int(options.COUNT.convert(text, option, ctx))


@click.command(cls=ScriptCommand, short_help="Train a model with several workers.")
@options.processes
@options.resume
@click.option(
    "--hosts",
    metavar="HOST:N,…",
    help="Start N workers on each of these machines, by ssh. Also the name of a file with one "
    "HOST:N per line.",
)
@click.option(
    "--engine",
    type=click.Choice(["slurm", "ray"]),
    help="Start the workers on a Slurm or Ray cluster.",
)
@click.option(
    "--invite",
    "places",
    callback=_count_or_any,
    metavar="N",
    help="Let up to N other machines join, with the invitation that this prints. Each of "
    "their GPUs counts as one. With gossip, N can be `any`.",
)
@click.option(
    "--rendezvous",
    metavar="HOST:PORT",
    help="With --invite or --hosts: where the machines meet, such as a `decent relay`.",
)
@click.option(
    "--wait",
    "wait_for",
    type=click.IntRange(min=0),
    metavar="N",
    help="With --invite: begin to train only when N other machines have joined.  [0; with "
    "--private, all]",
)
@click.option(
    "--send",
    "data",
    type=options.FILE,
    multiple=True,
    metavar="PATH",
    help="With --invite: a file or folder of data that the other machines receive. Repeatable.",
)
@click.option(
    "--send-arguments", is_flag=True, help="Send invited sites the script's arguments before --."
)
@options.port_mapping
@options.machine_name
@options.option_for_setting("runtime.announce", metavar="HOST[:PORT]")
@click.option(
    "--dry-run", is_flag=True, help="Show the topology and the commands, and start nothing."
)
@click.pass_context
def launch(
    ctx: click.Context,
    /,
    targets: tuple[str, ...],
    module: str | None,
    resume: Path | None,
    hosts: str | None,
    engine: str | None,
    places: float | None,
    rendezvous: str | None,
    wait_for: int | None,
    data: tuple[Path, ...],
    send_arguments: bool,
    maps_port: bool,
    dry_run: bool,
    **given: Any,
) -> None:
    """Train with real processes, one for each worker.

    Give the name of an included configuration, a configuration file, or a script or command that
    trains, or combine them in this order. A script needs no change if it uses an optimizer of
    torch. By default the task is `digits`, and all workers average together. Options go before the
    script; everything after it is passed to the script. Without -n, a script gets one worker for
    each GPU, or one worker.

    \b
      decent launch train.py --epochs 3
      decent launch --invite 3 --send photos train.py
      decent launch --invite 2 --private train.py --data ours/
      decent launch -n 4 --averaging gossip train.py
      decent launch --hosts berlin:2,me@10.0.0.7:4 train.py
      decent launch --engine slurm -n 8 train.py
      decent launch --resume runs/digits-20260101-120000
      decent launch train.ipynb
      decent launch trl sft --config sft.yaml
      decent launch run.toml -m package.train --epochs 3
      decent launch digits -n 4 --set topology.rate=0.1 --compare
    """
    with ctrl_c_deferred():  # Python may discard an interrupt inside an import
        from decent.system import fork_server

        if not (hosts or engine or dry_run):
            fork_server.prepare_early()

        from decent import execution
        from decent.cli import run
        from decent.files.outputs import new_name
        from decent.inputs.host_list import parse_hosts
        from decent.launcher import actors, capacity, launch, prepare_resume, slurm
        from decent.launcher import hosts as remote

    if engine and (hosts or resume):
        raise click.UsageError("give only one of --hosts, --engine and --resume")
    if places and (hosts or engine or resume or dry_run):
        raise click.UsageError(
            "--invite cannot be combined with --hosts, --engine, --resume or --dry-run"
        )
    if rendezvous and not (places or hosts):
        raise click.UsageError(
            "--rendezvous needs --invite or --hosts; `decent worker` also takes it"
        )
    if (wait_for or data or send_arguments or maps_port or given["machine"]) and not places:
        raise click.UsageError("--wait, --send…, --port-mapping and --name need --invite")
    if maps_port and rendezvous:
        raise click.UsageError("--port-mapping is not used with --rendezvous: give only one")
    if (wait_for or 0) > (places or 0):
        raise click.UsageError(
            f"--wait {wait_for} waits for more machines than --invite {places} lets join"
        )
    own = RunOptions(**given)
    if places:
        target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
        ours, others = ctx.meta[COMMAND_LINE]
        count = None if places == math.inf else int(places)
        if run.configuration_of(target, own, script).work.data == "private":
            if count is None:
                raise click.UsageError(
                    "sites with private data train together from the start, so --invite needs "
                    "their number"
                )
            wait_for = count if wait_for is None else wait_for
        invite = InviteOptions(count, rendezvous, wait_for or 0, maps_port, data, send_arguments)
        ctx.exit(launch_with_invitation(invite, target, own, script, [*ours, *others]))
    machines = parse_hosts(hosts) if hosts else []
    say = partial(click.echo, err=True)
    on_hosts = partial(remote.launch, machines, print_line=say, rendezvous=rendezvous)
    if hosts:
        total = sum(each.workers for each in machines)
        if own.workers not in (None, total):
            raise click.UsageError(f"-n {own.workers}, but --hosts {hosts} has {total} workers")
        own = replace(own, workers=total)
        if resume:  # the hosts have the run, and this machine need not
            ctx.exit(on_hosts(arguments_for_workers(ctx)))
    start: Engine = launch
    first_worker = 0
    if resume is None:
        target, script = config_and_script(targets, module, ctx.meta[SCRIPT_ARGUMENTS])
        complete = own if engine else run.with_default_workers(target, own, script)
        if engine == "slurm":  # each worker looks at its own folder, and may continue its run
            complete = replace(own, out=None)
        plan = run.make_plan(target, complete, script, scripts=True)
        if own.workers is None and complete.workers == 1:
            click.echo(ONE_WORKER, err=True)
    elif targets or module:
        raise click.UsageError(
            "--resume uses the configuration saved with the run: do not name another, or a script"
        )
    else:
        found = prepare_resume(resume, own.restarts or 0, workers=own.workers)
        for damage in found.damaged:
            click.echo(f"decent: warning: {damage}. Using the checkpoint before it", err=True)
        plan = run.plan_to_resume(resume, replace(own, workers=None))
        start = partial(launch, resume=found)
        first_worker = min(found.running, default=0)
    runtime = plan.config.runtime
    words = arguments_for_workers(ctx)
    if hosts and not own.out:  # the same folder on all hosts, so that they can resume it
        words = ["-o", str(new_name(plan.name)), *words]
    execution.check_insecure(plan.config, confirmed=own.insecure)
    if dry_run:
        _print_dry_run(plan, remote.ssh_commands(machines, words, rendezvous), engine, words)
    elif hosts:
        ctx.exit(on_hosts(words))
    elif engine == "slurm":
        gpus = capacity.gpus_of_worker(plan.config)
        slurm.launch(plan.topology.n, runtime.fixed_threads, gpus, words)
    elif engine == "ray":
        size = plan.topology.n, runtime.fixed_threads, runtime.gpus_per_worker, runtime.restarts
        ctx.exit(actors.launch(*size, words, click.echo))
    else:
        capacity.check_gpus(plan.config)
        ctx.exit(run.execute_plan(plan, start, own, first_worker=first_worker))


_POSITIONS = {name: position for position, name in enumerate(FIRST_IN_HELP)}
launch.params.sort(key=lambda each: _POSITIONS.get(each.opts[0], len(_POSITIONS)))


def _print_dry_run(
    plan: CheckedRun, remote: Mapping[str, Sequence[str]], engine: str | None, words: Sequence[str]
) -> None:
    from decent.launcher import slurm
    from decent.observe.console import make_console
    from decent.observe.topology import render_topology

    commands = [*remote.values()]
    if engine == "slurm":
        runtime = plan.config.runtime
        size = plan.topology.n, runtime.fixed_threads, runtime.gpus_per_worker
        commands = [slurm.srun_command(*size, words, in_job="SLURM_JOB_ID" in os.environ)]
    elif engine == "ray":
        commands = [["decent", "worker", *words]]
    make_console().print(plan.title, render_topology(plan.topology), "", sep="\n")
    for command in commands:
        click.echo(shlex.join(command))


def arguments_for_workers(ctx: click.Context) -> list[str]:
    """Return the command-line arguments to forward to `decent worker` on other machines."""
    ours, script = ctx.meta[COMMAND_LINE]
    words = iter(ours)
    kept: list[str] = []
    if ctx.params.get("until"):  # other machines may be in other time zones
        kept += ["--until", deadline.deadline_at(ctx.params["until"], datetime.now()).isoformat()]
    for word in words:
        if word in LAUNCHER_ONLY:
            next(words)
        elif word.partition("=")[0] not in (*LAUNCHER_ONLY, "--dry-run"):
            kept.append(word)
    return [*kept, *script]


def config_and_script(
    targets: tuple[str, ...], module: str | None, arguments: tuple[str, ...]
) -> tuple[options.Target, Script]:
    """Split a command's positional arguments into the configuration and the script to run."""
    from decent.inputs.finder import included_files
    from decent.inputs.notebook import is_notebook
    from decent.inputs.script import IN_WORKER, NONE, PYTHON, SUFFIXES, Script, command_name

    words = [each for each in targets if not PYTHON.fullmatch(each)]
    file = next((each for each in words if each.endswith(SUFFIXES)), None)
    if file and is_notebook(file) and IN_WORKER in os.environ:  # it may be launching itself
        raise ConfigError(
            f"a worker of a run cannot launch {file}",
            remedy="give the cell with this command the tag skip-execution",
        )
    script = NONE
    if file or module:
        script = Script(file=file, module=module, arguments=arguments)
    elif words and _is_program(words[-1], arguments):
        script = Script(command=command_name(words.pop()), arguments=arguments)
    words = [each for each in words if each != file]
    target: options.Target = next(iter(words), None)
    if len(words) == 2 and words[0] in included_files("launch") and Path(words[1]).is_file():
        target = words[0], words[1]
    elif len(words) > 1:
        raise click.UsageError(f"unexpected {' '.join(words[1:])}: only a script takes arguments")
    if "--set" in arguments:
        message = f"--set after {script.program} is an argument of the script"
        click.echo(f"decent: warning: {message}, not an option of decent", err=True)
    return target, script
