"""The records of a run: what workers report, what a run returns, and what its summary contains.

They are dictionaries with known keys, because programs index them, and files store them as JSON.
The tables of docs/files.md are made from their descriptions.
"""

import re
from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

Figures = Mapping[str, float | None]
"""measures by name; None if a value is unknown or not finite"""

EMPTY = "its data set is empty. Check the path of its data"
"""a value of `WorkerStatus.no_batch`"""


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


class FaultRecord(TypedDict):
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
    """the `share` of an unchanged script's samples that nobody took, from `first_step` on"""
    slowed_by: dict[str, float]
    """worker → the share of their time for which the others have waited for it"""
    cut_off_steps: dict[str, int]
    """worker → its steps without a living neighbour"""
    groups: int
    """the most that a named graph has fallen into"""
    members: list[tuple[float, int, int]]
    """the seconds, the run's step and the number of workers, whenever that number changed"""
    waits: NotRequired[Waits]
    """the share of `steps` that waited for their exchanges, and of the `time` that this added"""
    means: NotRequired[tuple[int, int]]
    """the means over all workers that were completed, and that the schedule has asked for"""
    factors: NotRequired[tuple[float, float]]
    """the share of the exchanges that were in low-rank factors, and their bits for a value"""
    unreached: NotRequired[list[int]]
    """workers of other machines that the merge went without, and that may still be running"""
    lost_steps: NotRequired[int]
    """steps that the model lacks, because the only workers that had them were lost"""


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
    needs_whole_card: bool
    """whether it has lacked memory while the exchange had arrays on its device"""
    variables: dict[str, str]
    """those that it sets for torch, which a new interpreter has to load with them"""
    repeats_fully: bool
    """whether it has to load and compute each step while it catches up"""
    copies_databases: bool
    """whether it writes to a large database (see `user_scripts.files`)"""
    needs_rank_zero: bool
    """whether it works only with the rank 0 (see `user_scripts.main_process`)"""


class WorkerStatus(TypedDict, total=False):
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
    catching_up: str
    """how far its script is, while that passes through earlier steps; otherwise empty"""
    loss: float | None
    exchanges: float
    models_sent: float
    bytes_sent: float
    bytes_received: float
    to_optimum: float | None
    """the squared distance, for a convex task"""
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
    mean_share: float
    """how much it has of a mean over all workers, such as the merge; 0 if none is arriving"""
    mean_left_s: float
    """until it has the rest"""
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
    in_copy: str
    """what a trial can change, if it runs in a copy of its folder"""
    no_batch: str
    """why a loader of a site has no batch, and the remedy"""
    error: tuple[str, str]
    """type and text of the error that has ended it"""
    error_class: str
    """the name of its class, also if it is not one of decent's errors"""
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
    name: str
    """in a simulation"""
    ended: str
    """how far it came: `training` (`merge()` was not called), `merging` (the merge did not
    complete), `merged`, `apart`, or `left` (`decent leave`)"""
    phase: int
    """which training of its script this is; missing in the first"""
    method: MethodNames
    """of a real worker: the `averaging`, `graph`, `schedule`, `dynamics` and `codec` that it has
    used"""
    topology: TopologySummary
    """the graph, if the script has given one to `Gossip`"""
    planned: int | None
    """planned local steps, if known (`Gossip(steps=…)`)"""
    steps: int
    own_steps: int
    joined_after: int
    """of a worker that joined late: the steps of the peer whose model it began with"""
    data_seen: float
    """the share of the data of `decent.shard` that the run has trained on"""
    data_planned: float
    """the fraction of the data that the planned steps of all workers cover"""
    data: list[int]
    """the samples that `decent.shard` has divided, and their fingerprint"""
    loss: float | None
    initial: dict[str, float]
    metrics: dict[str, float]
    measured_at: dict[str, int | None]
    merged: dict[str, float]
    merged_at: dict[str, int]
    """the steps of those that were last logged before the last step"""
    merged_among: list[int]
    """ids of the merged workers; empty before the merge"""
    left_to: list[int]
    """of a worker that has left: the neighbours with which it exchanged at last"""
    saved: bool
    """`true` if its own model is in its folder"""
    unwritten: list[str]
    """files that could not be written"""
    weight: float
    """the weight of its model in the merge, 0 if it was left out; missing before `merge()`"""
    unchanged: bool
    """`true` if its script never changed the parameters"""
    parameters: int
    """the number of learnable parameters"""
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
    """of a script without a `Gossip`: the share of its time for each cause in `limited_by`"""
    samples_trained: int
    site_samples: int
    """the size of a site's training set; 0 if that is not known"""
    has_privacy: bool
    """`true` under differential privacy: other machines then get no loss and no metric"""
    whole_because: str
    """why the workers have not divided the steps of a script without a Gossip"""
    samples_left_out: SamplesLeftOut
    waited_for: dict[str, float]
    """worker → the share of this one's time for which it has waited for that"""
    stopped_by_script: bool
    """such a script has ended its training by itself, perhaps before the `planned` steps"""
    changed_after_merge: float
    """as in the summary; the supervisor adds it, so result.json lacks it"""
    first_batch: str
    """a digest of its first batch"""
    held_out: HeldOut
    arithmetic: dict[str, str]
    """with `--record`: the processor, the instructions that torch uses, and the versions of torch
    and NumPy. The last bits of sums depend on them"""


class Outcome(TypedDict, total=False):
    """The outcome of a run, real or simulated: results, merged metrics and faults."""

    results: list[WorkerResult]
    merged: dict[str, float]
    """measures of the merged model"""
    merged_among: list[int]
    faults: list[FaultRecord]
    wall_s: float
    interrupted: bool

    # real processes
    seed: int
    restarts: list[FaultRecord]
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
    lost_machines: list[WorkerResult]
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


class ExchangeCounts(TypedDict):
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
    """its number"""
    name: str
    """its name in the topology, or its number"""
    alive: bool
    """whether it reached the end"""
    ended: str | None
    """how far it came: `training`, `merging`, `merged`, `apart` or `left`, as in `result.json`;
    `unsaid`: it left no `result.json`; `none`: it created no `decent.Gossip`"""
    steps: int | None
    """the run's step at which it ended"""
    own_steps: NotRequired[int | None]
    """the steps that it has made itself"""
    samples_trained: NotRequired[int]
    """the samples in its steps, if they are known"""
    contribution: NotRequired[float | None]
    """share of its steps whose effect has reached other workers: 1 if it was merged with others,
    otherwise the steps before its last complete exchange, or mean over all workers, divided by all
    steps. 0 if it exchanged with no worker; `null` if unknown"""
    relayed: NotRequired[list[int]]
    """the workers that it has reached through a relay"""
    loss: float | None
    """the last reported training loss"""
    exchanges: ExchangeCounts | None
    """`started` here, `completed` of those, `answered` for peers, `means` over all workers (rounds,
    if they are continuous), `abandoned`, `repeated` (chunks requested again), `damaged` (payloads
    with a wrong checksum), and `skipped` contacts by reason"""
    models_sent: float | None
    """complete models; both ends of an exchange send one. Repeated chunks only count in `bytes`"""
    bytes: Traffic
    """`sent` and `received`: encoded payloads without headers, through sockets or memory"""
    codec_error: float | None
    """‖decoded − value‖ / ‖value‖ over everything encoded for exchanges here; with `topk`, the
    difference from what the peer knows. 0 for lossless codecs"""
    round_trips_s: Figures
    """for each neighbour, the mean round trip of the last heartbeats, including queues"""
    refused_keys: float | None
    """refused connections: without a key of the run, with another worker's key, or broken off
    during the handshake"""
    mixed_share: float | None
    """share of the exchanged values that were mixed in; 1 unless an exchange was cut short, `null`
    if the size of the model is unknown"""
    metrics: Figures
    """the task's metrics of its own model before the merge, or what the script logged"""
    measured_at: NotRequired[dict[str, int | None]]
    """for each metric that was not logged at the last step, the step at which it was. It is `null`
    if that is unknown: the metric is from before a resume, or the script changed the model after
    the merge. The key is missing if all metrics are of the last step"""
    initial: NotRequired[Figures]
    """what it has logged before its first step, if anything"""
    merged: NotRequired[Figures]
    """what it has logged of the merged model, if anything"""
    checkpoints: Figures | None
    """`taken` since the run started or resumed, and how long training stopped for one: `median_ms`,
    `max_ms`; `null` without checkpoints"""
    wait_ms: Figures | None
    """how long the host spent on the exchange's arithmetic after a step: `median`, `max` and
    `total`, in milliseconds"""
    notes: list[str]
    """remarks on the parameters, such as optimizers that were not given to `Gossip`"""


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
    """the version"""
    environment: dict[str, str]
    """versions of `python`, `torch` and `numpy`, and the `machine` that wrote the summary"""
    seed: int
    """from the configuration"""
    steps: int | None
    """from the configuration"""
    task: str | None
    """its name; `null` for a script"""
    script: list[str] | None
    """the script and its arguments; `null` for a task"""
    averaging: str | None
    """the method; `null` with the schedule `never`"""
    method: str
    """`"network"` for real processes and the network simulation, `"ideal"`, or the name of a
    round-based method"""
    topology: TopologySummary
    """the graph that was used: `name`, `family`, `n`, `edges` (how many), `chi_1`, `chi_2` (`null`
    above 2,000 workers), and `models_per_step`, the planned rate of pairs. For a round-based method
    the χ's are `null`, and `models_per_step` is what was sent"""
    schedule: str
    """the one that was used, also if the script has chosen it; `rounds` for a round-based method"""
    compressor: NotRequired[str]
    """the name of a user's compressor"""
    every: NotRequired[float]
    """the steps between two means of `local-sgd` or `diloco`"""
    dynamics: str
    """the one that was used, or the name of a round-based method"""
    codec: str | None
    """the one that was used"""
    merge: str
    """its name"""
    workers: list[WorkerSummary]
    """one entry for each worker"""
    lost_machines: NotRequired[list[WorkerSummary]]
    """with `--churn`, one such entry for each machine that was removed"""
    machines: NotRequired[list[dict[str, Any]]]
    """only on several machines, one `decent.files.machines.Machine` for each: its `name`,
    `workers`, `state` and `visits`, and its steps and speed"""
    local_mean: Figures
    """the metrics of the workers' own models before the merge, averaged over the workers"""
    merged: Figures
    """the same metrics of the merged model"""
    measured_by: NotRequired[list[int]]
    """with `--private`, the sites whose mean is in `merged`; weighted by their training samples if
    all of these are known"""
    merged_among: list[int]
    """ids of the workers that were merged"""
    left_out: list[int]
    """those of them whose own models did not count"""
    held_out: NotRequired[HeldOut | None]
    """of a task that compares models on the held-out data of all workers, such as `finetune`: the
    `unit` of the loss, `predictions`, how many each worker has, and `models`, each with its mean
    `loss` on all data and on those `of_workers`; otherwise `null`. The models are `initial`,
    `worker 0` and so on (before the merge), and `merged`"""
    account: NotRequired[Account]
    """what slow or absent workers have cost, with the keys of `Account`"""
    data_seen: NotRequired[float | None]
    """the share of the data of `decent.shard` that the run has trained on, the least of all
    workers; `null` if it is not known"""
    buffers: dict[str, dict[str, Any]]
    """what the merge did with everything except learnable parameters: `policy` and number of
    `tensors` for each kind"""
    sooner: NotRequired[SpeedupEstimate]
    """if steps were divided: `took_s` and `alone_s`, the time from the first step to the script's
    end, and that of one worker alone. `start_s` is the time before that step, unless the run was
    resumed or the script has trained before"""
    limited_by: NotRequired[list[str]]
    """what has limited the gain, if that is known: keys of `decent.observe.sooner.LIMITS`"""
    changed_after_merge: NotRequired[float]
    """if a script without a `Gossip` has changed its weights after its last step: the norm of the
    change, relative to that of the merged model. It is estimated from 64 values of each tensor"""
    virtual_s: NotRequired[float | None]
    """seconds of virtual time; simulations only"""
    ideal: NotRequired[IdealSummary | None]
    """ideal simulations and round-based methods: `time`, `replicas`, total `events`, `gradients`
    and `exchanges`, `events_per_s`, and `last`, the last point of the curves"""
    wall_s: float | None
    """duration in seconds"""
    faults: list[FaultRecord]
    """why the run failed: `worker` (`null` for the whole run), `at_s` (`null` except for deaths),
    `what`"""
    notices: list[str]
    """warnings: not faults, but probably not intended, such as no exchange at all, or a worker that
    was merged before its last step"""
    how_to_merge: str | None
    """one sentence with the command that merges the models of workers that ended without a merge;
    `null` if there is none"""
    restarts: list[FaultRecord]
    """for each restarted worker: `worker`, `at_s`, `what`"""
    interrupted: bool
    """whether the run was interrupted; the figures are then intermediate"""
    compare: dict[str, dict[str, Any]] | None
    """with `--compare`: `alone` (`merged`: one machine with all data, after as many steps),
    `isolated` (`local_mean`, `merged`) and `all-reduce` (`merged`, the best factor of the learning
    `rate`, and its training `loss`); `sites` has the metrics of each worker alone, by its id. A
    script has only `sites`. A real run of DADAO has `ideal`, with the `steps` and `distance` of its
    simulation. Otherwise `null`"""
