"""One run of a sweep: its configuration, what identifies it, and how it is carried out."""

import hashlib
import json
import os
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from decent import execution, simulation
from decent.config import overrides
from decent.errors import ConfigError, InputError, InputWarning, RuntimeFault
from decent.files.records import WorkerStatus
from decent.files.writing import read_stored, write_stored
from decent.inputs.trust import is_import_path
from decent.launcher import secret_arguments
from decent.runtime.shared.project import find_modules
from decent.sweep.code import digest_of, imported_code, installed_code

FINISHED = "finished.json"
NETWORK_COST = 4
"""roughly how much longer a step takes over a modelled network than in the other simulations"""


class Finished(msgspec.Struct):
    """The content of finished.json, the last file that a run of a sweep writes."""

    fault: str = ""
    """how the run has diverged, if it has"""
    notices: list[str] = []
    code: dict[str, str] = {}
    """the digests of the user's modules that were imported, by file"""


@dataclass(frozen=True)
class Trial:
    """A run of a sweep. Trials with the same `folder` have the same result."""

    label: str
    plan: execution.CheckedRun
    folder: str
    """relative to the folder of the sweep"""
    notices: list[str]
    """the warnings about its configuration"""

    def __str__(self) -> str:
        return f"{self.label}, seed {self.plan.config.seed}"

    @property
    def cost(self) -> int:
        """A guess of its duration, in arbitrary units."""
        config = self.plan.config
        factor = NETWORK_COST if config.method.name == "network" else 1
        return factor * config.steps * self.plan.topology.n

    def finished(self, out: Path) -> Finished | None:
        """Return how it has ended in the sweep's folder `out`, or None if it has not."""
        file = out / self.folder / FINISHED
        return read_stored(file, "sweep", Finished) if file.exists() else None


def plan_trial(
    label: str,
    base: str | None,
    arguments: Sequence[str],
    layers: Sequence[Mapping[str, Any]],
    seed: int,
) -> Trial:
    """Plan a run with `layers` of settings, of which the last has priority. Raises ConfigError.

    Keys that begin with a dash are options of the script `base`, and follow its `arguments`.
    """
    keys = {key for layer in layers for key in layer}
    if keys & {"seed", "simulation.replicas"}:
        remedy = "list the seeds at the top of the file: seeds = [1, 2, 3]"
        raise ConfigError(f"{label}: a run of a sweep cannot choose its seeds", remedy=remedy)
    options = {key: value for each in layers for key, value in each.items() if key.startswith("-")}
    settings = [{key: each[key] for key in each if key not in options} for each in layers]
    words = [
        *(word for each in settings for word in overrides.format_overrides(each)),
        f"seed={seed}",
    ]
    arguments = [*arguments, *_as_arguments(options)]
    try:
        with warnings.catch_warnings(record=True, action="always", category=InputWarning) as caught:
            plan = execution.make_plan(base, words, arguments=arguments, real=False)
            secret_arguments.reveal(plan.config)  # which stores them for the pool's processes
    except InputError as error:
        raise ConfigError(f"{label}: {error}") from None
    config = plan.config
    if config.simulation.replicas > 1:  # they would include the tuning seed
        raise ConfigError(f"{label}: a sweep needs simulation.replicas = 1", remedy="set that")
    if config.method.name == "network":  # only it writes these files
        off = {name: False for name in ("trace", "ledger") if f"runtime.{name}" not in keys}
        config = config.with_runtime(**off)
    tables = msgspec.to_builtins(config)
    named = [tables, *map(config.script.arguments_of, range(plan.topology.n if arguments else 0))]
    modules = find_modules(config).values() if config.script.is_set else ()
    files = sorted(map(digest_of, {*_files_named_in(named), *modules}))
    identity = json.dumps([installed_code(), tables, files], sort_keys=True)
    folder = f"runs/{hashlib.sha256(identity.encode()).hexdigest()[:16]}"
    return Trial(label, replace(plan, config=config), folder, _input_warnings(caught))


def _as_arguments(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the words of a script's options. A flag is true or false, and a list several values."""
    for option, value in options.items():
        if value is not False:
            yield option
        if not isinstance(value, bool):
            yield from map(str, value if isinstance(value, list) else [value])


def _input_warnings(caught: Sequence[warnings.WarningMessage]) -> list[str]:
    return [str(each.message) for each in caught if issubclass(each.category, InputWarning)]


def _files_named_in(value: Any) -> Iterator[Path]:
    """Yield the files that a configuration names: graphs, data, and the user's code."""
    if isinstance(value, dict | list | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _files_named_in(each)
    elif isinstance(value, str) and is_import_path(value):
        yield from _files_named_in(value.rpartition(":")[0])
    elif isinstance(value, str) and os.path.isfile(value):
        yield Path(value).resolve()


# in a process of the pool


class _Started(BaseException):
    """Ends a run that was only started to check it."""


def check_trial(trial: Trial, out: Path) -> None:
    """Start a run and drop it. This checks what needs torch: task, method and optimizer."""

    def stop(statuses: list[WorkerStatus]) -> None:
        raise _Started

    with suppress(_Started, RuntimeFault), warnings.catch_warnings(action="ignore"):
        simulation.simulate(trial.plan.config, on_status=stop)
    imported_code()  # before the user can change it


def run_trial(trial: Trial, out: Path) -> None:
    """Simulate a run from its start, and mark it as finished, also if it diverges."""
    folder = out / trial.folder
    if folder.exists():
        shutil.rmtree(folder)
    plan = replace(trial.plan, out=folder)
    finished = Finished()
    with warnings.catch_warnings(record=True, action="always", category=InputWarning) as caught:
        try:
            monitor = nullcontext(lambda statuses: None)
            summary = execution.run_plan(plan, plan.engine, lambda path: monitor).summary
        except RuntimeFault as fault:
            finished.fault = str(fault)
        else:
            if summary["interrupted"]:
                raise KeyboardInterrupt
            faults = [each["what"] for each in summary["faults"]]
            if faults and plan.has_processes and not any(e["steps"] for e in summary["workers"]):
                raise ConfigError(f"the script has failed before its first step: {faults[0]}")
            finished = Finished(faults[0] if faults else "", summary["notices"])
    finished.notices += _input_warnings(caught)
    finished.code = imported_code()
    write_stored(folder / FINISHED, msgspec.to_builtins(finished))
