"""`decent dev replay`: repeat a recorded run in one process, and compare every bit."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from decent.cli import options

if TYPE_CHECKING:
    from decent.runtime.replay.replay import ReplayedWorker


@click.command(short_help="Repeat a recorded run exactly.")
@click.argument("run", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--worker",
    type=click.IntRange(min=0),
    default=0,
    metavar="I",
    help="The worker that --until and -o refer to.  [0]",
)
@click.option(
    "--until",
    metavar="MOMENT",
    help="Stop when that worker has made this many steps (120), or at a time of the run (3.5s).",
)
@options.output_file_option("Write that worker's model at this moment to a safetensors file.")
@options.trusted_code
def replay(run: Path, worker: int, until: str | None, out: Path | None) -> None:
    """Repeat the run in the folder DIR in this process, from what its workers recorded, and compare
    all messages and the final models bit by bit.

    Different kinds of processors round sums differently. On another kind than the run had, the
    messages have to be the same, and the models equal up to rounding.

    Exits with 0 if everything is the same, with 1 at the first difference, and with 2 if the run
    cannot be repeated. Only the version of decent that recorded a run can repeat it.

    \b
      decent launch digits --record -o run
      decent dev replay run
      decent dev replay run --worker 3 --until 120 -o then.safetensors
    """
    match = re.fullmatch(r"([1-9]\d*)|(\d+\.?\d*|\.\d+)s", until or "1")
    if match is None:
        raise click.UsageError(f"--until {until}: give a step such as 120, or a time such as 3.5s")
    if out is not None and until is None:
        final = f"{run}/workers/{worker}"
        raise click.UsageError(f"-o needs --until. The model at the end is in {final}")
    # Before numpy is imported: one thread, as in the run, adds numbers in the same order.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    from decent import config as configs
    from decent.files.outputs import check_file, explaining_write_errors
    from decent.files.run_folder import RunFolder
    from decent.launcher import resume
    from decent.observe.traces import check_run_folder
    from decent.runtime.replay.recording import check_versions

    if out is not None:
        check_file(out)
    check_run_folder(run)
    config = configs.load(RunFolder(run).config)
    check_versions(run)
    resume.check_trusted(run, config)
    from decent.model.model_file import save_model  # late: the checks above work without torch
    from decent.runtime.replay import replay as replaying

    steps, at_s = (float(each or "inf") for each in match.groups())
    moment = replaying.StopCondition(worker, steps, at_s) if until else None
    with options.busy_on_stderr("repeating the run"):
        workers = replaying.replay(run, config, moment)
    rounded = any(each.rounded or each.models for each in workers)
    result = "the same messages" if rounded else "the same to the bit"
    if moment is None:
        models = sum(1 for each in workers if each.same)
        exchanges = sum(each.worker.context.stats.started for each in workers)
        made = sum(each.training.trainer.steps for each in workers)
        click.echo(
            f"{result}: {made} steps and {exchanges} exchanges of {len(workers)} workers, and "
            f"{models} final models"
        )
    else:
        stopped = workers[worker]
        where = f"step {stopped.training.trainer.steps}, {stopped.now_s:.3f} s"
        click.echo(f"{result} until worker {worker} reached {where}")
    if rounded:
        click.echo(_explain_inexact_comparison(replaying.recorded_environments(run), workers))
    if out is not None:
        with explaining_write_errors(out):
            save_model(out, workers[worker].training.trainer.model)


def _explain_inexact_comparison(
    machines: list[dict[str, str]], workers: list[ReplayedWorker]
) -> str:
    text = "the recording does not say on which kind of processor it was made"
    if machines:
        names = "; ".join(", ".join(machine.values()) for machine in machines)
        text = f"the run was recorded on another kind of machine ({names})"
    text += ". Processors round sums differently, so values were compared up to rounding"
    if any(each.same for each in workers):
        largest = max(each.distance for each in workers)
        text += f"; the final models differ by {largest:.1e} of their norm"
    if rounding := max(each.rounding for each in workers):
        text += f", and a different rounding alone explains {rounding:.1e}"
    return text
