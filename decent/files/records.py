"""The records of a run: what workers report, what a run returns, and what its summary contains.

They are dictionaries with known keys, because programs index them, and files store them as JSON.
docs/files.md explains each key of `WorkerResult` and `Summary`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

Figures = Mapping[str, float | None]
"""measures by name; None if a value is unknown or not finite"""


class ModelLoss(TypedDict):
    """A model's held-out loss, overall and on each worker's data."""

    model: str
    """"initial", "merged", or "worker 3": a worker's own model before the merge"""
    loss: float | None
    of_workers: dict[str, float | None]


class HeldOut(TypedDict):
    """Models compared on the held-out data of all workers. Losses are means over predictions."""

    unit: str
    """the unit of the losses, such as nats per token"""
    predictions: dict[str, int]
    """worker → the number of its predictions, such as tokens"""
    models: list[ModelLoss]


class Fault(TypedDict):
    """A record of a failure or restart during a run.

    `worker` is None if it concerns the whole run. `at_s` is None if its time is unknown.
    """

    worker: int | None
    at_s: float | None
    what: str


def without_log_path(what: str) -> str:
    """Return the text of a fault without its "(see LOG)", which differs between workers."""
    return re.sub(r" \(see (?!.* \(see ).*log\.txt\)", "", what)


class MethodNames(TypedDict):
    """The names of a run's averaging mode, graph, schedule, update rule and codec."""

    averaging: str | None
    """a value of the key `averaging`; None if models are not averaged before the merge"""
    graph: str
    schedule: str
    dynamics: str
    codec: str
    every: NotRequired[float]
    """the steps between two means of "local-sgd" or "diloco\""""
    compressor: NotRequired[str]


class SpeedupEstimate(TypedDict):
    """A worker's training time with batches split among workers, and its estimated time alone."""

    took_s: float
    alone_s: float
    start_s: NotRequired[float]
    """the run's time until the first step; missing after a resume or an earlier training"""


class SamplesLeftOut(TypedDict):
    """The `share` of an unchanged script's samples that nobody took, from `first_step` on."""

    share: float
    first_step: int


class Waits(TypedDict):
    """How steps have waited for their exchanges (see `worker.step_wait`)."""

    steps: float
    """the share of the steps whose exchanges were complete before the next"""
    time: float
    """the time of the waits, divided by that of the steps"""
    expected: float
    """the shortest wait that the links and processors allow, as a share of a step"""


class Account(TypedDict):
    """The samples and time that a run has lost to slow or absent workers."""

    samples_left_out: SamplesLeftOut | None
    slowed_by: dict[str, float]
    """worker → the share of their time for which the others have waited for it"""
    cut_off_steps: dict[str, int]
    """worker → its steps without a living neighbour"""
    groups: int
    """the most that a named graph has fallen into"""
    members: list[tuple[float, int, int]]
    """the seconds, the run's step and the number of workers, whenever that number changed"""
    waits: NotRequired[Waits]
    means: NotRequired[tuple[int, int]]
    """the means over all workers that were completed, and that the schedule has asked for"""


class PartLimits(TypedDict, total=False):
    """The parts of a batch that a script can bear, as far as its failures have shown."""

    most: int
    """the samples of its first part, if memory is lacking"""
    ceiling: int
    """the most samples of any part"""
    first_pass: int
    """the number of the first pass over a loader that trains, counted from 1"""
    multiple: int
    """Each size has to be a multiple of this."""
    whole_because: str
    """why it can bear no part at all"""


class Status(TypedDict, total=False):
    """The state of a worker while it runs. Any key may be missing."""

    worker: int
    name: str
    state: str
    """waiting, starting, ready, training, leaving, merging, keeping, kept, done, left, dead or
    failed"""
    step: int
    """the run's step"""
    own_steps: int
    """the steps that this worker has made itself"""
    joined_after: int
    """the steps of the peer whose model it began with; `shared_steps` includes them"""
    steps_before: int
    """those of `own_steps` that earlier processes of this worker have made"""
    batch_size: int
    """0 if it is not known"""
    samples_trained: int
    """in `own_steps`; 0 if that is not known"""
    steps: int | None
    """the planned number of local steps"""
    epoch_end: int
    """the step at which the script's present pass over its data ends; 0 if that is not known"""
    loss: float | None
    exchanges: float
    models_sent: float
    bytes_sent: float
    bytes_received: float
    last_distance: float
    """the distance between this worker's model and a peer's, at their last exchange"""
    skipped: float
    silent: float
    """the number of neighbours that are silent or dead"""
    relays: float
    """the number of neighbours that are reached through a relay"""
    exchanged_at: dict[str, float]
    """neighbour → Unix time of the last exchange with it, or of the start of training"""
    shared_steps: float
    """local steps whose effect has reached other workers in exchanges"""
    waited_s: float
    speed: float
    """its samples in a second, divided by those of the fastest worker"""
    unfinished_s: dict[str, float | None]
    """neighbour that still trains → the time that it needs for its planned steps, if known"""
    parameters: int
    """the number of learnable parameters"""
    dtype: str
    """the dtype in which parameters are exchanged"""
    pid: int
    communicator: int
    """the process id of its communicator"""
    gossip: bool
    """whether it has created a `decent.Gossip`"""
    method: MethodNames
    phase: int
    """which training of its script this is, counted from 1"""
    error: tuple[str, str]
    """type and text of the error that has ended it"""
    sooner: SpeedupEstimate
    lost: dict[str, float]
    """a key of `decent.observe.sooner.LIMITS` → the share of the training's time that it costs"""
    limits: PartLimits
    """with which it has to start again"""
    changed_after_merge: float
    """as in `Summary`"""
    result: WorkerResult
    what: str
    """why the training of an expert has failed"""
    device: str
    doing: str
    """what takes long before or after the training, such as "loading a model"; empty if nothing
    does"""

    # an ideal simulation, which has one status for all workers
    time: float
    end: float
    events: int
    events_per_s: float
    measures: dict[str, float]


class WorkerResult(TypedDict, total=False):
    """The final report of a worker, `result.json`. Of a worker that has failed only `id`,
    `steps` and `ended` are known."""

    id: int
    ended: str
    phase: int
    """which training of its script this is; missing in the first"""
    method: MethodNames
    topology: TopologySummary
    """the graph, if the script has given one to `Gossip`"""
    planned: int | None
    steps: int
    """the run's step at which it has ended"""
    own_steps: int
    joined_after: int
    """the steps of the peer whose model it began with"""
    data_seen: float
    """the share of the data of `decent.shard` that the run has trained on"""
    data_planned: float
    """the fraction of the data that the planned steps of all workers cover"""
    data: list[int]
    """the samples that `decent.shard` has divided, and their fingerprint"""
    loss: float | None
    initial: dict[str, float]
    """the metrics that it has logged before its first step"""
    metrics: dict[str, float]
    measured_at: dict[str, int | None]
    """the step of each of `metrics` that is not of its last step; None if that is unknown"""
    merged: dict[str, float]
    merged_among: list[int]
    left_to: list[int]
    """the neighbours with which a worker that has left exchanged at last"""
    saved: bool
    unwritten: list[str]
    """files that could not be written"""
    weight: float
    unchanged: bool
    """its script has made many steps, and none has changed the parameters"""
    stale_since: int
    """the step whose parameters it has sent until the merge, if that is long before its end"""
    parameters: int
    buffers: dict[str, dict[str, Any]]
    stats: dict[str, Any]
    """the counters of `decent.worker.context.Stats`"""
    shared_steps: float
    """local steps whose effect has reached other workers; only for a worker that has failed"""
    checkpoints: dict[str, float] | None
    wait_ms: dict[str, float]
    notes: list[str]
    notices: list[str]
    """warnings about the user's input"""
    sooner: SpeedupEstimate
    lost: dict[str, float]
    samples_trained: int
    whole_because: str
    """why the workers have not divided the steps of a script without a Gossip"""
    samples_left_out: SamplesLeftOut
    waited_for: dict[str, float]
    """worker → the share of this one's time for which it has waited for that"""
    stopped_by_script: bool
    """such a script has ended its training by itself, perhaps before the `planned` steps"""
    changed_after_merge: float
    """as in `Summary`; the supervisor adds it, so result.json lacks it"""
    first_batch: str
    held_out: HeldOut
    arithmetic: dict[str, str]


class Outcome(TypedDict, total=False):
    """The outcome of a run, real or simulated: results, merged metrics and faults."""

    results: list[WorkerResult]
    merged: dict[str, float]
    """measures of the merged model"""
    merged_among: list[int]
    faults: list[Fault]
    wall_s: float
    interrupted: bool

    # real processes
    restarts: list[Fault]
    signal: int | None
    """the signal that has interrupted the run"""
    folder: str
    saved: list[int]
    """workers whose own model is in the run folder"""
    unwritten: list[str]
    """merged models that were not written"""
    machines: list[dict[str, Any]]
    """of a run on several machines; each is a `decent.files.machines.Machine`"""

    # simulations
    topology: TopologySummary
    """the graph and the traffic of a round-based method"""
    notices: list[str]
    """warnings about the user's input"""
    unused: list[str]
    """keys that a round-based method has not used; * stands for the rest of a key"""
    held_out: HeldOut
    buffers: dict[str, dict[str, Any]]
    virtual_s: float
    ideal: IdealSummary
    curve: list[dict[str, float]]


# summary.json


class Traffic(TypedDict):
    """Bytes of models that a worker has sent and received."""

    sent: float | None
    received: float | None


class Exchanges(TypedDict):
    """How many exchanges a worker has made."""

    started: float | None
    completed: float | None
    answered: float | None
    means: NotRequired[float | None]
    abandoned: float | None
    repeated: float | None
    damaged: float | None
    skipped: dict[str, int]


class WorkerSummary(TypedDict):
    """A worker's part of the summary."""

    id: int
    name: str
    alive: bool
    ended: str | None
    steps: int | None
    own_steps: NotRequired[int | None]
    """missing in files of earlier releases"""
    samples_trained: NotRequired[int]
    contribution: NotRequired[float | None]
    """see `decent.observe.contribution`; missing in files of earlier releases"""
    relayed: NotRequired[list[int]]
    """the workers that it has reached through a relay"""
    loss: float | None
    exchanges: Exchanges | None
    models_sent: float | None
    bytes: Traffic
    codec_error: float | None
    round_trips_s: Figures
    refused_keys: float | None
    mixed_share: float | None
    metrics: Figures
    measured_at: NotRequired[dict[str, int | None]]
    initial: NotRequired[Figures]
    merged: NotRequired[Figures]
    """its metrics before its first step and of the merged model, if it has logged any"""
    checkpoints: Figures | None
    wait_ms: Figures | None
    notes: list[str]


class TopologySummary(TypedDict):
    name: str
    family: str
    n: int
    edges: int
    chi_1: float | None
    chi_2: float | None
    models_per_step: float


class IdealSummary(TypedDict):
    """Event counts and final metrics in the summary of a simulation without a network model."""

    time: NotRequired[float]
    events: int
    events_per_s: float
    gradients: NotRequired[float]
    exchanges: NotRequired[float]
    replicas: NotRequired[int]
    last: Figures


class Summary(TypedDict):
    """The result of a run and what every worker did, `summary.json`."""

    decent: str
    environment: dict[str, str]
    seed: int
    steps: int | None
    task: str | None
    script: list[str] | None
    averaging: str | None
    method: str
    topology: TopologySummary
    schedule: str
    compressor: NotRequired[str]
    every: NotRequired[float]
    """as in `MethodNames`"""
    dynamics: str
    codec: str | None
    """None in files of earlier releases"""
    merge: str
    workers: list[WorkerSummary]
    machines: NotRequired[list[dict[str, Any]]]
    """only of a run on several machines"""
    local_mean: Figures
    merged: Figures
    merged_among: list[int]
    left_out: list[int]
    """the workers in `merged_among` whose own models did not count"""
    held_out: NotRequired[HeldOut | None]
    """missing in files of earlier releases"""
    account: NotRequired[Account]
    data_seen: NotRequired[float | None]
    """the least of the workers' figures; missing in files of earlier releases"""
    buffers: dict[str, dict[str, Any]]
    sooner: NotRequired[SpeedupEstimate]
    """of the first worker of this machine, if the steps were divided"""
    limited_by: NotRequired[list[str]]
    """what has limited the gain: keys of `decent.observe.sooner.LIMITS`"""
    changed_after_merge: NotRequired[float]
    """the relative distance from the merged model of the weights with which the script has ended"""
    virtual_s: NotRequired[float | None]
    ideal: NotRequired[IdealSummary | None]
    wall_s: float | None
    faults: list[Fault]
    notices: list[str]
    how_to_merge: str | None
    restarts: list[Fault]
    interrupted: bool
    compare: dict[str, dict[str, Any]] | None
