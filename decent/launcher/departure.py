"""Ask workers of a run on this machine to leave it before its end, or to end it for all."""

import time
from collections.abc import Sequence
from pathlib import Path

from decent import config as configs
from decent.errors import ConfigError, RuntimeFault
from decent.files.reminders import reminding
from decent.files.run_folder import RunFolder
from decent.files.writing import is_locked, read_stored
from decent.runtime.shared.waiting import name_workers

POLL_S = 0.3
IF_STUCK = (
    "If this does not end, look into the workers' log.txt, and stop the run with Ctrl-C in its own "
    "terminal"
)


def _worker_states(folder: Path) -> dict[int, str]:
    """Return the state of each worker of this machine. Raises ConfigError if no run trains."""
    files = RunFolder(folder)
    if not (files.config.is_file() and is_locked(folder) and files.status.is_file()):
        raise ConfigError(f"{folder}: no run is active in this folder", remedy="check the path")
    statuses = read_stored(files.status, "status")["workers"]
    return {status["worker"]: status.get("state", "") for status in statuses}


def all_wait(folder: Path) -> bool:
    """Return whether all workers of this machine have ended their training, and wait for others."""
    return {*_worker_states(folder).values()} == {"merging"}


def ask_to_finish(folder: Path) -> None:
    """Ask the run in `folder` to finish training early, on all its machines.

    Raises ConfigError if no run is active there.
    """
    workers = _worker_states(folder)
    _check_not_round_based(configs.load(RunFolder(folder).config))
    for worker in workers:
        RunFolder(folder).worker(worker).finish.touch()


def _check_not_round_based(config: configs.Config) -> None:
    if config.method.name not in ("network", "ideal"):
        raise ConfigError(
            f"the round-based method {config.method.name} needs every worker in every round",
            remedy="let the run end, or stop it with Ctrl-C",
        )


def wait_for_end(folder: Path) -> Path | None:
    """Wait until the run has ended after `ask_to_finish`. Return its merged model, if any."""
    files = RunFolder(folder)
    text = f"waiting for all workers to complete their step, merge and end. {IF_STUCK}"
    try:
        with reminding(lambda: text):
            while is_locked(folder):
                time.sleep(POLL_S)
    finally:  # a request that no worker has seen must not end the resumed run
        for worker in files.existing_workers():
            worker.finish.unlink(missing_ok=True)
    return files.merged if files.merged.exists() else None


def ask_to_leave(folder: Path, workers: Sequence[int] = ()) -> list[int]:
    """Ask `workers`, by default all of this machine, to leave the run in `folder`. Return them.

    Raises ConfigError if that is not possible.
    """
    files = RunFolder(folder)
    here = [*_worker_states(folder)]
    config = configs.load(files.config)
    _check_not_round_based(config)
    if config.apart or config.runtime.gpus_per_worker > 1:
        raise ConfigError(
            "cannot leave a run whose workers train independently or use several GPUs each",
            remedy="stop the run with Ctrl-C, and continue it with decent launch --resume",
        )
    unknown = {*workers} - {*here}
    if unknown:
        raise ConfigError(
            f"{folder}: this machine does not run worker {min(unknown)}",
            remedy=f"choose from {', '.join(map(str, here))}",
        )
    leaving = sorted(workers or here)
    if len(leaving) == max(config.make_topology().n, len(files.existing_workers())):
        raise ConfigError(
            "cannot let all workers leave: none would remain to continue the run",
            remedy="give --place with some of them, or stop the run with Ctrl-C",
        )
    for worker in leaving:
        files.worker(worker).leave.touch()
    return leaving


def wait_until_left(folder: Path, workers: Sequence[int]) -> None:
    """Wait for `workers` after `ask_to_leave`. Raises RuntimeFault if the run ends before."""
    files = RunFolder(folder)

    def describe() -> str:
        staying = [each for each in workers if not files.worker(each).result.exists()]
        return f"waiting for {name_workers(staying)} to complete a step and leave. {IF_STUCK}"

    try:
        with reminding(describe):
            while not have_left(folder, workers):
                time.sleep(POLL_S)
    finally:  # after Ctrl-C, for example
        cancel_leave_request(folder, workers)


def cancel_leave_request(folder: Path, workers: Sequence[int]) -> None:
    """Cancel the request to leave the run, for the `workers` that have not yet acted on it."""
    for worker in workers:
        RunFolder(folder).worker(worker).leave.unlink(missing_ok=True)


def have_left(folder: Path, workers: Sequence[int]) -> bool:
    """Return whether these workers have left the run.

    Raises RuntimeFault if the run has ended before, so that they were merged or have failed.
    """
    results = [RunFolder(folder).worker(worker).result for worker in workers]
    ended = not is_locked(folder)  # first, as the last result may be written meanwhile
    ends = [read_stored(path, "result")["ended"] if path.exists() else "" for path in results]
    if all(end == "left" for end in ends):
        return True
    if ended:
        raise RuntimeFault(f"{folder}: the run has ended before all these workers could leave")
    return False
