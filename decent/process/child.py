"""A worker's training process, from start to end.

`run` does a worker's part of a run, a task's training loop or a user's script, however the process
was started. `main` is a process that `decent launch` has started: its output goes to `log.txt`, and
its status to the supervisor over a pipe.
"""

import atexit
import contextlib
import gc
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from msgspec import structs

from decent.config import Config
from decent.errors import (
    ConfigError,
    DecentError,
    InputError,
    RuntimeFault,
    UnfitCheckpoint,
    UnknownLength,
    describe_exception,
)
from decent.files import streams, trials
from decent.files.run_folder import RunFolder
from decent.files.worker_log import LOG_VARIABLE, say
from decent.inputs import credentials, finder
from decent.inputs.script import IN_WORKER, Script
from decent.learning import Trainer
from decent.learning.held_out import compares_models
from decent.learning.step_timer import StepTimer
from decent.learning.task import complete_config
from decent.process import attaching, communicator_main, opened_files, reports
from decent.process.comparison import ModelComparison, own_held_out_loss
from decent.process.curve import CurveRecorder, MeasuredGossip, is_first_here
from decent.process.descendants import pass_world_to_children
from decent.process.environment import before_import_of_torch, set_environment
from decent.process.failure import cause_of_exit, describe_failure
from decent.process.input_warnings import collecting_warnings
from decent.process.launchers import replace_launchers
from decent.process.program import end_program, pose_as_main_process, run_main, show_error
from decent.process.ranks import running_other_ranks
from decent.process.terminal import pose_as_terminal
from decent.process.threads import WorkerThreads
from decent.runtime import world
from decent.runtime.shared import script_log
from decent.runtime.shared.assignment import WorkerAssignment
from decent.runtime.shared.processes import FAILED, INTERRUPTED, MISUSED
from decent.runtime.training_process import preparing, seeding
from decent.runtime.training_process.lifecycle import recorder, site_start
from decent.runtime.world import World
from decent.system import children, helper, jobs
from decent.system.files import BINARY, NO_LINKS
from decent.system.locks import FamilyLock

ROUND_BASED = "decent.real_rounds.training:training"
"""replaces `_local_steps` for a round-based method; it is in a folder above this one"""
LOG_LOCK_S = 30.0
"""how long to wait for an earlier process of this worker to end"""
NO_PROCESS_GROUP = "MASTER_ADDR expected", "process group has not been initialized"
"""parts of torch's errors in a script that takes this run for one of torchrun"""
SHOWN_EVERY = 10
"""steps between two distances to the optimum in the live view"""


def run(here: World) -> int:
    """Run this worker's script or task, report any error, and return the exit code.

    The reported type is empty if the error is not one of decent's.
    """
    threads = WorkerThreads(here)
    here = replace(here, wait_for_start=partial(_wait_for_start, here, threads))
    world.set_current(here)
    try:
        here.stop.install()  # a signal that came before arrives now
        try:
            with _reporting_errors(here):
                if here.config.script.is_set:
                    _run_script(here, threads)
                else:
                    train(here.config)
        finally:
            with _reporting_errors(here):
                end_program(here.stop)
    except KeyboardInterrupt:
        return INTERRUPTED
    except DecentError as error:
        return MISUSED if isinstance(error, InputError) else FAILED
    except Exception:
        return INTERRUPTED if here.stop.leave else FAILED  # a signal may cause any error
    return 0


def _wait_for_start(here: World, threads: WorkerThreads, meanwhile: Callable[[], object]) -> None:
    """Wait for the other workers, and leave threads to those that have joined on this machine."""
    here.wait_for_start(meanwhile)
    threads.update()


@contextlib.contextmanager
def _reporting_errors(here: World) -> Iterator[None]:
    """Print and report an error at once, because functions of `atexit` may print more, or crash."""
    try:
        yield
    except SystemExit as error:
        if error.code:
            _report_error(here, cause_of_exit(error))
        raise
    except Exception as error:
        _report_error(here, error)  # first, because the script's excepthook may exit
        is_fault = isinstance(error, DecentError) and not isinstance(error, InputError)
        if is_fault or isinstance(error, UnfitCheckpoint | UnknownLength):  # no line is to blame
            say(f"{type(error).__name__}: {error}")
        else:
            show_error(error)
        raise


def _report_error(here: World, error: BaseException) -> None:
    if isinstance(error, DecentError):
        report = type(error).__name__, str(error)
    else:
        log = RunFolder(here.folder).worker(here.me).log if here.folder else None
        report = "", describe_failure(error, log)
    with contextlib.suppress(RuntimeFault):  # the supervisor has ended
        here.report({"error": report, "error_class": type(error).__name__})


def train(config: Config) -> None:
    """Train the task of `config` as this process's worker: steps, one merge, evaluation, curve.

    If the task has held-out data, the models of all workers are compared on it.
    """
    me = world.here().me
    comparison = None
    with collecting_warnings() as notices:
        workers = config.make_topology().n
        config = complete_config(config, workers)
        world.set_current(replace(world.here(), config=config))
        training = _local_steps
        if config.method.name != "network":
            training = finder.load_object(ROUND_BASED, ConfigError)
        trainer = Trainer.of(config, me, workers)
        world.here().report({"doing": ""})
        if compares_models(trainer.task) and not config.apart:
            comparison = ModelComparison(trainer)
        with training(config, trainer) as (gossip, curve):
            if gossip.world.is_baseline:
                gossip.log(**own_held_out_loss(trainer, gossip.world.n))
                return
            curve.end(gossip.steps)
            ended_s = time.perf_counter()
            gossip.log(**trainer.evaluate())
            gossip.note(notices=notices)
            if comparison is not None:
                comparison.keep_own_model()
            gossip.merge(batches=trainer.batches(32), forward=trainer.task.loss)
            point_s = time.perf_counter() - ended_s  # a point also needs a test and a mean
            metrics = {} if comparison is None else comparison.compare(gossip)
            if me == min(gossip.merged_among):
                if not config.apart:
                    gossip.log(**(metrics or trainer.evaluate()))
                trainer.keep()
            gossip.add_notices(curve.write(gossip.merged_among, gossip.uncounted_mean, point_s))
        if not config.apart:
            _present_result(trainer, gossip.merged_among)


@contextlib.contextmanager
def _local_steps(
    config: Config, trainer: Trainer
) -> Iterator[tuple[MeasuredGossip, CurveRecorder]]:
    """Make all steps of `trainer`. Yield the open `Gossip`, before its merge, and the curve."""
    steps = trainer.plan(config.steps)
    gossip = MeasuredGossip(
        trainer.model,
        trainer.optimizer,
        steps=steps,
        samples=trainer.samples,
        batch_size=config.batch_size,
    )
    with gossip:
        gossip.keep(trainer=trainer)
        if not gossip.resumed:
            trainer.skip(gossip.steps)  # not 0 if it has taken over a neighbour's model
        curve = CurveRecorder(trainer, config, steps, gossip.sent_bytes, gossip.exchanges)
        curve.begin(gossip.steps, gossip.own_steps)
        timer = StepTimer(trainer.task, gossip.steps, steps)
        for step in gossip.range():
            trainer.steps = step
            loss = trainer.step()
            gossip.step(loss=loss)
            curve.after_step(gossip.steps, loss)
            if trainer.is_exact and step % SHOWN_EVERY == 0:
                gossip.show_distance(trainer.evaluate().get("distance"))
            timer.wait_after(gossip.steps)
        yield gossip, curve


def _present_result(trainer: Trainer, merged: list[int]) -> None:
    """Call the task's `present_result`, if this is the first merged worker of its machine."""
    here = world.here()
    writes = is_first_here(here, merged)
    if hasattr(trainer.task, "present_result") and here.folder is not None and writes:
        try:
            trainer.task.present_result(trainer.model, here.folder)
        except Exception as error:  # the model is saved, so the run has succeeded
            say(f"the result cannot be shown: {describe_exception(error)}")
        here.report({"doing": ""})


def _run_script(here: World, threads: WorkerThreads) -> None:
    """Run the script in all processes that train this worker together."""
    with running_other_ranks(here, _run_rank) if here.ranks > 1 else contextlib.nullcontext():
        _run_as_main(here, threads)


def _run_rank(index: int, assignment: WorkerAssignment) -> None:
    """Run the script in a further process of a worker."""
    _print_whole_lines()
    here = World(**assignment, rank=index + 1)
    world.set_current(here)
    try:
        _run_as_main(here, WorkerThreads(here))
    except SystemExit as error:
        raise cause_of_exit(error) from None  # rank 0 would learn only the exit code
    finally:
        end_program(here.stop)


def _run_as_main(here: World, threads: WorkerThreads) -> None:
    """Run the script with the environment variables and random numbers of this worker."""
    seeding.seed_script(here)
    pose_as_main_process()
    pose_as_terminal()
    _hide_secrets_in_output(here.config.script.arguments)
    if here.folder is not None and not here.rank:
        opened_files.log_opened_files(RunFolder(here.folder).worker(here.me).opened)
    preparing.replace_in_libraries()
    script_log.receiver = recorder.receive
    script = attaching.attach(here)
    if here.is_site:
        site_start.watch_loaders(here)
    set_environment(here, is_attached=script is not None)
    if script is not None:
        replace_launchers()
        atexit.register(script.turns.announce_script_ended)
    with _explaining_missing_group(here), attaching.retrying_with_other_parts(here, script):
        before_import_of_torch(here, threads.update)
        run_main(_program_of(here))


def _program_of(here: World) -> Script:
    script = here.config.script
    if here.folder is None or script.file is None or not here.is_trial:
        return script
    worker = RunFolder(here.folder).worker(here.me)
    return structs.replace(script, file=trials.script_to_run(worker, script.file))


def _hide_secrets_in_output(arguments: Sequence[str]) -> None:
    """Keep secret arguments out of the log, because many scripts print their arguments."""
    secrets = credentials.secrets_in_arguments(arguments)
    if secrets:
        for stream in (sys.stdout, sys.stderr):
            streams.transform_written_text(
                stream, partial(credentials.hide_known_secrets, secrets=secrets)
            )


@contextlib.contextmanager
def _explaining_missing_group(here: World) -> Iterator[None]:
    """Turn torch's error about a missing process group into a ConfigError with a remedy."""
    try:
        yield
    except ValueError as error:
        sees_ranks = here.config.runtime.ranks and here.ranks == 1
        if sees_ranks and any(part in str(error) for part in NO_PROCESS_GROUP):
            raise ConfigError(
                "the script uses a process group of torch.distributed because it has found RANK in "
                "its environment, but workers of decent have none",
                remedy="to hide RANK from it, use decent launch --set runtime.ranks=false",
            ) from error
        raise


# a process that the supervisor has started


def main(assignment: WorkerAssignment, pipe: Connection) -> None:
    """Run a worker that reports over `pipe`."""
    multiprocessing.set_start_method(None, force=True)  # the script may choose another
    jobs.hide_ranks()
    children.after_fork(gc.freeze)  # a loader's process would abort if it freed pinned memory
    folder = assignment["folder"]
    os.environ[IN_WORKER] = str(folder)  # so that `decent.run` refuses to start a run in it
    lock = _redirect_output(RunFolder(folder).worker(assignment["me"]).log)
    here = reports.with_supervisor_pipe(World(**assignment, lock=lock), pipe)
    if here.config.script.is_set and here.is_trial:
        workers = len(here.here or range(here.n))
        if limits := trials.isolate(folder, here.me, workers, here.config.script.file):
            say(limits)
            here.report({"in_copy": limits})
    if here.n > 1 and not here.config.apart:
        helper.fork_early(communicator_main.main)
    if here.config.script.is_set and here.ranks == 1:
        here = pass_world_to_children(here, assignment, pipe)
    sys.exit(run(here))


def _redirect_output(log: Path) -> FamilyLock:
    """Write all output of this process to `log`; return a lock on it.

    The lock is held by this process and by its communicator. So both processes that this worker had
    before have ended when this returns. Processes that the script has started may live on: they
    write to the log, but do not hold the lock.
    """
    log.parent.mkdir(parents=True, exist_ok=True)
    if log.is_symlink():  # the folder may come from anyone, and the link may lead to any file
        log.unlink()
    fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | NO_LINKS | BINARY, 0o666)
    lock = FamilyLock(log)
    if not lock.acquire(LOG_LOCK_S):
        raise RuntimeFault(f"an earlier process of this worker still runs, and writes to {log}")
    os.dup2(fd, 1)
    os.dup2(fd, 2)
    os.close(fd)
    os.environ[LOG_VARIABLE] = str(log)
    _print_whole_lines()
    return lock


def _print_whole_lines() -> None:
    """Write output line by line, so that lines of processes with the same log are not mixed.

    Python would write blocks of any length to a file, and with PYTHONUNBUFFERED single words.
    """
    sys.stdout = streams.open_text(1)
    sys.stderr = streams.open_text(2)
    sys.__stdout__ = sys.stdout  # type: ignore[assignment, misc]
