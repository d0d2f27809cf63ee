"""Train each local worker alone, as a baseline that shows what joining the run has gained."""

import shutil
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from decent.config import Config, DynamicsTable, MergeTable, MethodTable
from decent.errors import DecentError
from decent.files.records import Figures, Outcome, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.launcher.supervisor import launch
from decent.system.terminal import print_notice

NO_METRIC = (
    "nothing is compared, because no metric of the merged model was logged. Call model.eval() "
    "and decent.log(accuracy=…) after the last step, or let the Trainer evaluate at the end"
)


def train_alone(
    config: Config,
    run: Path,
    together: Outcome,
    on_status: Callable[[list[WorkerStatus]], object] | None,
) -> tuple[dict[str, Figures], list[str]]:
    """Train each worker without peers, as a baseline; return metrics by worker id, and warnings.

    `together` is the outcome of their joint run in the folder `run`.
    """
    if not together["merged"]:
        return {}, [NO_METRIC]
    tell_once = cache(print_notice)

    def show(statuses: list[WorkerStatus]) -> None:
        for status in statuses:
            if "in_copy" in status:  # which is in a log that nobody follows
                tell_once(f"for --compare, {status['in_copy']}")
        if on_status is not None:
            on_status(statuses)

    try:
        config = _baseline_config(replace(config, seed=together["seed"]), together["wall_s"])
        here = _local_workers(together)
        outcome = launch(config, _make_baseline_folder(run), on_status=show, here=here)
    except (DecentError, OSError) as error:
        return {}, [f"the workers could not be trained alone: {error}"]
    return _baseline_metrics(outcome, together, skips_steps=config.work.until is not None)


def _baseline_config(config: Config, run_s: float) -> Config:
    """Return the configuration in which each worker trains on all of its own data, without peers.

    If the run had a deadline, the workers get as much time as it has taken, `run_s`.
    """
    until = None
    if config.work.until is not None:
        until = datetime.now().astimezone() + timedelta(seconds=run_s)
    return replace(
        config.without_exchanges(),
        dynamics=DynamicsTable(name="gossip"),
        method=MethodTable(),
        merge=MergeTable(name="apart"),
        work=replace(config.work, data="private", until=until),
        runtime=replace(config.runtime, tracker=None, record=False),
    )


def _make_baseline_folder(run: Path) -> Path:
    """Create and return an empty subfolder of `run` for the baseline that trains alone."""
    path = RunFolder(run).alone
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir()
    RunFolder(path).baseline.touch()
    return path


def _local_workers(outcome: Outcome) -> list[int]:
    here = [me for each in outcome.get("machines", []) if each["here"] for me in each["workers"]]
    return here or [result["id"] for result in outcome["results"]]


def _baseline_metrics(
    outcome: Outcome, together: Outcome, skips_steps: bool
) -> tuple[dict[str, Figures], list[str]]:
    """Return the metrics of each worker that has trained alone, and warnings about the others."""
    if outcome["interrupted"]:
        return {}, ["the training alone was interrupted, so nothing is compared"]
    made = {result["id"]: result.get("own_steps", 0) for result in together["results"]}
    results = {result["id"]: result for result in outcome["results"]}
    faults = {fault["worker"]: fault["what"] for fault in outcome["faults"]}
    metrics: dict[str, Figures] = {}
    warnings = []
    for me in _local_workers(together):
        result = results.get(me, {})
        own_steps = result.get("own_steps", 0)
        lacks_steps = own_steps < min(result.get("steps", 0), made.get(me, 0))
        if me in faults:
            warnings.append(f"worker {me} could not be trained alone: {faults[me]}")
        elif (lacks_steps and not skips_steps) or not own_steps:
            warnings.append(
                f"worker {me} was not trained alone from the first step, so it is not compared. "
                "For --compare, the script must not resume from its own checkpoints"
            )
        elif not result.get("metrics"):
            warnings.append(f"worker {me} has logged no metric alone, so it is not compared")
        else:
            metrics[str(me)] = dict(result["metrics"])
    return metrics, warnings
