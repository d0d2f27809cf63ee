"""The settings of a run: every key, its default, and the checks between keys.

    seed, workers, steps, batch_size
    [task]  [optimizer]  or  [script]    what is trained
    averaging                            the method, such as gossip or local SGD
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
from decent.config.averaging import AUTO, Averaging, Keys
from decent.errors import ConfigError, TopologyError, closest_match, did_you_mean
from decent.files import digests
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic
from decent.inputs import finder, numbers, toml, validation
from decent.inputs import script as _script
from decent.inputs.numbers import Amount, Count, Fraction, Positive, Rate, Spread, Whole
from decent.inputs.script import DRAWN_SEED, Script
from decent.inputs.trust import is_import_path
from decent.topology import varying
from decent.topology.healing import HEALING_FAMILIES

MAX_WORKERS = 65_535
"""workers of a run: as many as there are ports"""
PLACES = 128
"""workers at the same time to which a run can grow"""
USUAL_RATE = 0.04
"""models that a worker sends per local step, unless the user or a short run asks for more"""
LEAST_MODELS = 16
"""models that a worker sends in the whole run, however short"""
MOST_MODELS_ONCE = 60
"""models that a worker sends in a long run of "once", as in Zhu et al., arXiv 2507.06542"""
SIGN_RATE = 4.0
"""exchanges in one bit that a worker tries per step; those on a busy edge are skipped"""
OWN_OPTIMIZER = "own"
"""the name of the optimizer that the task creates"""
ROUNDS = ("static", "random_matching", "one_peer_exponential")
"""the built-in values of `method.rounds`"""
NAMED = ("task", "schedule", "dynamics", "merge", "optimizer", "method", "compressor")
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
    """A built-in task (see `decent tasks`), or your own."""


class Optimizer(NamedChoice, frozen=True):
    """The optimizer of a task, and its options."""

    name: str = "own"
    """A torch.optim class, such as "AdamW". "own" keeps the task's optimizer."""


class TopologyTable(Strict, frozen=True):
    """Which workers exchange models, and how often."""

    name: str = "auto"
    """A graph family such as "ring", an included topology such as "wan8", or a file: .toml,
    .graphml, .gml, .json, or an edge list or adjacency matrix (such as .csv, .npy or .mtx)."""
    rate: Positive | Literal["auto", "own"] = "auto"
    """Average number of models that a worker sends per step. "auto" is 0.04, but at least 16 models
    per run, and at most 60 for "once". For gossip in one bit it is as many as the links and
    processors carry, up to 4. "own" uses the topology file's rates. Round-based
    methods have no rate."""
    models: Positive | None = None
    """Average number of models that a worker sends per run. Overrides `rate`."""
    seed: Whole = 0
    """Seed for random graphs, and for the rounds "random_matching"."""
    options: dict[str, Any] = {}


class ScheduleTable(NamedChoice, frozen=True):
    """When workers exchange models."""

    name: str = "auto"
    """The schedule: "continuous", "everyone", "poisson", "periodic", "one_peer", "window", "never",
    or your own. Round-based methods have none."""


class DynamicsTable(NamedChoice, frozen=True):
    """How a gradient and an exchange change a worker's model."""

    name: str = "auto"
    """The update rule: "gossip", "a2cid2", "dadao", "scaffnew", "diloco", "noloco", "gasloc", or
    your own. Round-based methods have none."""


class MethodTable(NamedChoice, frozen=True):
    """A round-based method, or how `decent simulate` carries out a run."""

    name: str = "network"
    """A round-based method, such as "dpsgd" or your own. Otherwise "network" runs the `averaging`,
    and "ideal" simulates it with instant exchanges."""
    rounds: str = "static"
    """The graph of a round-based method that mixes with a matrix, such as "dpsgd": "static",
    "random_matching", "one_peer_exponential", or your own `Varying`. "sgp" has the third, unless
    you name a graph."""


class MergeTable(Strict, frozen=True):
    """How the workers' models become one at the end."""

    name: str = "mean"
    """The final merge: "mean", "weighted" by samples, or your own. "apart" skips the merge, and
    needs the schedule "never"."""
    of: Literal["x", "rest"] = "x"
    """Which parameters to merge: the current ones ("x"), or those at which momentum would come to
    "rest". Only for dynamics with momentum, such as "a2cid2"."""
    norm_statistics: Literal["average", "recalibrate", "local"] = "recalibrate"
    """What to do with batch and instance norm statistics: "recalibrate" them on the merged model,
    "average" them, or keep them "local"."""
    buffers: Literal["average", "local"] = "average"
    """Whether to "average" frozen parameters and other floating-point buffers, or keep them
    "local"."""
    alone: bool = False
    """Let a worker succeed even if it has reached no peer. Not for ideal and round-based
    methods."""
    base: bool = False
    """Save the initial parameters as initial.safetensors, for `decent merge --base`. Only in real
    runs."""
    options: dict[str, Any] = {}


class WorkTable(Strict, frozen=True):
    """How the work is divided among workers of different speeds, and when it ends."""

    shared: bool | Literal["auto"] = "auto"
    """Let slow workers do less, so that all finish together. "auto" is true unless `averaging` is
    "pairs". Not for ideal and round-based methods."""
    data: Literal["auto", "same", "private"] = "auto"
    """Whether workers have the "same" data or "private" data. "auto" is "private" for tasks, and if
    `decent.shard` finds different data. Not for ideal and round-based methods."""
    min_sites: Annotated[int, Meta(ge=0)] = 0
    """With private data, how many sites may go on while others are missing. 0 needs all."""
    missing_s: Positive = 600.0
    """Seconds for which sites with private data wait for a missing one, before the run fails."""
    batches: Literal["auto", "whole", "parts"] = "auto"
    """How an unchanged script's batches are divided. "auto" divides them unless that would change
    the result. "whole" never does. "parts" is like "auto", but ignores the script's sums."""
    until: datetime | None = None
    """Deadline for training, such as 2027-01-31T07:00:00."""
    loss: Literal["auto", "mean", "sum"] = "auto"
    """Whether the loss of an unchanged script is a "mean" or a "sum" over independent samples.
    "auto" measures that."""


class ExchangeTable(Strict, frozen=True):
    """How the values of a model are encoded and sent."""

    codec: Literal["auto", "exact", "fp32", "bf16", "fp16", "int8", "topk", "sign"] = "auto"
    """Compression: "exact" (none), "fp32", "bf16", "fp16", "int8", "topk", or "sign" (gossip in one
    bit). "auto" depends on `averaging`."""
    share: Fraction = 0.1
    """Fraction of the values that "topk" sends."""
    bits: Annotated[int, Meta(ge=0, le=8)] = 0
    """Bits per value for "topk", from 2 to 8. 0 means full precision. Not for round-based
    methods."""
    block: Count = 256
    """Number of values that share a scale in "int8"."""
    bandwidth: Rate | None = None
    """Upload limit per worker and second, such as "20Mbit" or "2.5MB". Headers do not count."""
    clip: Amount = 0.0
    """Clipping radius against faulty workers; 0 turns it off. It limits how far a pairwise exchange
    moves a model. Periodic means give less weight to models outside it. Not for ideal and
    round-based methods."""
    max_open: Count = 4
    """Maximum number of exchanges of whole models in flight per worker. Not for ideal and
    round-based methods."""
    wait: Annotated[float, Meta(ge=0, le=10)] | Literal["auto"] = "auto"
    """How long a step of "all" or "gossip" may wait for the peers' same step, on average and as a
    share of its own time. 0 never waits. "auto" waits where that pays, if workers divide the
    batches of an unchanged script. With 0, DADAO does not wait for its contacts either."""


class CompressorTable(NamedChoice, frozen=True):
    """A compressor of your own, in the place of the codec "sign"."""

    name: str = ""
    """An object with `encode` and `decode`, as "file.py:name"."""


class RuntimeTable(Strict, frozen=True):
    """How real processes run: threads, addresses, encryption, checkpoints and restarts."""

    threads: Count | Literal["auto"] = "auto"
    """Number of threads per worker. With "auto", the workers of a machine divide the threads that
    a script has alone, and a task has one."""
    device: str = "cpu"
    """Devices for tasks, such as "cuda" or "cuda:0,cuda:1". "auto" uses all GPUs, if there are
    any."""
    transport: Literal["tcp", "ipc"] = "tcp"
    """Socket type: "tcp", or "ipc" on one machine."""
    host: str = "127.0.0.1"
    """Address on which workers listen."""
    announce: Annotated[str, Meta(pattern=r"^((\[[^\]]+\]|[^:/\s]+)(:\d{1,5})?)?$")] = ""
    """Public address of this machine, as HOST or HOST:PORT. Further workers use the next ports. By
    default it is detected."""
    machine: str = ""
    """Display name of this machine. The default is its host name."""
    encrypt: bool = True
    """Encrypt messages within this machine too, so that its other users cannot join or read."""
    insecure: bool = False
    """Turn off all encryption. A configuration that sets this also needs --insecure."""
    keys: str | None = None
    """File or folder with the secret keys for the topology's public keys."""
    port: Whole = 0
    """Worker i listens on this port + i. 0 chooses free ports."""
    chunk_kib: Count | Literal["auto"] = "auto"
    """Size of the chunks in which a model is sent, in KiB. "auto" is 128 between machines."""
    shared_memory: bool = True
    """Use shared memory between workers on one machine."""
    start_s: Positive = 60.0
    """Seconds to wait for all workers at the start."""
    silent_s: Positive = 3.0
    """Seconds of silence before exchanges with a worker pause."""
    dead_s: Positive = 15.0
    """Seconds of silence before a worker counts as dead."""
    ledger: bool | Literal["auto"] = "auto"
    """Record updates for the audit. "auto" covers one value in sixteen, to save time."""
    trace: bool = True
    """Write events to trace.jsonl, up to 128 MiB per worker."""
    tracker: Literal["tensorboard", "trackio", "wandb"] | None = None
    """Also send metrics to "tensorboard", "trackio" or "wandb"."""
    record: bool = False
    """Record the run, so that `decent dev replay` can repeat it exactly."""
    checkpoint_every: Whole = 0
    """Maximum number of steps between checkpoints. 0 turns them off."""
    checkpoint_s: Annotated[float, Meta(ge=0, le=1e12)] | None = None
    """Seconds between timed checkpoints; large ones are written less often. The default is 60
    between machines, and otherwise 0 (off)."""
    restarts: Whole = 0
    """How many times a failed worker is restarted."""
    min_workers: Count | None = None
    """Number of workers needed to start and to succeed. The default is all."""
    gpus_per_worker: Count = 1
    """Number of GPUs that train as one worker, with DistributedDataParallel or FSDP."""
    ranks: bool = True
    """Set RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE, as torchrun does."""
    records: Whole | Literal["auto"] = "auto"
    """Number of points of a task's curve after its start; 0 turns it off. "auto" is 10, or fewer if
    the model is large or measuring is slow."""

    @property
    def fixed_threads(self) -> int:
        """The threads of a task, and the cores that a cluster is asked for: 1 for "auto"."""
        return 1 if self.threads == "auto" else self.threads


class SimulationTable(Strict, frozen=True):
    """How long steps and messages take in a simulation. A script has only the keys of links."""

    gradients: Literal["paced", "poisson"] = "paced"
    """When steps happen: at each worker's speed ("paced"), or at random times ("poisson")."""
    momentum: Literal["achieved", "nominal"] = "achieved"
    """Whether momentum follows the "achieved" or "nominal" exchange rates, in network
    simulations."""
    replicas: Count = 1
    """Number of seeds to average over, in ideal simulations of convex tasks."""
    records: Count | Literal["auto"] = "auto"
    """Number of points of the curve after its start. "auto" is 100; in network simulations it is
    10, or fewer if measuring is slow."""
    device: str = "cpu"
    """Device for ideal and round-based simulations. Those of the network need the CPU."""
    step_s: Positive = 0.1
    """Average seconds per training step."""
    step_spread: Spread = 0.0
    """Standard deviation of log step time between workers."""
    step_jitter: Spread = 0.1
    """Standard deviation of log step time within one worker, if steps are "paced"."""
    latency_s: Annotated[float, Meta(ge=0, le=1e12)] = 0.01
    """One-way latency of a link, in seconds. Like the next three keys, it is not for ideal
    simulations, and a topology file's own value comes first."""
    bandwidth_mbps: Annotated[float, Meta(gt=0)] | None = None
    """Bandwidth of a link, in Mbit/s."""
    jitter: Spread = 0.0
    """Standard deviation of a link's log latency."""
    loss: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """Fraction of messages that are lost."""
    churn: str | None = None
    """File with the times at which machines join and are lost. It sets the number of workers."""


class Config(Strict, frozen=True):
    """A complete run; its fields are the keys of a configuration. `load` creates one."""

    seed: Annotated[int, Meta(ge=-1, le=numbers.LARGEST_COUNT)] = 0
    """Seed for all random numbers. For a script the default is -1: each run draws its own."""
    workers: Annotated[int, Meta(ge=1, le=10_000_000)] | None = None
    """Number of workers. The default is the topology's size, or 8. A script without a topology gets
    one worker per GPU, or one without a GPU."""
    steps: Whole = 1000
    """Number of training steps of the fastest worker."""
    batch_size: Count = 16
    """Batch size of each worker. Convex tasks have exact gradients instead."""
    init: Literal["common", "own"] = "common"
    """Whether workers start from "common" parameters or from their "own"."""
    averaging: Averaging | None = None
    """The method: "all" (all-to-all), "gossip" in one bit, "local-sgd", "diloco", "once"
    (rare gossip and one final merge), or "pairs" of whole models. The default is "all", or "pairs"
    if you set a graph, a rate, or a pairwise schedule or dynamics."""
    defaulted: tuple[str, ...] = ()
    """Keys that the user did not set. decent writes this list itself."""
    task: TaskTable = TaskTable()
    optimizer: Optimizer | None = None
    script: Script = _script.NONE
    topology: TopologyTable = TopologyTable()
    schedule: ScheduleTable = ScheduleTable()
    dynamics: DynamicsTable = DynamicsTable()
    method: MethodTable = MethodTable()
    merge: MergeTable = MergeTable()
    work: WorkTable = WorkTable()
    exchange: ExchangeTable = ExchangeTable()
    runtime: RuntimeTable = RuntimeTable()
    simulation: SimulationTable = SimulationTable()
    compressor: CompressorTable | None = None

    def __post_init__(self) -> None:
        chosen = _averaging.fill_in_defaults(
            self._averaging_keys(), self.defaulted, self.workers, self.method.name
        )
        for name, value in self._fields_with(*chosen).items():
            msgspec.structs.force_setattr(self, name, value)
        if not (self.steps or self.script.is_set):
            message = "steps = 0 is only possible for a script"
            raise ConfigError(message, remedy="set steps = 1000", key="steps", value=0)
        if self.seed == DRAWN_SEED and not self.script.is_set:
            message = "seed = -1 is only possible for a script"
            raise ConfigError(message, remedy="give a seed of 0 or more", key="seed", value=-1)
        if self.compressor and self.exchange.codec != "sign":
            message = f'there is a compressor, and also exchange.codec = "{self.exchange.codec}"'
            raise ConfigError(message, remedy="remove one of them")
        rounds = self.method.rounds
        if rounds not in ROUNDS and not is_import_path(rounds):
            choices = f"choose one of {', '.join(ROUNDS)}, or {finder.FORMS}"
            raise ConfigError(
                f"method.rounds = {rounds!r} is no graph of rounds",
                remedy=did_you_mean(rounds, ROUNDS, choices),
                key="method.rounds",
                value=rounds,
            )
        if self.exchange.bandwidth is not None:
            numbers.parse_rate("exchange.bandwidth", self.exchange.bandwidth)
        limits_messages = self.exchange.codec != "exact" or self.exchange.bandwidth is not None
        if limits_messages and self.method.name == "ideal":
            raise ConfigError(
                f"method = {self.method.name!r} sends no messages, so exchange.codec and "
                "exchange.bandwidth have no effect",
                remedy='remove them, or use method = "network"',
                key="method.name",
                value=self.method.name,
            )
        if (self.workers or 1) > MAX_WORKERS:
            raise ConfigError(
                f"{self.workers:,} workers are too many for a run",
                remedy=f"use at most {MAX_WORKERS:,}",
                key="workers",
                value=self.workers,
            )
        if self.runtime.port > 65_535 - (self.workers or 1):
            raise ConfigError(
                f"runtime.port = {self.runtime.port} is too high to give each worker a port",
                remedy="choose a lower port, or 0 for free ones",
                key="runtime.port",
                value=self.runtime.port,
            )
        if self.runtime.record:
            self._check_record()

    def _averaging_keys(self) -> Keys:
        """Return the keys that say how workers average."""
        names = (*_averaging.TABLES, "exchange")
        tables = {name: msgspec.structs.asdict(getattr(self, name)) for name in names}
        return _averaging.averaging_settings_in(
            {"averaging": self.averaging, "compressor": self.compressor, **tables}
        )

    def _fields_with(self, keys: Keys, defaulted: Collection[str]) -> dict[str, Any]:
        """Convert the dotted averaging `keys` to values for the fields of `Config`."""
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
        """Return a copy with the arguments of a script's `Gossip(...)` applied."""
        keys = self._averaging_keys()
        chosen = _averaging.with_gossip_arguments(
            keys, self.defaulted, arguments, self.workers or 0
        )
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
        """Build the graph of workers. Raises TopologyError if its size differs from `workers`.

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
            rate = self._automatic_rate(steps or self.steps)
        if rate == "own" or graph.n == 1:
            return graph
        is_default = table.rate == "auto" or "topology.rate" in self.defaulted
        if self.dynamics.name == "dadao" and is_default and table.models is None:
            rate = max(rate, _rate_for_dadao(graph))
        return graph.with_models_per_worker(rate)

    def _automatic_rate(self, steps: int) -> float:
        """Return a worker's exchanges per step in a run of `steps` steps, which is 0 if unknown."""
        if self.exchange.codec == "sign":
            return SIGN_RATE
        if not steps:
            return USUAL_RATE
        rate = max(USUAL_RATE, LEAST_MODELS / steps)
        return min(rate, MOST_MODELS_ONCE / steps) if self.averaging == "once" else rate

    def make_rounds(self, topology: _topology.Topology) -> varying.Varying:
        """Return the mixing matrices that `method.rounds` names, for the workers of `topology`."""
        name = self.method.rounds
        if name == "static":
            return varying.static(topology)
        if name == "random_matching":
            return varying.random_matching(topology.n, self.topology.seed)
        if name == "one_peer_exponential":
            return varying.one_peer_exponential(topology.n)
        graph = finder.load_object(name, TopologyError, "method.rounds")
        if not isinstance(graph, varying.Varying):
            message = f"method.rounds = {name!r} is no time-varying graph"
            raise TopologyError(message, remedy="give a decent.topology.Varying(n, name, edges_of)")
        if graph.n != topology.n:
            message = f"workers = {topology.n}, but the graph {graph.name} has {graph.n}"
            raise TopologyError(message, remedy=f"set workers = {graph.n}")
        return graph

    def make_schedule(self) -> _schedule.Schedule:
        schedule = _schedule.get(self.schedule.name, **self.schedule.options)
        return _schedule.with_means(schedule) if self.averaging in _averaging.PERIODIC else schedule

    def make_dynamics(self) -> _dynamics.Dynamics:
        return _dynamics.get(self.dynamics.name, **self.dynamics.options)

    def make_merge(self) -> _merge.Merge:
        return _merge.get(self.merge.name, **self.merge.options)

    @property
    def planned(self) -> int | None:
        """The number of local steps; None if it is unknown, as for some scripts."""
        return self.steps or None

    @property
    def has_sites(self) -> bool:
        """Whether this is a run with `--private`, whose workers wait for each other's steps."""
        return self.work.data == "private" and self.method.name == "network"

    @property
    def shares_progress(self) -> bool:
        """Whether all workers end together: slow ones skip steps, or the others wait for them."""
        return self.shares_progress_with(self.averaging)

    def shares_progress_with(self, averaging: str | None) -> bool:
        """Return whether all workers finish together, if a script chooses this `averaging`."""
        if self.has_sites:
            return True
        if self.work.shared == "auto":
            return averaging not in ("pairs", None) and not self.runtime.record
        return self.work.shared

    @property
    def heals(self) -> bool:
        """Whether lost neighbours are replaced. A graph that the user has named never changes."""
        is_default = "topology.name" in self.defaulted and self.topology.name in HEALING_FAMILIES
        return is_default and self.method.name == "network" and self.schedule.name != "never"

    @property
    def can_wait(self) -> bool:
        """True for all-to-all averaging, and for gossip with its default schedule and rate."""
        own = self._averaging_keys().keys() - {*self.defaulted}
        has_times = any(key.startswith("schedule.") or key in _averaging.RATES for key in own)
        return self.schedule.name == "continuous" or (self.averaging == "gossip" and not has_times)

    @property
    def wait(self) -> float | None:
        """The share of a step that it may wait for its exchanges; None if the workers choose it."""
        if not self.can_wait:
            return 0.0
        return None if self.exchange.wait == "auto" else self.exchange.wait

    @property
    def keeps_ratio(self) -> bool:
        """Whether each step waits for its scheduled exchanges, to keep DADAO's exchange rate."""
        is_paced = self.simulation.momentum == "achieved"  # "nominal" has the clocks of the paper
        may_wait = self.exchange.wait != 0 and not self.has_sites
        return self.dynamics.name == "dadao" and may_wait and is_paced

    @property
    def can_grow(self) -> bool:
        """Whether more workers can join than the run begins with."""
        return self.heals and self.averaging == "gossip" and self.workers != 1

    @property
    def places(self) -> int:
        """How many worker numbers the run has."""
        workers = self.workers or self.make_topology().n
        return max(workers, PLACES) if self.can_grow else workers

    @property
    def apart(self) -> bool:
        """Whether workers are independent: no exchange, no merge."""
        return _merge.are_workers_independent(self.make_merge(), self.make_schedule())

    def with_runtime(self, **changes: Any) -> Config:
        """Return a copy with these keys of `runtime` changed."""
        runtime = msgspec.structs.replace(self.runtime, **changes)
        return msgspec.structs.replace(self, runtime=runtime)

    def with_private_data(self) -> Config:
        """Return a copy in which each worker has data of its own."""
        return msgspec.structs.replace(
            self, work=msgspec.structs.replace(self.work, data="private")
        )

    def without_exchanges(self) -> Config:
        """Return a copy in which workers do not communicate before the final merge."""
        exchange = self.exchange
        if exchange.codec == "sign":  # it would ask for gossip
            exchange = msgspec.structs.replace(exchange, codec="exact")
        return msgspec.structs.replace(
            self,
            averaging=None,
            schedule=ScheduleTable(name="never"),
            exchange=exchange,
            compressor=None,
            defaulted=(*self.defaulted, "schedule.name"),  # no script contradicts it
        )

    def running(self, script: Script) -> Config:
        """Return a copy that runs `script`, with an unknown number of steps."""
        return msgspec.structs.replace(self, script=script, steps=0)

    def check(self) -> None:
        """Raise InputError if the topology, schedule, dynamics or merge is invalid, or if they
        conflict. This needs neither torch nor data."""
        graph = self.make_topology()
        if is_import_path(self.method.rounds):
            self.make_rounds(graph).first_edges(self.steps)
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
            _merge.check_works_over_network(self.make_merge())
        if self.init == "own" and (self.merge.base or getattr(self.make_merge(), "based", False)):
            raise ConfigError(
                'this merge needs the same initial model at all workers, but init = "own"',
                remedy='set init = "common"',
            )

    def to_toml(self) -> str:
        """Return the complete configuration as TOML: enough to run it again."""
        tables = _script.without_unused_tables(msgspec.to_builtins(self))
        if self.script.is_set and self.simulation == SimulationTable():
            del tables["simulation"]
        return toml.dumps(compat.add_format_number(tables))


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
    """Load a configuration from a name, file or dictionary, and apply `overrides`.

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
        key = key.strip()
        if key in configuration.KEYS:  # its upgrade would give way to a value in the file
            raise ConfigError(f"there is no key {key}", remedy=f"set {configuration.KEYS[key]}")
        settings.append(key + equals + value)
    if task_options is not None and not script.is_set:
        settings = _with_task_prefix(settings, data, task_options)
    _remove_replaced_defaults(data, _overrides.parse_overrides(settings), chosen_by_user)
    _overrides.apply(data, settings)
    if script.is_set:
        data["script"] = msgspec.to_builtins(script)
    return from_dict(_with_absolute_paths(data, Path()))


def _rate_for_dadao(graph: _topology.Topology) -> float:
    """Return the models per worker and step with which χ₁χ₂ ≤ ½, as DADAO's proof assumes."""
    unit = graph.with_models_per_worker(1.0)
    product = unit.chi_1 * unit.chi_2
    return math.ceil(10 * math.sqrt(2 * product)) / 10 if product < math.inf else 0.0


def _read_tables(source: Source) -> dict[str, Any]:
    """Read `source` as nested dictionaries, upgrade old keys, and make paths absolute."""
    data: dict[str, Any]
    if source is None:
        return {}
    if isinstance(source, Mapping):
        data = compat.upgrade_data("configuration", deepcopy(dict(source)))
    elif isinstance(source, tuple):
        data, changes = map(_read_tables, source)
        _remove_replaced_defaults(data, changes, chosen_by_user=True)
        _overrides.apply(data, _overrides.format_overrides(changes))
    else:
        path = finder.find_file("configuration", source, "launch", ConfigError)
        data = _with_absolute_paths(
            compat.upgrade_data("configuration", toml.read(path), path), path.parent
        )
        if path in finder.included_files("launch").values():  # the user has not set its keys
            data.setdefault("defaulted", [*_averaging.averaging_settings_in(data)])
    return data


def _remove_replaced_defaults(
    data: dict[str, Any], changes: Mapping[str, Any], chosen_by_user: bool
) -> None:
    """Remove default values from `data` if `changes` select another averaging method. Keys that
    `changes` set no longer count as defaults."""
    defaulted = data.get("defaulted")
    if not isinstance(defaulted, list | tuple) or not all(isinstance(k, str) for k in defaulted):
        return  # there are none, or the validation will say what is wrong
    changed = _averaging.averaging_settings_in(changes)
    wanted = _averaging.named_averaging(changed)
    if not chosen_by_user:
        method = changes.get("method")
        name = method.get("name", "network") if isinstance(method, dict) else "network"
        wanted = _averaging.implied_averaging(changed, name) or "all"
    asking = _averaging.averaging_settings_in(data)
    if "topology.name" in defaulted:
        asking.pop("topology.name", None)
    fitting = (wanted,) if wanted in _averaging.METHODS else (None, wanted)
    is_other = wanted is not None and _averaging.implied_averaging(asking) not in fitting
    if is_other or _averaging.replaces_continuous(asking, changed):
        _overrides.remove_keys(data, defaulted)
    data["defaulted"] = [key for key in defaulted if key not in changed]


def _with_task_prefix(
    settings: list[str], data: Mapping[str, Any], task_options: Callable[[str], Collection[str]]
) -> list[str]:
    """Add the prefix "task." to each KEY=VALUE setting that names an option of the task.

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
            remedy=f"write optimizer.{option}, because this run uses that one",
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
    """Build and validate a `Config` from nested dictionaries, such as parsed TOML."""
    tables = compat.upgrade_data("configuration", data)
    has_rounds = isinstance(tables.get("method"), dict) and "rounds" in tables["method"]
    config = validation.convert(_script.with_defaults_of_script(tables), Config)
    has_graph = "topology.name" not in config.defaulted or "arcs" in config.method.options
    if config.method.name == "sgp" and not (has_rounds or has_graph):  # it gets that of its paper
        method = msgspec.structs.replace(config.method, rounds="one_peer_exponential")
        return msgspec.structs.replace(config, method=method)
    return config


def _with_absolute_paths(data: dict[str, Any], home: Path) -> dict[str, Any]:
    """Make the paths of files in `data` absolute, resolving them against `home`.

    A copy of the configuration in another folder then finds them too.
    """
    topology = data.get("topology")
    if isinstance(topology, str):
        data["topology"] = {"name": topology}
    paths = ("topology", "name"), ("script", "file"), ("simulation", "churn"), ("task", "file")
    for table, key in paths:
        inner = data.get(table)
        if not isinstance(inner, dict):
            continue
        file = inner.get(key)
        if isinstance(file, str) and (home / file).is_file():
            inner[key] = str((home / file).resolve())
    return data
