"""The settings of a run: every key, its default, and the checks between keys.

    seed, workers, steps, batch_size
    [task]  [optimizer]  or  [script]    what is trained
    averaging                            over all workers, or in pairs
    [topology] [schedule] [dynamics] [merge]    who, when, how, into what
    [work]                               how it is divided, and when it ends
    [exchange]                           how values are encoded and sent
    [runtime]  [simulation]              real processes, or virtual time

Each key is declared here once: as a field with its type, its default and, in the string below it,
its description. The flags of the command line and the tables in docs/configuration.md are made from
these declarations (see `decent.cli.declarations`).

A `Config` is complete: `decent.config.averaging` fills in the method when it is created. It is
checked before anything starts.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import deepcopy
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from decent import compat
from decent import dynamics as _dynamics
from decent import merge as _merge
from decent import schedule as _schedule
from decent import topology as _topology
from decent.compat import configuration
from decent.config import averaging as _averaging
from decent.config import overrides as _overrides
from decent.config.averaging import AUTO, Keys
from decent.errors import ConfigError, TopologyError, closest_match
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic
from decent.inputs import finder, numbers, toml, validation
from decent.inputs import script as _script
from decent.inputs.numbers import Amount, Count, Fraction, Positive, Rate, Spread, Whole
from decent.inputs.script import Script

USUAL_RATE = 0.04
"""models that a worker sends per local step, unless the user or a short run asks for more"""
LEAST_MODELS = 16
"""models that a worker sends in the whole run, however short"""
OWN_OPTIMIZER = "own"
"""the name of the optimizer that the task creates"""
NAMED = ("task", "schedule", "dynamics", "merge", "optimizer", "method")
"""tables that have a name, and options next to it"""


class Strict(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A frozen struct that rejects unknown keys."""


class NamedChoice(Strict, frozen=True):
    """The choice of a schedule, a task or the like: its name and its options."""

    name: str
    options: dict[str, Any] = {}


class TaskTable(NamedChoice, frozen=True):
    """The model, its data and its loss."""

    name: str = "digits"
    """A built-in task (`decent tasks` lists them), or your own, written as package.module:attribute
    or path/to/file.py:attribute."""


class Optimizer(NamedChoice, frozen=True):
    """The optimizer of a task, and its options."""

    name: str = "own"
    """A class of torch.optim, such as "AdamW". "own": the task's own optimizer, with its settings
    except those that are set here."""


class TopologyTable(Strict, frozen=True):
    """Which workers exchange models, and how often."""

    name: str = "auto"
    """A family of graphs such as "ring", a topology that comes with decent such as "wan8", or a
    file (.toml, .graphml or .json). "auto": that of `averaging`."""
    rate: Positive | Literal["auto", "own"] = "auto"
    """Number of models that each worker sends per training step, on average. "auto": 0.04, and more
    in a short run, so that a worker sends 16 models in all. "own": use the rates in the topology's
    file."""
    models: Positive | None = None
    """Number of models that each worker sends in the whole run, on average. It replaces `rate` if
    it is set."""
    seed: Whole = 0
    """Seed for random families of graphs."""
    options: dict[str, Any] = {}


class ScheduleTable(NamedChoice, frozen=True):
    """When workers exchange models."""

    name: str = "auto"
    """The schedule: "continuous", "everyone", "poisson", "periodic", "one_peer", "window", "never",
    or your own. "auto": that of `averaging`."""


class DynamicsTable(NamedChoice, frozen=True):
    """How a gradient and an exchange change a worker's model."""

    name: str = "auto"
    """The method: "gossip", "a2cid2", "dadao", "scaffnew", "diloco", "noloco", "gasloc", or your
    own. "auto": that of `averaging`."""


class Method(NamedChoice, frozen=True):
    """How `decent simulate` carries out a run."""

    name: str = "network"
    """How to simulate the run. "network": model the links between the workers. "ideal": exchanges
    take no time, for thousands of workers. Or a round-based method to compare with, such as
    "dpsgd", which replaces schedule and dynamics."""
    rounds: Literal["static", "random_matching", "one_peer_exponential"] = "static"
    """Which workers average their models in each round of a round-based method. "static": all
    neighbours. "random_matching": random pairs. "one_peer_exponential": each worker with one other,
    whose distance doubles from round to round."""


class MergeTable(Strict, frozen=True):
    """How the workers' models become one at the end."""

    name: str = "mean"
    """How models are merged. "mean": the mean. "weighted": the mean, weighted by the number of
    samples. "apart": not at all, which needs the schedule "never". Or your own."""
    of: Literal["x", "rest"] = "x"
    """Which parameters of each worker are merged. "x": the current ones. "rest": those that they
    would approach without further gradients and exchanges."""
    norm_statistics: Literal["average", "recalibrate", "local"] = "recalibrate"
    """Running statistics of batch norm and instance norm. "recalibrate": measure them again with
    the merged model. "average": average them. "local": each worker keeps its own."""
    buffers: Literal["average", "local"] = "average"
    """Frozen parameters and all other floating-point buffers. "average": average them. "local":
    each worker keeps its own."""
    alone: bool = False
    """Let a worker that has reached no other one finish, and count it as merged. By default this is
    an error."""
    base: bool = False
    """Save the initial parameters as initial.safetensors, for `decent merge --base`."""
    options: dict[str, Any] = {}


class WorkTable(Strict, frozen=True):
    """How the work is divided among workers of different speeds, and when it ends."""

    shared: bool | Literal["auto"] = "auto"
    """Whether all workers end together: slow ones skip steps, and fast ones take more of an epoch.
    false: each makes all its steps. "auto": true unless they average in pairs."""
    data: Literal["auto", "same", "private"] = "auto"
    """Which data the workers have. "same": the same kind, so every sample counts alike. "private":
    each its own, so a slow worker's samples count more. "auto": "private" for a task, and if
    `decent.shard` finds that they differ."""
    batches: Literal["auto", "whole"] = "auto"
    """For a script without `Gossip`. "auto": workers divide the samples of each step if they can,
    and so end sooner. "whole": each takes whole batches of other samples, in the same time."""
    until: datetime | None = None
    """Date and time at which training ends at the latest, such as 2027-01-31T07:00:00."""


class ExchangeTable(Strict, frozen=True):
    """How the values of a model are encoded and sent."""

    codec: Literal["auto", "exact", "fp32", "bf16", "fp16", "int8", "topk"] = "auto"
    """Compression of the values that are sent. "exact": none. "fp32", "bf16", "fp16": fewer bits.
    "int8": 8-bit integers with a scale for each block. "topk": only the values that have changed
    most. "auto": that of `averaging`."""
    share: Fraction = 0.1
    """For the codec "topk": fraction of the values that is sent, above 0 and at most 1."""
    bits: Annotated[int, Meta(ge=0, le=8)] = 0
    """For the codec "topk": bits per value, from 2 to 8. 0: values are sent in full precision."""
    block: Count = 256
    """For the codec "int8": number of values that share a scale."""
    bandwidth: Rate | None = None
    """Limit on what a worker sends per second, such as "20Mbit" or "2.5MB". If it is not set, there
    is no limit."""
    clip: Amount = 0.0
    """Limit on the damage that a faulty worker can do. In pairs: the largest distance ‖xᵢ − xⱼ‖ by
    which one exchange moves two models towards each other. In a mean: a model that is k times as
    far from the previous mean has 1/k of its weight. 0: no limit."""
    max_open: Count = 4
    """Number of exchanges that a worker may have started and not completed. While there are as
    many, it skips further ones."""


class RuntimeTable(Strict, frozen=True):
    """How real processes run: threads, addresses, encryption, checkpoints and restarts."""

    threads: Count = 1
    """Number of CPU threads that torch uses in each worker."""
    device: str = "cpu"
    """Device on which tasks are trained, such as "cuda". Workers are distributed over several, such
    as "cuda:0,cuda:1". "auto": all GPUs, or the CPU if there are none."""
    transport: Literal["tcp", "ipc"] = "tcp"
    """Sockets between the workers. "tcp": network sockets. "ipc": Unix sockets, for workers on one
    machine."""
    host: str = "127.0.0.1"
    """Address on which workers listen, and at which other workers reach them."""
    announce: Annotated[str, Meta(pattern=r"^((\[[^\]]+\]|[^:/\s]+)(:\d{1,5})?)?$")] = ""
    """Address at which other networks reach this machine, such as that of its router: HOST, or
    HOST:PORT for its first worker, PORT + 1 for the next. By default it is found out."""
    machine: str = ""
    """Name by which the other machines show this one. By default its host name."""
    encrypt: bool = False
    """Whether to encrypt messages that stay on this machine too. Messages between machines are
    always encrypted."""
    insecure: bool = False
    """Turn off encryption, also between different machines. A configuration that does this needs
    the option --insecure as well."""
    keys: str | None = None
    """File or folder with the secret keys that belong to the public keys in the topology. If it is
    not set, each run makes new keys."""
    port: Whole = 0
    """Worker i listens on this port + i. 0: the system chooses free ports."""
    chunk_kib: Count | Literal["auto"] = "auto"
    """Size of the pieces in which a model is sent, in KiB. "auto": 128 between machines; on one
    machine a twentieth of the model, but from 512 to 4096."""
    shared_memory: bool = True
    """Whether workers on the same machine exchange models through shared memory."""
    start_s: Positive = 60.0
    """Seconds in which all workers have to appear at the start."""
    silent_s: Positive = 3.0
    """Seconds without a message after which a worker is not contacted until it is heard again."""
    dead_s: Positive = 15.0
    """Seconds without a message after which a worker counts as dead."""
    ledger: bool | Literal["auto"] = "auto"
    """Whether to write a ledger, so that an audit can account for every change to the models. true:
    of all values. "auto": of one value in sixteen, which costs less time. false: no ledger."""
    trace: bool = True
    """Whether each worker writes its events to trace.jsonl, of which it keeps at most 128 MiB."""
    tracker: Literal["tensorboard", "trackio", "wandb"] | None = None
    """Where to send metrics, in addition to metrics.jsonl: "tensorboard", "trackio" or "wandb"."""
    record: bool = False
    """Record the run, so that `decent dev replay` can repeat it exactly."""
    checkpoint_every: Whole = 0
    """Largest number of steps between two checkpoints, from which a run can be resumed. 0: no
    checkpoints."""
    checkpoint_s: Annotated[float, Meta(ge=0, le=1e12)] | None = None
    """Seconds between two further checkpoints; more for large ones, so that at most 2 MB are
    written per second. 0: none. If it is not set: 60 with --invite and `decent join`, else 0."""
    restarts: Whole = 0
    """How many times a failed worker is restarted."""
    min_workers: Count | None = None
    """Number of workers that are enough to start training, and to succeed if as many are merged. If
    it is not set, all are needed."""
    gpus_per_worker: Count = 1
    """Number of processes, each with its own GPU, in which a script trains one worker with
    DistributedDataParallel or FSDP."""
    ranks: bool = True
    """Whether to set RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE for scripts, as torchrun
    does."""


class SimulationTable(Strict, frozen=True):
    """How long steps and messages take in a simulation."""

    gradients: Literal["paced", "poisson"] = "paced"
    """When workers take steps. "paced": one after the other, at the worker's speed. "poisson": at
    random times, as in the papers."""
    momentum: Literal["achieved", "nominal"] = "achieved"
    """For the method "network": whether momentum depends on the "achieved" rates of exchanges, or
    on the "nominal" ones."""
    replicas: Count = 1
    """For the method "ideal" and convex tasks: number of independent runs, with the seeds `seed`,
    `seed` + 1, and so on. Results are means over them."""
    records: Count = 100
    """For the method "ideal": number of points on the curves."""
    device: str = "cpu"
    """For the method "ideal": device on which to compute, such as "cuda"."""
    step_s: Positive = 0.1
    """Average duration of a training step, in seconds."""
    step_spread: Spread = 0.0
    """How much the speed differs between workers: standard deviation of the logarithm of their step
    time."""
    step_jitter: Spread = 0.1
    """How much the step time of one worker varies: standard deviation of its logarithm."""
    latency_s: Annotated[float, Meta(ge=0, le=1e12)] = 0.01
    """Seconds that a message takes from one worker to another, unless the topology gives the
    link's latency."""
    bandwidth_mbps: Annotated[float, Meta(gt=0)] | None = None
    """Bandwidth of a link in Mbit/s, unless the topology gives it. If it is not set, there is no
    limit."""
    jitter: Spread = 0.0
    """How much the latency of a link varies, unless the topology gives it: standard deviation of
    its logarithm."""
    loss: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Fraction of the messages on a link that is lost, unless the topology gives it."""


class Config(Strict, frozen=True):
    """A complete run; its fields are the keys of a configuration. `load` creates one."""

    seed: Whole = 0
    """Seed for all random numbers."""
    workers: Annotated[int, Meta(ge=1, le=10_000_000)] | None = None
    """Number of workers. If it is not set: as many as the topology's file has, or 8. For a script,
    `decent launch` starts one for each GPU, or one, unless you name a graph."""
    steps: Whole = 1000
    """Number of training steps of the fastest worker."""
    batch_size: Count = 16
    """Number of samples in each batch of a worker."""
    init: Literal["common", "own"] = "common"
    """Initial parameters. "common": the same for all workers. "own": different for each worker."""
    averaging: Literal["all", "pairs"] | None = None
    """How workers average their models. "all": means over all workers. "pairs": exchanges between
    two neighbours. If it is not set: "pairs" if you name a graph, a rate, or a schedule or dynamics
    for pairs, and otherwise "all"."""
    defaulted: tuple[str, ...] = ()
    """Keys whose values are defaults, which another choice of `averaging` replaces. decent writes
    this list into the `config.toml` of a run."""
    task: TaskTable = TaskTable()
    optimizer: Optimizer | None = None
    script: Script = _script.NONE
    topology: TopologyTable = TopologyTable()
    schedule: ScheduleTable = ScheduleTable()
    dynamics: DynamicsTable = DynamicsTable()
    method: Method = Method()
    merge: MergeTable = MergeTable()
    work: WorkTable = WorkTable()
    exchange: ExchangeTable = ExchangeTable()
    runtime: RuntimeTable = RuntimeTable()
    simulation: SimulationTable = SimulationTable()

    def __post_init__(self) -> None:
        chosen = _averaging.complete(
            self._averaging_keys(), self.defaulted, self.workers, self.method.name
        )
        for name, value in self._fields_with(*chosen).items():
            msgspec.structs.force_setattr(self, name, value)
        if not (self.steps or self.script.is_set):
            message = "steps = 0 is only possible for a script"
            raise ConfigError(message, remedy="set steps = 1000", key="steps", value=0)
        if self.exchange.bandwidth is not None:
            numbers.parse_rate("exchange.bandwidth", self.exchange.bandwidth)
        sends_messages = self.method.name == "network"
        limits_messages = self.exchange.codec != "exact" or self.exchange.bandwidth is not None
        if limits_messages and not sends_messages:
            raise ConfigError(
                f"method = {self.method.name!r} sends no messages, so exchange.codec and "
                "exchange.bandwidth have no effect",
                remedy='remove them, or use method = "network"',
                key="method.name",
                value=self.method.name,
            )
        if self.runtime.port > 65_535 - (self.workers or 1):
            raise ConfigError(
                f"runtime.port = {self.runtime.port} leaves no port below 65536 for every worker",
                remedy="choose a lower port, or 0 for free ones",
                key="runtime.port",
                value=self.runtime.port,
            )
        if self.runtime.record:
            self._check_record()
        if self.runtime.encrypt and self.runtime.insecure:
            message = "runtime.encrypt and runtime.insecure are both true"
            raise ConfigError(
                message, remedy="remove one of them", key="runtime.insecure", value=True
            )

    def _averaging_keys(self) -> Keys:
        """Return the keys that say how workers average."""
        names = (*_averaging.TABLES, "exchange")
        tables = {name: msgspec.structs.asdict(getattr(self, name)) for name in names}
        return _averaging.keys_in({"averaging": self.averaging, **tables})

    def _fields_with(self, keys: Keys, defaulted: Collection[str]) -> dict[str, Any]:
        """Return the fields of this configuration that hold the complete `keys`."""
        tables: dict[str, dict[str, Any]] = {name: {} for name in _averaging.TABLES}
        for key, value in keys.items():
            table, _, option = key.partition(".")
            if table in tables:
                tables[table][option] = value
        graph = tables["topology"]
        schedule = tables["schedule"]
        dynamics = tables["dynamics"]
        return {
            "averaging": keys["averaging"],
            "defaulted": tuple(sorted(defaulted)),
            "topology": TopologyTable(
                name=graph.pop("name"),
                rate=graph.pop("rate", AUTO),
                models=graph.pop("models", None),
                seed=self.topology.seed,
                options=graph,
            ),
            "schedule": ScheduleTable(name=schedule.pop("name"), options=schedule),
            "dynamics": DynamicsTable(name=dynamics.pop("name"), options=dynamics),
            "exchange": msgspec.structs.replace(self.exchange, codec=keys["exchange.codec"]),
        }

    def with_arguments(self, arguments: Keys) -> Config:
        """Return this configuration as the `arguments` of a script's `Gossip` change it."""
        chosen = _averaging.with_arguments(self._averaging_keys(), self.defaulted, arguments)
        return msgspec.structs.replace(self, **self._fields_with(*chosen))

    def _check_record(self) -> None:
        """Raise ConfigError for settings that a recorded run cannot have."""
        table = self.runtime
        impossible = {
            "a script": self.script.is_set,
            "runtime.device": table.device != "cpu",
            "runtime.checkpoint_every": table.checkpoint_every,
            "runtime.restarts": table.restarts,
            "work.until": self.work.until,
            "work.shared = true": self.work.shared is True,
            "runtime.ledger = true": table.ledger is True,
        }
        for name, is_set in impossible.items():
            if is_set:
                raise ConfigError(
                    f"a run with {name} cannot be recorded",
                    remedy="record a task on the CPU, without checkpoints, restarts and ledger",
                    key="runtime.record",
                    value=True,
                )

    def make_topology(self, steps: int | None = None) -> _topology.Topology:
        """Return the graph with its rates. Raises TopologyError for another number of workers.

        `steps` is the number of local steps of a script, which the configuration does not know.
        """
        table = self.topology
        graph = _topology.get(table.name, self.workers, table.seed, **table.options)
        if self.workers not in (None, graph.n):
            raise TopologyError(
                f"workers = {self.workers}, but the topology {table.name} has {graph.n}",
                remedy=f"set workers = {graph.n}, or choose another topology",
            )
        if table.models is not None and not self.steps:
            remedy = "set steps, or topology.rate instead"
            raise ConfigError("topology.models needs the number of steps", remedy=remedy)
        rate = table.rate
        if table.models is not None:
            rate = table.models / self.steps
        elif rate == "auto":
            rate = max(USUAL_RATE, LEAST_MODELS / (steps or self.steps or math.inf))
        if rate == "own" or graph.n == 1:
            return graph
        return graph.with_models_per_worker(rate)

    def make_schedule(self) -> _schedule.Schedule:
        return _schedule.get(self.schedule.name, **self.schedule.options)

    def make_dynamics(self) -> _dynamics.Dynamics:
        return _dynamics.get(self.dynamics.name, **self.dynamics.options)

    def make_merge(self) -> _merge.Merge:
        return _merge.get(self.merge.name, **self.merge.options)

    @property
    def planned(self) -> int | None:
        """The number of local steps; None if it is unknown, as for some scripts."""
        return self.steps or None

    @property
    def shares_progress(self) -> bool:
        """True if all workers follow one progress, and so end together."""
        return self.shares_progress_with(self.averaging)

    def shares_progress_with(self, averaging: str | None) -> bool:
        """Return the same for a script that has chosen this `averaging`."""
        if self.work.shared == "auto":
            return averaging == "all" and not self.runtime.record
        return self.work.shared

    @property
    def apart(self) -> bool:
        """Whether workers are independent: no exchange, no merge."""
        return _merge.are_workers_independent(self.make_merge(), self.make_schedule())

    def running(self, script: Script) -> Config:
        """Return this configuration for a script; its number of steps is unknown."""
        return msgspec.structs.replace(self, script=script, steps=0)

    def check(self) -> None:
        """Raise InputError if a part cannot be built. This needs neither torch nor data."""
        graph = self.make_topology()
        dynamics = self.make_dynamics()
        if not getattr(dynamics, "needs_curvature", False):  # else the constants come from the task
            _dynamics.system_on(dynamics, graph)
        schedule = self.make_schedule()
        if self.averaging is not None and "averaging" not in self.defaulted:
            means = _schedule.averages_all(schedule)
            _averaging.check_schedule(self.averaging, self.schedule.name, means)
        if isinstance(schedule, _schedule.Continuous):
            _dynamics.check_continuous(graph, dynamics)
        _merge.are_workers_independent(self.make_merge(), schedule)
        if self.runtime.gpus_per_worker > 1 and not self.script.is_set:
            raise ConfigError(
                f"runtime.gpus_per_worker = {self.runtime.gpus_per_worker} needs a script",
                remedy="write a script that trains in DistributedDataParallel",
            )
        if self.method.name == "network":
            _merge.check_live(self.make_merge())
        if self.init == "own" and (self.merge.base or getattr(self.make_merge(), "based", False)):
            raise ConfigError(
                'this merge compares models with their common start, so init = "own" is impossible',
                remedy='set init = "common"',
            )

    def to_toml(self) -> str:
        """Return the complete configuration as TOML: enough to run it again."""
        return toml.dumps(
            compat.add_format_number(_script.without_unused_tables(msgspec.to_builtins(self)))
        )


Source = str | Path | tuple[str, str | Path] | Mapping[str, Any] | None
"""the name of a configuration that comes with decent, a TOML file, a name and a file that changes
it, or the tables of a file"""


def write_config(config: Config, folder: Path) -> None:
    """Write `config.toml` in a run folder, with its digest."""
    path = RunFolder(folder).config
    with digests.updating_digest(path):
        write_atomic(path, config.to_toml().encode())


def load(
    source: Source = None,
    overrides: Iterable[str] = (),
    script: Script = _script.NONE,
    task_options: Callable[[str], Collection[str]] | None = None,
    chosen_by_user: bool = True,
) -> Config:
    """Return the configuration in a `source`, or the defaults.

    `overrides` are `KEY=VALUE`, with dotted keys and values as in TOML; bare words are strings. If
    `task_options` is given, which returns the names of a task's options, these need no "task." in
    front. A `script` replaces the one in the file. A `source` that is not `chosen_by_user` does not
    decide how workers average: its method is used only if the overrides ask for that averaging.

    Raises ConfigError, which names the key.
    """
    data = _read_tables(source)
    settings = []
    for override in overrides:
        key, equals, value = override.partition("=")
        settings.append(configuration.present_key(key.strip()) + equals + value)
    if task_options is not None and not script.is_set:
        settings = _with_task(settings, data, task_options)
    _remove_replaced_defaults(data, _overrides.as_tables(settings), chosen_by_user)
    _overrides.apply(data, settings)
    if script.is_set:
        data["script"] = msgspec.to_builtins(script)
    return from_dict(_with_absolute_paths(data, Path()))


def _read_tables(source: Source) -> dict[str, Any]:
    """Return the tables of a `source`, in the present format and with absolute paths."""
    data: dict[str, Any]
    if source is None:
        return {}
    if isinstance(source, Mapping):
        data = compat.upgrade_data("configuration", deepcopy(dict(source)))
    elif isinstance(source, tuple):
        data, changes = map(_read_tables, source)
        _remove_replaced_defaults(data, changes, chosen_by_user=True)
        _overrides.apply(data, _overrides.as_settings(changes))
    else:
        path = finder.find_file("configuration", source, "launch", ConfigError)
        data = _with_absolute_paths(
            compat.upgrade_data("configuration", toml.read(path), path), path.parent
        )
        if path in finder.included_files("launch").values():  # the user has not set its keys
            data.setdefault("defaulted", [*_averaging.keys_in(data)])
    return data


def _remove_replaced_defaults(
    data: dict[str, Any], changes: Mapping[str, Any], chosen_by_user: bool
) -> None:
    """Remove the defaults in `data` if the tables `changes` choose the other averaging. The keys
    that they set are no defaults any more."""
    defaulted = data.get("defaulted")
    if not isinstance(defaulted, list | tuple) or not all(isinstance(k, str) for k in defaulted):
        return  # there are none, or the validation will say what is wrong
    changed = _averaging.keys_in(changes)
    wanted = changed.get("averaging")
    if not chosen_by_user:
        method = changes.get("method")
        name = method.get("name", "network") if isinstance(method, dict) else "network"
        wanted = _averaging.asked_for(changed, name) or "all"
    asking = _averaging.keys_in(data)
    if "topology.name" in defaulted:
        asking.pop("topology.name", None)
    is_other = wanted is not None and _averaging.asked_for(asking) not in (None, wanted)
    if is_other or _averaging.replaces_continuous(asking, changed):
        _overrides.remove(data, defaulted)
    data["defaulted"] = [key for key in defaulted if key not in changed]


def _with_task(
    settings: list[str], data: Mapping[str, Any], task_options: Callable[[str], Collection[str]]
) -> list[str]:
    """Return `settings` of `data` with "task." before each option of the task.

    A setting of the run has priority over an option with the same name. Raises ConfigError for an
    option that [optimizer] replaces, such as the learning rate.
    """
    known = {field.name for field in msgspec.structs.fields(Config)}
    tables = [re.split("[.=]", setting, maxsplit=1)[0].strip() for setting in settings]
    if known.issuperset(tables):
        return settings
    whole = deepcopy(dict(data))
    _overrides.apply(whole, settings)
    task = whole.get("task")
    name = task.get("name") if isinstance(task, dict) else task
    own = {*task_options(str(name or TaskTable().name))} - known
    optimizer = whole.get("optimizer")
    replaced = {*tables} & own & {*(optimizer if isinstance(optimizer, dict) else ())}
    for option in replaced:
        raise ConfigError(
            f"{option} can mean task.{option} or optimizer.{option}",
            remedy=f"write optimizer.{option}, which has priority in this run",
            key=option,
        )
    for table in {*tables} - known - own:
        near = closest_match(table, own | known)
        if near in own and not validation.find_keys(Config, table):
            raise ConfigError(f"unknown key {table}", remedy=f"did you mean {near}?", key=table)
    return [
        f"task.{setting}" if table in own else setting
        for table, setting in zip(tables, settings, strict=True)
    ]


def from_dict(data: dict[str, Any]) -> Config:
    """Return the configuration in nested tables, as a TOML parser returns them."""
    tables = compat.upgrade_data("configuration", data)
    return validation.convert(_script.with_steps_unknown(tables), Config)


def _with_absolute_paths(data: dict[str, Any], home: Path) -> dict[str, Any]:
    """Return `data` with absolute paths of the files that it names relative to `home`.

    A copy of the configuration in another folder then finds them too.
    """
    topology = data.get("topology")
    if isinstance(topology, str):
        data["topology"] = {"name": topology}
    for table, key in (("topology", "name"), ("script", "file")):
        inner = data.get(table)
        if not isinstance(inner, dict):
            continue
        file = inner.get(key)
        if isinstance(file, str) and (home / file).is_file():
            inner[key] = str((home / file).resolve())
    return data
