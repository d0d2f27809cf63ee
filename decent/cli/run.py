"""Carry out a run for the commands that train: check their options, show the progress in the
terminal, print the results, and return the exit code.

`decent.execution` carries out the run.
"""

import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from os.path import isdir
from pathlib import Path
from signal import SIGINT

import click
from rich.console import Console

from decent import config as configs
from decent import execution
from decent.cli.options import RunOptions, Target, print_result
from decent.errors import ConfigError, describe_exception
from decent.execution import CheckedRun, Engine, Result
from decent.files.records import MethodNames, Summary, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.inputs.script import NONE, Script
from decent.launcher import resume as resuming
from decent.launcher.capacity import workers_for_gpus
from decent.observe.adapter import code_to_load, render_answers
from decent.observe.console import DisplayGuard, make_console
from decent.observe.live import LiveView, describe_statuses, progress_line
from decent.observe.method import has_plain_view, is_default, planned_method
from decent.observe.metrics import serve_metrics
from decent.observe.result_tables import render_results
from decent.observe.terminal.output import WorkerOutput
from decent.observe.terminal.script_files import describe_script_files, describe_simulated_files
from decent.system import shell

CommandFor = Callable[[Path], Sequence[str]]
TITLE_WAIT_S = 10.0
"""how long the first line of a log waits for a script to say which method it uses"""
CHANGEABLE = (
    *("restarts", "checkpoint_every", "min_workers", "insecure", "duration", "until"),
    *("announce", "machine"),
)
"""the options that may be given with --resume"""
CHANGED_AFTER_MERGE = (
    "  It has the weights of the last step. The script has changed them since,\n"
    "  by about {percent:g} %, so only the script's own files have its result."
)


def command_to_resume(folder: Path) -> Sequence[str]:
    """Return the command that resumes the run in `folder`."""
    return "decent", "launch", "--resume", str(folder)


def make_plan(
    target: Target,
    options: RunOptions,
    script: Script = NONE,
    real: bool = True,
    scripts: bool = False,
) -> CheckedRun:
    """Build a run's execution plan from its configuration, script and command-line options.

    `target` is a configuration, a name or a script.
    `real` is true if real processes train, false for a simulation. `scripts` says whether the
    command can run a script. Raises InputError if the run is not possible.
    """
    plan = execution.make_plan(
        target,
        options.overrides(),
        script,
        out=options.out,
        real=real,
        scripts=scripts,
    )
    if options.compare:
        execution.check_comparable(plan.config)
    return plan


def with_default_workers(target: Target, options: RunOptions, script: Script) -> RunOptions:
    """Return `options` with the default number of workers: one for each GPU, and at least one.

    This applies only to a script whose configuration sets neither the workers nor the topology.
    """
    if options.workers is not None or not script.is_set:
        return options
    config = configs.load(target, options.overrides(), script)
    if config.workers is not None or "topology.name" not in config.defaulted:
        return options
    return replace(options, workers=workers_for_gpus(config.runtime.gpus_per_worker))


def configuration_of(target: Target, options: RunOptions, script: Script) -> configs.Config:
    """Return the configuration of these options, without looking at a run folder."""
    return make_plan(target, replace(options, out=None), script, scripts=True).config


def with_method_that_grows(target: Target, options: RunOptions, script: Script) -> RunOptions:
    """Return the options with gossip, unless the user's settings ask for another method."""
    config = configuration_of(target, options, script)
    is_unnamed = {"averaging", "schedule.name"} <= {*config.defaulted}
    if is_unnamed and config.schedule.name == "continuous":
        gossip = replace(options, averaging="gossip")
        with suppress(ConfigError):  # a setting belongs to the default method
            if configuration_of(target, gossip, script).can_grow:
                return gossip
    return options


def plan_to_join(
    target: Target, options: RunOptions, script: Script, workers: Sequence[int]
) -> CheckedRun:
    """Build the execution plan for running only the given `workers` of a run on this machine.

    If the same command was interrupted before, `-o` names a folder that has this run already.
    """
    out = options.out
    if out is None or not isdir(out) or not resuming.was_begun_here(out, workers[0]):
        return make_plan(target, options, script, scripts=True)
    plan = make_plan(target, replace(options, out=None), script, scripts=True)
    config = resuming.with_stored_method(out, plan.config)
    resuming.check_same_run(out, config)
    return replace(plan, config=config, topology=config.make_topology(), out=out, resumes=True)


def plan_to_resume(folder: Path, options: RunOptions) -> CheckedRun:
    """Return the plan that resumes the run in `folder`.

    Its configuration stays, except for the options `CHANGEABLE`.
    """
    kept = RunOptions(**{name: getattr(options, name) for name in CHANGEABLE})
    if len(kept.overrides()) != len(options.overrides()) or options.out:
        raise click.UsageError(
            "--resume uses the configuration and the folder of that run, so -n, --set, --seed, "
            "--averaging and -o cannot be given"
        )
    return execution.plan_to_resume(folder, options.overrides())


def execute_plan(
    plan: CheckedRun,
    engine: Engine,
    options: RunOptions,
    again: CommandFor = command_to_resume,
    first_worker: int = 0,
) -> int:
    """Execute the planned run, print its results, and return the exit code.

    `again` returns the command that continues an interrupted run, given its folder.
    """
    for notice in plan.unused_notices():
        click.echo(f"decent: warning: {notice}", err=True)
    monitor = partial(show_live_run, plan, options, first_worker=first_worker)
    result = execution.run_plan(plan, engine, monitor)
    interrupted = result.summary["interrupted"]
    if options.compare and not interrupted:
        result = _add_comparison(plan, result)
    print_summary(result.summary, result.folder, options.as_json, again)
    click.echo(_write_report_if_long(result), err=options.as_json)
    if interrupted:
        return 128 + (result.outcome.get("signal") or SIGINT)
    return 0 if result.ok else 1


def _add_comparison(plan: CheckedRun, result: Result) -> Result:
    with progress_line(make_console(stderr=True)) as tell:
        if not plan.config.script.is_set:
            tell("training alone, without communication, and with all-reduce")
        return execution.add_comparison(
            plan, result, lambda statuses: tell(f"each worker alone, {describe_statuses(statuses)}")
        )


def _write_report_if_long(result: Result) -> str:
    """Write the report of a run that took long enough, and return a line about it.

    An error here does not make the run fail.
    """
    command = f"decent report {shell.quote(str(result.folder))}"
    if not execution.took_long_enough_for_report(result):
        return f"for a report, run: {command}"
    try:
        return f"report: {execution.write_report(result)}"
    except (Exception, KeyboardInterrupt) as error:
        reason = f"the report could not be written ({describe_exception(error)})"
        return f"{reason}; to try again, run: {command}"


def _title_of_real_run(plan: CheckedRun, method: MethodNames) -> str:
    if not (is_default(method) and plan.is_real):
        return plan.title_with(method)
    return f"{plan.name} · {plan.describe_size()}"


class RunTitle:
    """Shows a run's title: above the live table in a terminal, or else as a line of the log.

    The arguments of a script's `Gossip` may change the method. So in a log, the line waits a little
    for the first worker to report, and is repeated if a later report differs from it.
    """

    def __init__(self, plan: CheckedRun, view: LiveView, console: Console) -> None:
        self._plan = plan
        self._view = view
        self._console = console
        self._printed = ""
        self._due_s = time.perf_counter() + (TITLE_WAIT_S if plan.config.script.is_set else 0.0)

    def update(self, statuses: Sequence[WorkerStatus], may_wait: bool) -> bool:
        """Put any method but the default in the title; return whether the title is visible."""
        method = next((each["method"] for each in statuses if "method" in each), None)
        if method is not None:
            self._view.title = _title_of_real_run(self._plan, method)
        if self._console.is_terminal:
            return True
        if method is None and may_wait and time.perf_counter() < self._due_s:
            return bool(self._printed)
        if self._view.title != self._printed:
            self._printed = self._view.title
            self._console.print(self._printed, soft_wrap=True)
        return True


@contextmanager
def show_live_run(
    plan: CheckedRun, options: RunOptions, folder: Path, first_worker: int = 0
) -> Iterator[Callable[..., None]]:
    """Show the run in `folder`: its progress, and what the workers print.

    That is the output of the `first_worker` if it runs a script, and of all with --tee. With
    --metrics-port the statuses are served too. Yields the function that takes each new status, and
    a note to show next to it.
    """
    workers = range(plan.topology.n if options.simulates else plan.config.places)
    printed = range(0)
    if options.tee:
        printed = workers
    elif plan.config.script.is_set:
        printed = workers if options.joins else range(first_worker, first_worker + 1)
    console = make_console(stderr=True)
    names = [plan.topology.name(me) for me in workers]
    view = LiveView(console, plan.title, names, folder=folder)
    if not options.simulates:
        method = planned_method(plan.config)
        view.is_plain = has_plain_view(method)
        view.title = _title_of_real_run(plan, method)
    is_single_guest = options.joins and options.workers == 1
    output = WorkerOutput(console, folder, printed, numbered=not is_single_guest)
    title = RunTitle(plan, view, console)
    with (
        serve_metrics(options.metrics_port) as update_metrics,
        output.offering_terminal(),
        view,
        output,
    ):

        def show(statuses: list[WorkerStatus], note: str = "") -> None:
            view.note = note
            is_shown = title.update(statuses, may_wait=not note)
            output.replace_lost_worker(statuses)
            output()
            view.open_lines = output.open_lines
            if is_shown:
                view(statuses)
            update_metrics(statuses)

        yield show


def print_summary(
    summary: Summary, folder: Path, as_json: bool, again: CommandFor = command_to_resume
) -> None:
    """Print the results of a run, and where its files are. With `as_json`, that is on stderr.

    `again` returns the command that continues an interrupted run, given its folder.
    """
    if as_json:
        print_result(summary, as_json)
    else:
        with DisplayGuard(make_console(stderr=True), "the table of results"):
            print_result(render_results(summary, make_console().width), as_json)
            if (answers := render_answers(folder)) is not None:
                print_result(answers, as_json)
    click.echo(err=as_json)
    with DisplayGuard(make_console(stderr=True), "the script's files"):
        if files := describe_script_files(folder) or describe_simulated_files(folder):
            click.echo(files, err=as_json)
    if summary["merge"] != "apart":
        merged = RunFolder(folder).merged
        click.echo(f"merged model: {merged if merged.exists() else 'none'}", err=as_json)
    if change := summary.get("changed_after_merge"):
        click.echo(CHANGED_AFTER_MERGE.format(percent=float(f"{100 * change:.2g}")), err=as_json)
    if summary["how_to_merge"]:
        click.echo(summary["how_to_merge"], err=as_json)
    click.echo(f"run folder: {folder}", err=as_json)
    if code := code_to_load(folder):
        click.echo(f"\nto load the result:\n\n{textwrap.indent(code, '    ')}\n", err=as_json)
    workers = RunFolder(folder).existing_workers()
    if summary["interrupted"] and any(any(each.checkpoints.glob("*.pt")) for each in workers):
        click.echo(f"go on with it: {shell.quote(*again(folder))}", err=as_json)
