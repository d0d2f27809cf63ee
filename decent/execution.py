"""Carry out a complete run, for programs (`decent.run`) and for the command line.

A run is planned first: that checks all input, and writes nothing. Then it gets a folder, and an
engine trains the workers, as real processes or in a simulation. The folder contains

    config.toml     from the start
    status.json     while the run goes on, for `decent top`
    summary.json    at the end
    report.html     at the end of a run that took long enough

and what the engine writes. If the input turns out to be unusable, no folder is left.
"""

from __future__ import annotations

import os
import re
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from decent import config as configs
from decent import launcher, observe, simulation
from decent.config import Config, overrides
from decent.config.averaging import Averaging
from decent.config.objects import Graph, with_names
from decent.errors import ConfigError, DecentError, InputWarning, describe_exception
from decent.files import copies, digests
from decent.files.machines import read_machines
from decent.files.outputs import OutputFolder, check_folder, check_run_folder, new_folder
from decent.files.records import MethodNames, Outcome, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import warn_on_os_error, write_stored
from decent.inputs import deadline, finder, toml, trust
from decent.inputs.churn import read_churn
from decent.inputs.script import IN_WORKER, NONE, SUFFIXES, Script
from decent.launcher import alone, secret_arguments
from decent.launcher import resume as resuming
from decent.observe import harm
from decent.observe.formatting import format_count
from decent.observe.method import describe_method, planned_method
from decent.result import Result as Result
from decent.result import has_succeeded
from decent.schedule import Schedule, View
from decent.simulation import round_names, unused
from decent.topology import Topology
from decent.topology.families import FAMILIES, check_options_exist

if TYPE_CHECKING:
    from decent.learning.task import Task

DEFAULT = "digits"
"""the configuration of a run for which none is given, except for how its workers average"""
REPORT_AFTER_S = 100.0
"""A run of at least this length gets a report at its end. Drawing one takes about two seconds."""
STATUS_EVERY_S = 1.0
"""the time between two updates of status.json"""
OnStatus = Callable[[list[WorkerStatus]], object]
"""is called with the status of each worker, a few times a second"""
Engine = Callable[..., Outcome]
"""(config, folder, on_status=…) → the outcome, such as `launcher.launch`"""
Monitor = Callable[[Path], AbstractContextManager[OnStatus]]
"""(folder) → a context for the time of the training, which yields the function for each status"""


@dataclass(frozen=True)
class CheckedRun:
    """A run that has been checked and can start."""

    name: str
    config: Config
    topology: Topology
    out: Path | None = None
    """its folder; None: a new one, runs/NAME-TIME"""
    resumes: bool = False
    """whether the folder has the run already, which was interrupted"""
    keys_of_user: tuple[str, ...] = ()
    """the dotted keys that the user has set, and not an included configuration"""
    is_real: bool = True
    is_limited: bool = False
    """whether an invitation lets in only the planned number of workers"""

    @property
    def has_processes(self) -> bool:
        """Whether the workers are processes. Those of a script are, also in a simulation."""
        return self.is_real or self.config.script.is_set

    @property
    def engine(self) -> Engine:
        """The function that trains the workers."""
        return launcher.launch if self.has_processes else simulation.simulate

    def unused_notices(self, outcome: Outcome | None = None) -> list[str]:
        """Return the notice of the user's settings that have no effect, if there are any."""
        config = self.config
        keys = unused.unused_keys(config, self.topology, self.keys_of_user, self.is_real, outcome)
        return unused.notices(config, keys)

    @property
    def ideal(self) -> bool:
        """Whether this is an ideal simulation, in which exchanges take no time."""
        return self.config.method.name == "ideal"

    @property
    def title(self) -> str:
        """The first line of a run, such as "digits · 8 workers (graph: complete) · DiLoCo"."""
        return self.title_with(planned_method(self.config))

    def title_with(self, method: MethodNames) -> str:
        """Describe the run and its averaging `method` in one line, for the start of the output."""
        how = describe_method(method)
        name = self.name
        if self.has_processes and not self.is_real:
            name += ", simulated"
        return f"{name} · {self.describe_size()} (graph: {method['graph']}) · {how}"

    def describe_size(self) -> str:
        """Return a text such as "8 workers", "up to 8 workers" or "any number of workers"."""
        least = self.config.runtime.min_workers
        if self.config.can_grow and least == 1 and not self.is_limited:
            return "any number of workers"
        workers = format_count(self.topology.n, "worker")
        return f"up to {workers}" if self.is_real and least and least < self.topology.n else workers


def run(
    config: configs.Source | Config = None,
    out: str | Path | None = None,
    *,
    workers: int | None = None,
    settings: Mapping[str, Any] | Iterable[str] = (),
    arguments: Sequence[str] = (),
    private: bool = False,
    simulate: bool = False,
    compare: bool = False,
    resume: str | Path | None = None,
    on_status: OnStatus | None = None,
    averaging: Averaging | None = None,
    steps: int | None = None,
    task: str | Task | Callable[..., Task] | None = None,
    schedule: str | Schedule | type[Schedule] | Callable[[View], Iterator[Any]] | None = None,
    topology: str | Path | Graph | None = None,
) -> Result:
    """Train the workers of a run, as `decent launch` does, and return its result.

    `config` is the name or the file of a configuration, a pair of both, its tables, a `Config`, or
    the file of a script or notebook; by default the task "digits". A script gets the `arguments`,
    with each worker's number in the place of {worker}.
    `settings` change keys of the configuration: {"topology.rate": 0.1} or ["topology.rate=0.1"].
    `averaging`, `steps`, `task`, `schedule` and `topology` are such keys too. The last three may be
    names or objects, such as a class, a generator function and a graph or an adjacency matrix; so
    may a method, a compressor or an optimizer of torch.
    `private` makes each worker a site with data of its own, like `--private`.

    `out` is the folder for the results, which must be new or empty; by default runs/NAME-TIME.
    `simulate` models the links, like `decent simulate`. `compare` adds the results of other methods
    to the summary. `resume` is the folder of an interrupted run, which continues with its own
    configuration. `on_status` is called with the status of each worker, a few times a second; an
    exception in it ends the run.

    Nothing is printed, but settings without an effect are named in an InputWarning. A run that has
    failed returns its result too: see `Result.ok`. Raises InputError for unusable input, and then
    leaves no folder; and KeyboardInterrupt when an interrupted run has saved everything.
    """
    if IN_WORKER in os.environ:
        raise ConfigError(
            "decent.run() was called in a worker of a run",
            remedy="put the script or the task that workers run into a file of its own",
        )
    keywords: dict[str, Any] = {"averaging": averaging, "steps": steps, "task": task}
    keywords |= {"schedule": schedule, "topology": topology}
    settings = [*_settings_as_strings(keywords), *_settings_as_strings(settings)]
    if private:
        settings.append('work.data="private"')
    words = [*settings]
    if isinstance(config, Mapping):
        config = with_names(config)
    elif not isinstance(config, str | Path | tuple | Config | None):
        raise ConfigError(f"{config!r} is no configuration", remedy="give a task as task=…")
    if workers is not None:
        words.append(f"workers={workers}")
    real = not simulate
    if resume is None:
        plan = make_plan(config, words, arguments=arguments, out=out, real=real)
        engine = plan.engine
    elif config is None and out is None and not arguments:
        plan = plan_to_resume(Path(resume), settings if real else words)
        engine = plan.engine if real else simulation.simulate
        engine = partial(engine, resume=_prepare_resuming(plan, words, real, workers))
    else:
        raise ConfigError(
            "a resumed run keeps its own configuration and folder",
            remedy="leave out config, out and arguments",
        )
    if not isinstance(config, Mapping | Config):
        check_insecure(plan.config, confirmed=_runtime_settings(words).insecure)
    if compare:
        check_comparable(plan.config)
    for notice in plan.unused_notices():
        warnings.warn(notice, InputWarning, stacklevel=2)

    show = on_status or (lambda statuses: None)
    result = run_plan(plan, engine, lambda folder: nullcontext(show))
    if result.summary["interrupted"]:
        raise KeyboardInterrupt(f"the run in {result.folder} was interrupted")
    if compare:
        result = add_comparison(plan, result)
    if took_long_enough_for_report(result):
        try:
            write_report(result)
        except Exception as error:
            message = f"the report could not be written ({describe_exception(error)})"
            warnings.warn(message, stacklevel=2)
    return result


def _prepare_resuming(
    plan: CheckedRun, words: Iterable[str], real: bool, workers: int | None
) -> launcher.RunRecord | bool:
    """Check that a run can resume; return its saved state, or True for a simulation.

    Warns of damaged checkpoints.
    """
    assert plan.out is not None
    if not real:
        if not plan.ideal:
            message = f"{plan.out}: only ideal simulations have checkpoints"
            raise ConfigError(message, remedy="start the simulation again")
        return True
    found = launcher.prepare_resume(plan.out, _runtime_settings(words).restarts, workers=workers)
    for damage in found.damaged:
        warnings.warn(f"{damage}. The checkpoint before it is used", stacklevel=3)
    return found


def _settings_as_strings(settings: Mapping[str, Any] | Iterable[str]) -> list[str]:
    """Return the `settings` of `run` as KEY=VALUE."""
    if isinstance(settings, Mapping):
        return overrides.format_overrides(with_names(settings))
    return [settings] if isinstance(settings, str) else [*settings]


def _runtime_settings(words: Iterable[str]) -> configs.RuntimeTable:
    """Return the settings `runtime.…` given as KEY=VALUE, with defaults for all others."""
    return configs.load(None, [each for each in words if each.startswith("runtime.")]).runtime


# planning


def make_plan(
    source: configs.Source | Config,
    settings: Iterable[str] = (),
    script: Script = NONE,
    *,
    arguments: Sequence[str] = (),
    out: str | Path | None = None,
    real: bool = True,
    scripts: bool = True,
) -> CheckedRun:
    """Load and check a run's configuration or script, and return its plan. Nothing is written.

    `source` and `arguments` are as in `run`, `settings` are KEY=VALUE. `real` is false for a
    simulation, and `scripts` says whether the command can run a script.

    Raises InputError if the run is not possible.
    """
    if isinstance(source, str | Path) and Path(source).suffix in SUFFIXES:
        if isinstance(arguments, str):
            raise ConfigError("arguments is one text", remedy="give a list of words")
        script = Script(file=str(source), arguments=tuple(map(str, arguments)))
        source = None
    elif arguments:
        raise ConfigError("only a script takes arguments", remedy="give a script, SCRIPT.py")
    chosen_by_user = source is not None
    if source is None and not script.is_set:
        source = DEFAULT
    if isinstance(source, Config):
        source = toml.loads(source.to_toml())
    settings = [*settings]
    task_options = partial(_task_options, settings)
    config = configs.load(source, settings, script, task_options, chosen_by_user)
    included = _included_configuration(source)
    if real and included.method.name == "ideal":  # which only says how it is simulated
        settings.insert(0, "method.name=network")
        config = configs.load(source, settings, script, task_options, chosen_by_user)
    has_size = "workers" in unused.set_by_user(config, included)
    has_size = has_size or any(re.match(r"\s*workers\s*=", each) for each in settings)
    config = _with_varying_graph(config, has_size)
    keys_of_user = unused.set_by_user(config, included)
    if not has_size and "topology.name" in keys_of_user and config.topology.name not in FAMILIES:
        config = msgspec.structs.replace(config, workers=None)  # the graph's file has it
    has_processes = real or config.script.is_set
    if config.simulation.churn and not has_processes:
        workers = read_churn(Path(config.simulation.churn)).workers
        if "workers" in keys_of_user and config.workers != workers:
            message = f"workers = {config.workers}, but the trace has up to {workers} machines"
            raise ConfigError(message, remedy="leave out -n")
        config = configs.load(
            source, [*settings, f"workers={workers}"], script, task_options, chosen_by_user
        )
    if isinstance(source, tuple):
        source = source[-1]
    if has_processes:
        launcher.check_not_simulated(config)
        deadline.check_not_past(config.work.until)
    if config.script.is_set and not scripts:
        message = f"{' '.join(config.script.words)} is a script, which this command cannot run"
        raise ConfigError(message, remedy="use decent launch, or give a configuration or a name")
    config.script.check()
    if isinstance(source, str | Path) and Path(source).is_file():
        folder = RunFolder(Path(source).parent)
        if folder.identity.exists():  # a run folder, which may be somebody else's
            resuming.check_trusted(folder.path, config)
    config.check()
    check_options_exist(config.topology.options)  # which a graph's file ignores
    topology = config.make_topology()
    if out is not None:
        out = Path(out)
        check_folder(out)
    config = secret_arguments.hide(msgspec.structs.replace(config, workers=topology.n))
    name = _name_of_run(source, config)
    return CheckedRun(name, config, topology, out, keys_of_user=keys_of_user, is_real=real)


def _with_varying_graph(config: Config, has_size: bool) -> Config:
    """Move a time-varying graph that the user has given as the topology to `method.rounds`.

    That happens after all settings, so that it replaces other graphs and is replaced like them.
    Raises ConfigError if the method needs a fixed graph.
    """
    reference = config.topology.name
    if not (trust.is_import_path(reference) and trust.is_trusted(reference)):
        return config
    method = config.method
    if round_names.is_round_based(config) and round_names.graph_of_method(config):
        name = "ring"  # the method has its own graph, and the notice of unused settings says so
    elif round_names.is_round_based(config) and round_names.uses_rounds_key(config):
        name = "auto"
        method = msgspec.structs.replace(method, rounds=reference)
    else:
        raise ConfigError(
            "a time-varying graph needs a method that mixes with a matrix in each round",
            remedy='set method = "dpsgd", or give a fixed graph and a schedule that chooses peers',
        )
    graph = finder.load_object(reference, ConfigError, "topology")
    return msgspec.structs.replace(
        config,
        workers=config.workers if has_size else getattr(graph, "n", None),
        topology=msgspec.structs.replace(config.topology, name=name),
        method=method,
    )


def _included_configuration(source: configs.Source) -> Config:
    """Return the included configuration that `source` names, or else the defaults."""
    first = source[0] if isinstance(source, tuple) else source
    if isinstance(first, str | Path):
        path = finder.find_file("configuration", first, "launch", ConfigError)
        if path.resolve() in finder.included_files("launch").values():
            return configs.load(path.resolve())
    return Config()


def _name_of_run(source: configs.Source, config: Config) -> str:
    """Name a run after its script, its configuration or its task.

    An included configuration, such as "digits", does not lend its name to the user's own task.
    """
    if config.script.is_set:
        return config.script.name
    task = config.task.name.rpartition(":")[2]
    if not isinstance(source, str | Path) or source == DEFAULT:
        return task
    if trust.is_import_path(config.task.name) and source in finder.included_files("launch"):
        return task
    return Path(source).stem


def _task_options(settings: Sequence[str], name: str) -> Collection[str]:
    """Return the names of a task's options.

    Code of the user's own is only loaded if the user has typed its name in `settings`, because a
    configuration may come from somebody else.
    """
    if trust.is_import_path(name) and not any(name in setting for setting in settings):
        return ()
    from decent.learning.task import option_names  # late, because it needs torch

    return option_names(name)


def plan_to_resume(folder: Path, settings: Iterable[str] = ()) -> CheckedRun:
    """Return the plan that resumes the run in `folder`.

    Its configuration stays, except for `settings` of where and how the workers run.
    """
    settings = [*resuming.without_former_addresses(folder), *settings]
    stored = resuming.read_configuration(folder, settings)
    config = resuming.with_local_script(folder, stored)
    resuming.check_trusted(folder, config)
    if RunFolder(folder).identity.is_file():
        resuming.check_unchanged(folder, stored)
    deadline.check_not_past(config.work.until)
    config.script.check()
    config = secret_arguments.hide(config)
    return CheckedRun(folder.name, config, config.make_topology(), folder, resumes=True)


def check_insecure(config: Config, confirmed: bool) -> None:
    """Raise ConfigError if `config` turns off encryption, and the user has not `confirmed` it: the
    configuration may come from somebody else."""
    if config.runtime.insecure and not confirmed:
        message = "the configuration turns off encryption (runtime.insecure = true)"
        raise ConfigError(message, remedy="confirm it with --insecure or in the settings")


def check_comparable(config: Config) -> None:
    """Raise ConfigError if the run cannot be compared with other methods."""
    if config.apart:
        message = "--compare needs a merged model, but this run does not merge its workers"
        raise ConfigError(message, remedy='set merge = "mean"')


# from the folder to the summary


def run_plan(plan: CheckedRun, engine: Engine, monitor: Monitor) -> Result:
    """Execute a planned run with `engine`, the launcher or the simulator, and write its summary.

    Raises KeyboardInterrupt, and leaves no folder, if the run is interrupted before the first step.
    """
    with open_run_folder(plan) as (folder, record), monitor(folder.path) as show:

        def on_status(statuses: list[WorkerStatus]) -> None:
            record(statuses)
            show(statuses)

        outcome = engine(plan.config, folder.path, on_status=on_status)
        if outcome["interrupted"] and not folder.keep:
            raise KeyboardInterrupt
    result = _write_summary(plan, folder.path, outcome)
    RunFolder(folder.path).status.unlink(missing_ok=True)
    return result


@contextmanager
def open_run_folder(plan: CheckedRun) -> Iterator[tuple[OutputFolder, OnStatus]]:
    """Create the folder of a run, with its configuration, or open that of a run that resumes.

    Yields the folder, and a function that takes each new status of the workers: it writes
    status.json, and keeps the folder from the first step on, whatever happens afterwards.
    """
    folders: AbstractContextManager[OutputFolder]
    if plan.resumes and plan.out is not None:
        folders = nullcontext(OutputFolder(plan.out, keep=True))  # the engine locks it
    else:
        folders = new_folder(plan.out, plan.name)
    with folders as folder:
        if plan.has_processes:
            check_run_folder(folder.path)
            copies.restore_logs(folder.path)
        if not plan.resumes:
            configs.write_config(plan.config, folder.path)
        if plan.has_processes and not plan.is_real:
            RunFolder(folder.path).simulated.touch()
        file = RunFolder(folder.path).status
        due_s = 0.0

        def record(statuses: list[WorkerStatus]) -> None:
            nonlocal due_s
            folder.keep = folder.keep or any(each.get("step") for each in statuses)
            if time.perf_counter() > due_s:
                due_s = time.perf_counter() + STATUS_EVERY_S
                with warn_on_os_error(f"write {file}"):
                    write_stored(file, {"workers": statuses})

        yield folder, record


def _write_summary(
    plan: CheckedRun,
    folder: Path,
    outcome: Outcome,
    comparison: dict[str, dict[str, Any]] | None = None,
) -> Result:
    """Write the summary, and return the result. A summary that cannot be written is a fault."""
    comparison = (comparison or {}) | _ideal_simulation(plan, outcome) or None
    summary = observe.summarise(plan.config, plan.topology, outcome, comparison)
    summary["notices"][:0] = plan.unused_notices(outcome)
    if harmful := harm.find_harmful_machine(read_machines(folder)):
        summary["notices"].insert(0, harmful.describe())
    path = RunFolder(folder).summary
    try:
        with digests.updating_digest(path):
            write_stored(path, summary)
    except OSError as error:
        path.unlink(missing_ok=True)
        what = f"cannot write {path}: {error.strerror}"
        summary["faults"].append({"worker": None, "at_s": None, "what": what})
    ok = has_succeeded(summary, plan.config)
    return Result(folder, summary=summary, outcome=outcome, ok=ok)


def _ideal_simulation(plan: CheckedRun, outcome: Outcome) -> dict[str, dict[str, Any]]:
    """Return what a real run of DADAO would have reached if exchanges took no time."""
    config = plan.config
    is_dadao = config.dynamics.name == "dadao" and config.method.name == "network"
    has_optimum = "distance" in (outcome.get("merged") or {}) and not config.script.is_set
    if not (is_dadao and has_optimum and "virtual_s" not in outcome):
        return {}
    try:
        exact = configs.ExchangeTable(codec="exact")
        method = configs.MethodTable(name="ideal")
        ideal = msgspec.structs.replace(config, method=method, exchange=exact)
        curve = simulation.simulate(ideal)["curve"]
    except DecentError:  # such as for a schedule that reacts
        return {}
    if "distance" not in curve[-1]:  # the task has no objective, but a metric of that name
        return {}
    distances = [point["distance"] for point in curve]
    steps = [point["gradients"] for point in curve]
    last = {"distance": distances[-1]}
    return {"ideal": {"steps": steps, "distance": distances, "local_mean": last}}


def add_comparison(plan: CheckedRun, result: Result, on_status: OnStatus | None = None) -> Result:
    """Add baselines to the summary: one machine, no communication, and all-reduce.

    The last two are simulated, so they are left out for a script, and for data that are on other
    machines. `on_status` gets the statuses of real workers that train alone.
    """
    outcome = result.outcome
    is_script = plan.config.script.is_set
    has_own_data = is_script or bool(result.summary.get("held_out"))
    comparison = {}
    if not (is_script or (has_own_data and "machines" in outcome)):
        comparison = simulation.compare(plan.config)
    is_real = "folder" in outcome
    if has_own_data and is_real and outcome["merged_among"]:
        sites, notices = alone.train_alone(plan.config, result.folder, outcome, on_status)
        comparison["sites"] = sites
        outcome = outcome | {"notices": [*outcome.get("notices", []), *notices]}
    return _write_summary(plan, result.folder, outcome, comparison or None)


def took_long_enough_for_report(result: Result) -> bool:
    """Return whether the run gets a report: after REPORT_AFTER_S, or next to an ideal one."""
    has_ideal = "ideal" in (result.summary["compare"] or {})
    return has_ideal or (result.summary["wall_s"] or 0.0) >= REPORT_AFTER_S


def write_report(result: Result) -> Path:
    """Write the report of the run, and return its path."""
    from decent.observe import report  # late: it imports the audit

    path = RunFolder(result.folder).report
    report.write([result.folder], path)
    return path
