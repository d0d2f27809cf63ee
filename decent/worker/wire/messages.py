"""The messages between workers: small typed records, each with at most one payload, a chunk of a
vector. `frames` has their format on the wire, and docs/protocol.md an outline."""

from collections.abc import Callable
from enum import IntEnum
from typing import Annotated, Any, NamedTuple

import msgspec
import numpy as np
import xxhash

SLOTS = 64
"""maximum number of coefficients in a request"""

MAX_REASON = 1000
"""maximum number of characters in a reason"""

MAX_REPORTS = 256
"""maximum number of reports in a message"""

MAX_LAYERS = 16
"""maximum number of layers in an update"""

GROUP = 256
"""values of a dense update that share one scale"""

MAX_LEASES = 250
"""maximum number of leases in a message"""

MAX_CLAIMS = 8
"""maximum number of claims in a message"""

LONGEST_S = 3600.0
"""maximum duration in a message"""

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
Known = Annotated[int, msgspec.Meta(ge=-1, lt=2**53)]  # −1: not known
Check = Annotated[int, msgspec.Meta(ge=0)]
Real = Annotated[float, msgspec.Meta(ge=-1e300, le=1e300)]
Weight = Annotated[float, msgspec.Meta(ge=0, le=1e300)]
OwnWeight = Annotated[float, msgspec.Meta(ge=0, le=1e200)]  # so that the sum of all is finite
Seconds = Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)]
Duration = Annotated[float, msgspec.Meta(ge=0, le=LONGEST_S)]
Counts = Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_REPORTS)]
Hops = Annotated[int, msgspec.Meta(ge=0, le=MAX_REPORTS)]
Pair = tuple[Count, Count]
Pairs = Annotated[tuple[Pair, ...], msgspec.Meta(max_length=MAX_REPORTS)]


class Lease(NamedTuple):
    """An assignment of the samples [`start`, `stop`) to `worker`.

    `since` identifies the worker's process. Of two leases for a sample, the one with the higher
    `version` counts.
    """

    start: Count
    stop: Count
    version: Count
    worker: Count
    since: Count


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """A worker's position in the data set that `decent.shard` has divided.

    `share`, `read` and `skipped` count its samples. With `leases` it divides epochs by speed. If
    the data then set the pace of the run, `epochs` is the run's length. The first epoch is shuffled
    as the script's epoch `first`.
    """

    share: Count = 0
    read: Count = 0
    leases: Annotated[tuple[Lease, ...], msgspec.Meta(max_length=MAX_LEASES)] = ()
    epochs: Count = 0
    skipped: Count = 0
    first: Count = 0


class Claim(NamedTuple):
    """The share of each batch that a worker takes from `step` on."""

    step: Count
    weight: OwnWeight


class Division(NamedTuple):
    """The size of each worker's part of a batch from `step` on, by its id."""

    step: Count
    sizes: Counts


class StepCost(NamedTuple):
    """The time of a worker's steps, in microseconds: `fixed`, plus `varying` times its share.

    Its first step of a new size takes `new` more, and its tests and checkpoints add a mean `pause`.
    `error` is the uncertainty of its time, in thousandths.
    """

    fixed: Count
    varying: Count
    new: Count = 0
    pause: Count = 0
    error: Count = 0

    def step_s(self, share: float) -> float:
        """Return the seconds of a step on this `share` of the batch."""
        return 1e-6 * (self.fixed + self.varying * share)


class Offer(NamedTuple):
    """The parts that a worker can take, of a step with so many `items`.

    A part has at `most` so many, and a `multiple` of that number. `sizes` are those that it has
    had. `pace` is None until it has timed one.
    """

    items: Count = 0
    most: Count = 0
    multiple: Count = 1
    sizes: Counts = ()
    pace: StepCost | None = None


class Job(NamedTuple):
    """The numbers in which all workers of a script have to agree; 0 stands for unknown.

    `data` and `first_batch` are digests. Workers whose first batches differ take whole ones.
    """

    batch_size: Count = 0
    accumulated_batches: Count = 0
    planned_steps: Count = 0
    data: Count = 0
    first_batch: Count = 0


class StepFacts(NamedTuple):
    """What the workers of a script compare of a `step`.

    `batch` is a digest of its samples, or 0 if they are unknown, and `rate` the learning rate.
    `numbers` are digests of the three global random generators. `width` is the number of values in
    each sample of the worker's part, after padding.
    """

    step: Count
    batch: Count
    rate: OwnWeight
    numbers: tuple[Count, Count, Count]
    width: Count = 1


class SharedValue(NamedTuple):
    """A `value` from which a script decides something; the one with this `number` after `step`."""

    step: Count
    number: Count
    value: Real


class Restore(NamedTuple):
    """How far a worker is with weights that its script has restored (see `training.restores`).

    `number` rises when it begins to wait for its peers, and again when that wait ends. If its
    script begins a pass then, it is to do so at `step`.
    """

    number: Count = 0
    step: Count = 0

    @property
    def is_waiting(self) -> bool:
        return self.number % 2 == 1


NOT_YET = 2**52


MAX_ITEM_LENGTH = 256


class Tenure(NamedTuple):
    """How long a worker has kept up, and its request for a state (see `fast_forward`).

    It has kept up with the run `since` that step; `NOT_YET` during a fast-forward. Then it may hold
    the state of the step `stored`. Its latest `request` asks the worker `source` for an `item` of
    the step `at`, or of a later one, from the byte `offset` on.
    """

    since: Count = 0
    stored: Count = 0
    request: Count = 0
    source: Annotated[int, msgspec.Meta(ge=-1, lt=2**32)] = -1
    at: Count = 0
    item: Annotated[str, msgspec.Meta(max_length=MAX_ITEM_LENGTH)] = ""
    offset: Count = 0


class TrainedItems(NamedTuple):
    """A worker has trained on the items `low` to `high` of the steps `start` to `stop`.

    The upper ends do not belong to it.
    """

    start: Count
    stop: Count
    low: Count
    high: Count


class PartStage(IntEnum):
    """The states of a worker that runs an unmodified script."""

    OBSERVING = 0
    DIVIDING = 1
    WHOLE = 2
    CATCHING_UP = 3  # during a fast-forward
    ENDED = 4


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A worker's part of each batch when it runs an unmodified script (see `worker.parts`).

    It trains on this `share` of a step's samples, and on none during a fast-forward. Its first step
    took `first_s`, and `rate` is its script's learning rate. If it `is_whole`, steps cannot be
    divided, and each worker has other samples. By its peers' reports, it is so many steps `behind`.
    Only the worker that chooses the parts sends `divisions`, with their `version`. `last_step` is
    set once the script has ended its training.
    """

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    claims: Annotated[tuple[Claim, ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    speed: OwnWeight = 0.0  # unused; removing it changes the protocol
    rate: OwnWeight = 0.0
    is_whole: bool = False
    first_s: OwnWeight = 0.0
    stage: PartStage = PartStage.OBSERVING
    behind: Annotated[int, msgspec.Meta(gt=-(2**53), lt=2**53)] = 0
    offer: Offer = Offer()
    job: Job = Job()
    version: Count = 0
    divisions: Annotated[tuple[Division, ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    last_step: Count = 0
    facts: StepFacts | None = None
    shared: Annotated[tuple[SharedValue, ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    restore: Restore = Restore()
    trained: Annotated[tuple[TrainedItems, ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    tenure: Tenure = Tenure()

    def is_due_before(self, step: int) -> bool:
        """Return whether the worker still fast-forwards, but is due to train before `step`."""
        if self.share or len(self.claims) < 2:
            return False
        return self.claims[-1].weight > 0 and self.claims[-1].step < step


class Site(msgspec.Struct, frozen=True, array_like=True):
    """A site makes `length` steps in so many `ticks`, and has so many `samples`; 0 is unknown."""

    length: Count = 0
    samples: Count = 0
    ticks: Count = 0


class Training(msgspec.Struct, frozen=True, array_like=True):
    """A worker's training plan and data, as it reports them to its peers; 0 stands for unknown.

    The run's step is `ahead` of its own steps. A step has `batch` samples, and `data` is their data
    set's fingerprint. `reading` is None before its first step, and `part` in a script that has its
    own `Gossip`. With private data it is a `site`, and counts ticks as steps (see `lockstep`).
    """

    planned: Count = 0
    ahead: Annotated[int, msgspec.Meta(gt=-(2**53), lt=2**53)] = 0
    batch: Count = 0
    data: Count = 0
    reading: Reading | None = None
    part: Part | None = None
    site: Site | None = None


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """A worker's progress report, with its step count and its seconds per step.

    `worker.progress` describes the other fields.
    """

    training: Training
    steps: Count = 0
    step_s: Duration = 0.0
    since: Count = 0
    ended: bool = False
    finish: bool = False
    change: Weight = 0.0
    loss: Real | None = None

    @property
    def step(self) -> int:
        """The global step at this worker: its own steps, adjusted for skipped or extra work."""
        return max(0, self.steps + self.training.ahead)


class Health(IntEnum):
    """What is known of a member. It is `GONE` if it, or its launcher, has said so."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    GONE = 3


class Role(IntEnum):
    """What a member does. A `SPARE` has no part of the batch, and a `JOINING` one no model yet."""

    TRAINING = 0
    SPARE = 1
    JOINING = 2


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of a worker in the list of members, made after its checkpoint number `cut`."""

    worker: Count
    epoch: Known
    version: Count = 0
    health: Health = Health.ALIVE
    role: Role = Role.TRAINING
    cut: Count = 0
    progress: Progress | None = None


class Need(IntEnum):
    """What a worker needs of a peer: a `CONTACT` for small messages, or an `EDGE` for exchanges."""

    NOTHING = 0
    CONTACT = 1
    EDGE = 2


class News(msgspec.Struct, frozen=True, array_like=True):
    """The `records` that the changes `after` + 1 … `through` have brought to the sender's list.

    If that `is_all`, the addressee has the whole list. A sender that has missed news of the
    addressee asks it to `repeat_after` that change.
    """

    need: Need
    after: Count
    through: Count
    is_all: bool
    repeat_after: Count | None
    records: tuple[Member, ...]


class Work(NamedTuple):
    """A model's training time, the least that it expects of others, and all its workers' steps."""

    trained_ms: Count
    least_ms: Count
    steps: Count


class Standing(NamedTuple):
    """The step that the sender's model has `reached`, or −1 without one.

    A model below `floor` is behind that one, unless it has as much `work` (see `peers.staleness`).
    """

    reached: Known
    floor: Count
    is_behind: bool
    work: Work | None = None


class Counted(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of messages that carry `cut`, the index of the sender's latest checkpoint.

    With a `path`, the message goes from its first worker to its last (see `peers.detours`).
    """

    cut: Count = 0
    standing: Standing | None = None
    path: Counts = ()


class Message(Counted, frozen=True, forbid_unknown_fields=True, tag_field="kind", tag=str.lower):
    """Base class of all messages, with the sender, the receiver and the sender's restart count.

    `epoch` is higher after each restart. A request has the time `asked_s` on the sender's clock,
    and the reply repeats it.
    """

    src: Count
    dst: Known
    epoch: Count

    @property
    def kind(self) -> str:
        """The name of this kind of message on the wire."""
        return str(self.__struct_config__.tag)


class Hello(Message, frozen=True):
    """Opens a connection, and is repeated until it is answered.

    `identity` has what must be equal at all workers. `to_epoch` is the addressee's epoch, or −1 if
    it is not known. With `answer`, the addressee sends its own hello, without `answer`. `misses` is
    as in a heartbeat.
    """

    identity: dict[str, Count | str]
    answer: bool
    asked_s: Real
    to_epoch: Known
    progress: Progress | None = None
    misses: bool = False


class Refuse(Message, frozen=True):
    """Rejects a peer, with a reason for people."""

    reason: str


class Beat(Message, frozen=True):
    """A heartbeat, sent every 0.5 s. With `answer`, it asks the peer to echo `asked_s`.

    After `runtime.silent_s` without one, an edge is not used. After `runtime.dead_s` the peer
    counts as dead, until it is heard again. The sender `misses` the addressee if nothing has come
    on their own link for `runtime.silent_s`.
    """

    asked_s: Real | None = None
    answer: bool = False
    progress: Progress | None = None
    news: News | None = None
    misses: bool = False


class Probe(Message, frozen=True):
    """Queues behind the payloads, and so does its `answer`. What is still missing then was lost.

    With `for_receipts`, the answer follows the receipts on their own connection.
    """

    asked_s: Real
    answer: bool
    for_receipts: bool = False


class Stepped(Message, frozen=True):
    """The sender has made the run's `step`, and offers to wait for the addressee's.

    None withdraws the offer. It follows the updates of that step. In gossip, a round begins when
    both ends have sent it.
    """

    step: Count | None


class Gone(Message, frozen=True):
    """The sender stops for good, and takes no part in the merge."""

    reason: str


class ExchangeMessage(Message, frozen=True):
    """Base of messages about pairwise exchange `seq`, for the receiver's epoch `to_epoch`."""

    to_epoch: Count
    seq: Count


class ChunkRequest(ExchangeMessage, frozen=True):
    """Base class of requests to average one chunk of parameters with a peer."""

    chunk: Count
    asked_s: Real
    settled: Count
    mix: Annotated[tuple[Real, ...], msgspec.Meta(max_length=SLOTS)]


class Request(ChunkRequest, frozen=True):
    """Asks to average a chunk, with the sender's values as its payload.

    `seq` counts the exchanges that the sender has started with this peer, from 0. `mix` has the
    coefficient b of each slot. Replies to the chunks below `settled` may be forgotten.
    """


class Look(ChunkRequest, frozen=True):
    """A request to average a chunk whose values the receiver reads from shared memory."""


class Reply(ExchangeMessage, frozen=True):
    """The reply to a request to average a chunk. Its payload is the initiator's values minus the
    responder's, or with a lossy codec the responder's encoded values."""

    chunk: Count
    asked_s: Real


class Decline(ExchangeMessage, frozen=True):
    """The responder does not mix this chunk, nor any further one of this exchange."""

    chunk: Count
    reason: str


class Settled(ExchangeMessage, frozen=True):
    """The exchange is complete at the initiator, so the responder may forget it."""


class Show(Message, frozen=True):
    """Asks for a chunk of the addressee's parameters, because the sender has lost its own."""

    chunk: Count
    asked_s: Real
    may_round: bool = False


class Shown(Message, frozen=True):
    """Has a chunk of the sender's parameters after `steps` local steps as its payload."""

    chunk: Count
    asked_s: Real
    steps: Count


class Rounded(Message, frozen=True):
    """Like `shown`, if the request has `may_round`: in the code of `codes.grid`, for z = 0."""

    chunk: Count
    asked_s: Real
    steps: Count


class Revised(Message, frozen=True, kw_only=True):
    """Base class of messages whose `revision` says how often a merge has taken workers back."""

    revision: Count = 0


class ReduceMessage(Revised, frozen=True):
    """Base class of all-reduce messages, with the `round` and the excluded workers, `dead`."""

    round: Count
    dead: tuple[Count, ...]


class Degree(IntEnum):
    """A severity level for the size of a worker's update, judged without comparing to peers."""

    SLIGHT = 0
    ORDINARY = 1
    ABRUPT = 2
    """larger than the parameters themselves, or far larger than its earlier changes"""
    SUSPENDED = 3
    """more than slight, and its worker's previous change was dropped"""


class Report(msgspec.Struct, frozen=True, array_like=True):
    """The size of a worker's change after `step` local steps, sent for outlier detection."""

    worker: Count
    step: Count
    change: Weight
    """the size of its change of the common model (see `means.changes`)"""
    usual: Weight = 0.0
    """the largest size that was accepted from it before"""
    degree: Degree = Degree.ORDINARY
    written: bool = False
    """whether its script has written any of these values, apart from optimizer steps"""
    delayed: bool = False
    """whether the change has far more local steps than the one before"""
    means: Count | None = None
    """how many means its values have had; None if it gets the others' changes in another way"""
    held_at: Count | None = None
    """the step from which on it was left out"""
    unshared: Count = 0
    """in the final merge: its local steps since its last mean"""


class Verdict(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The workers that an averaging round excludes or flags as outliers (`means.screening`).

    No outer step follows a `plain` mean. The trees of the chunks avoid the `slow` edges.
    """

    held: tuple[Count, ...] = ()
    dropped: tuple[Count, ...] = ()
    suspect: tuple[Count, ...] = ()
    outdated: tuple[Count, ...] = ()
    plain: bool = False
    slow: Pairs = ()

    def leaves_out(self, worker: int) -> bool:
        """Return whether `worker` has the weight 0."""
        return worker in (*self.held, *self.dropped, *self.outdated)


Reports = Annotated[tuple[Report, ...], msgspec.Meta(max_length=MAX_REPORTS)]


class WithReference(ReduceMessage, frozen=True, kw_only=True):
    """Base class of all-reduce messages that support delta encoding against an earlier average.

    `reference` is the checksum of that average, or 0 if workers send the values themselves. A model
    below `floor` is behind. The first `kept` chunks were finished before a worker was lost.
    """

    reference: Check = 0
    floor: Count = 0
    kept: Count = 0


class WithVerdict(WithReference, frozen=True, kw_only=True):
    """Base of messages that carry the tree root's `verdict` on which workers are outliers."""

    verdict: Verdict | msgspec.UnsetType = msgspec.UNSET


class Ready(WithReference, frozen=True):
    """Tells the parent in an all-reduce tree that the sender's whole subtree is ready.

    `reports` are the subtree's outlier reports, and `slow` its slow edges, if there are any.
    """

    reports: Reports | msgspec.UnsetType = msgspec.UNSET
    slow: Pairs | msgspec.UnsetType = msgspec.UNSET


class Begin(WithVerdict, frozen=True):
    """Tells the children that all workers are ready. From now on no exchange is mixed."""


class Partial(WithVerdict, frozen=True):
    """Gives the parent one chunk of a subtree's mean Σ wᵢ·xᵢ / Σ wᵢ, and its `weight` Σ wᵢ."""

    chunk: Count
    asked_s: Real
    weight: Weight


class Averaged(WithVerdict, frozen=True, tag="result"):
    """Gives the children one chunk of the mean of all workers, except the dead ones in `of`."""

    chunk: Count
    asked_s: Real
    of: tuple[Count, ...]
    weight: Weight


class Taken(ReduceMessage, frozen=True):
    """Acknowledges the chunk that was sent at `asked_s`."""

    chunk: Count
    asked_s: Real


class Fetch(ReduceMessage, frozen=True):
    """Asks a peer for the finished result that it holds, apart from the first `kept` chunks."""

    kept: Count = 0


class Held(ReduceMessage, frozen=True):
    """Announces that the sender holds the result of an earlier attempt at this all-reduce.

    That result excludes the workers `of`.
    """

    of: tuple[Count, ...]


class Done(ReduceMessage, frozen=True):
    """Tells the parent that the sender's whole subtree has the result."""


class Close(ReduceMessage, frozen=True):
    """Tells the children that all workers have the result."""


class DeadWorkers(ReduceMessage, frozen=True, tag="obituary"):
    """A heartbeat with the sender's set of dead workers, which may be new to the addressee."""


class Layer(msgspec.Struct, frozen=True, array_like=True):
    """One quantization level of a sparse vector's magnitudes (see `codes.sparse`).

    `count` values reach this level. Those that reach no higher one have this `magnitude`.
    """

    count: Annotated[int, msgspec.Meta(ge=1, lt=2**32)]
    magnitude: Annotated[int, msgspec.Meta(ge=0, lt=2**62)]


Layers = Annotated[tuple[Layer, ...], msgspec.Meta(min_length=1, max_length=MAX_LAYERS)]


class Content(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of an update: its sender `origin`, sequence `number` and model `piece`.

    `root` identifies the initial common model. `previous` is the checksum of the sender's update
    before. The numbers after those of the pieces stand for stripes (see `continuous.stripes`).
    In place of `layers`, a dense update has its bits for each value, and one in factors has 3.
    """

    root: Count
    origin: Count
    number: Count
    previous: Count
    piece: Count
    layers: Layers | Annotated[int, msgspec.Meta(ge=1, le=3)]


class Timing(msgspec.Struct, frozen=True, array_like=True):
    """An update's send time, expected transfer time, and sending `rate` in bytes per second."""

    sent_s: Seconds
    planned_s: Duration
    rate: Annotated[float, msgspec.Meta(gt=0, le=1e15)]


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """Congestion feedback: how much longer an update took to arrive than a small message."""

    timing: Timing
    delay_s: Duration


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """A version vector of the common model: each worker's update count and last checksum.

    `root` is the hash of the initial values. `generation` increases when scripts replace the model.
    """

    root: Count
    generation: Count
    counts: Counts
    checks: Counts


class Stage(IntEnum):
    """A worker's phase in continuous averaging, from training to ready for the final merge."""

    TRAINING = 0
    ENDING = 1
    """it sends what is left of its changes"""
    SENT = 2
    """it will make no further update"""
    FIXED = 3
    """it neither makes nor applies further updates"""


class ContinuousMessage(Message, frozen=True):
    """Base class of the messages of continuous averaging, which streams updates."""


class Update(ContinuousMessage, frozen=True):
    """Integers to add to a piece of the common model, after the earlier updates of their origin.

    They are multiples of 2⁻²⁸, in the code of `codes.sparse`, or of `codes.dense` if the
    `content` has bits in place of layers. With a `timing`, it measures the link. If it has
    fewer `yields` than the sender's status, it is from a history that was given up.
    """

    content: Content
    timing: Timing | None = None
    yields: Count = 0


class Proposal(ContinuousMessage, frozen=True):
    """A sparse vector for the worker that collects the stripe `block`.

    That worker sends the sum on, as updates whose piece is the block's number.
    """

    root: Count
    seq: Count
    block: Count
    layers: Layers


class Status(ContinuousMessage, frozen=True):
    """A periodic message that acknowledges updates, and tells peers the sender's state.

    The sender has `counts` updates of each worker, and cannot send the first `forgotten` of them
    again. Its common model is not `complete` while it reads a peer's. `dropped` counts its changes
    that were left out, and `receipt` is about the addressee's latest update. `recent` is the size
    of its largest recent change. After the run's step `flushed` it has sent all that it will send
    before its next step. If it `collects`, peers may send it proposals. `forks` and `yields` tell
    histories apart (see `continuous.breaks`). After a fork, `checks` are as in a `Mark`. While the
    sender `catches_up`, it sends no updates. If it `needs_mean`, much of its changes is unsent.
    """

    sent_s: Seconds
    root: Count
    generation: Count
    complete: bool
    counts: Counts
    forgotten: Counts
    stage: Stage
    weight: OwnWeight
    steps: Count
    report: Report
    recent: Weight
    round_s: Duration
    dropped: Count
    receipt: Receipt | None
    flushed: Count = 0
    collects: bool = False
    forks: Counts = ()
    yields: Count = 0
    checks: Counts = ()
    catches_up: bool = False
    needs_mean: bool = False


class Missing(ContinuousMessage, frozen=True):
    """Asks for the updates of worker `origin` from number `first` to `last`."""

    root: Count
    origin: Count
    first: Count
    last: Count


class Read(ContinuousMessage, frozen=True):
    """Requests a span of the common model from a peer, during a model download.

    `begins` is true until the first span has arrived.
    """

    chunk: Count
    asked_s: Real
    begins: bool


class Values(ContinuousMessage, frozen=True):
    """A span of the common model at version `mark`, as integers of 32 or 64 bits."""

    chunk: Count
    asked_s: Real
    mark: Mark


class Terms(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of one end's half of an exchange in one bit (see `gossip.edge`).

    `layers` are as in an update, or 0 if nothing has changed. `check` is a checksum of the edge's
    vector z. The exchange changes the models only if both halves say that it `mixes`. The code has
    `left` out this share of the squared norm. The half was taken from a model that had `reached`
    this step; it may be repeated much later.
    """

    layers: Layers | Annotated[int, msgspec.Meta(ge=0, le=3)]
    weight: OwnWeight
    mixes: bool
    check: Check
    left: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    reached: Count = 0


class Mix(ExchangeMessage, frozen=True):
    """One end's half of exchange `seq` of a piece: x − z in multiples of 2⁻²⁷, coded as an update.

    The receiver sends its own half, and repeats it only if the sender `asks`. `delay_s` is the
    arrival time of the addressee's latest half, minus its `sent_s`. The sender's processor has no
    time for another exchange during `busy_s`.
    """

    generation: Count
    chunk: Count
    terms: Terms
    asks: bool
    sent_s: Seconds
    delay_s: Real | None
    busy_s: Duration


class Reset(ExchangeMessage, frozen=True):
    """The sender has set z to 0, and counts exchanges from 0 again.

    A receiver with a lower `generation` does the same.
    """

    generation: Count


class ParcelMessage(Message, frozen=True):
    """Base class of the messages of round-based methods (see `worker.parcels`).

    All chunks from one worker to another are numbered in one sequence.
    """

    chunk: Count
    asked_s: Real


class Parcel(ParcelMessage, frozen=True):
    """A chunk of a byte string that has `rest` bytes from this chunk on.

    An empty parcel has one byte of padding.
    """

    label: Count
    rest: Count


class Delivered(ParcelMessage, frozen=True):
    """Acknowledges the chunk of a parcel that was sent at `asked_s`."""


class Memo(Message, frozen=True):
    """A result that the addressee may otherwise have to compute (see `worker.memos`).

    `ends` are its author and its reader. Between them, it is passed on at most `hops` more times.
    """

    name: Check
    ends: Pair | None = None
    hops: Hops = 0


Coded = (Request, Reply, Rounded, Partial, Averaged, Update, Proposal, Values, Mix, Parcel, Memo)
WithPayload = (*Coded, Shown)
SideChannel = (Beat, Taken, Status, Delivered)
"""small messages that measure the round trip. They have their own connection, so that they do not
wait behind payloads"""


def uses_side_channel(message: Message) -> bool:
    """Return whether `message` travels on the connection without payloads."""
    if isinstance(message, Probe):
        return message.answer and message.for_receipts
    return isinstance(message, SideChannel)


def message_classes(base: type[Message] = Message) -> list[type[Message]]:
    """Return the classes of all messages that can be sent: those that are not a base of others."""
    found = [kind for each in base.__subclasses__() for kind in message_classes(each)]
    return found or [base]


MEASUREMENTS = range(1 << 37, 1 << 38)
"""the rounds of means after the merge that only measure the run"""


KEY_FIELDS = (
    "src",
    "dst",
    "to_epoch",
    "round",
    "dead",
    "of",
    "seq",
    "chunk",
    "content",
    "name",
    "ends",
)


class Packet(NamedTuple):
    """A message and its payload, a 1-D array or None.

    `check` is the checksum that came with it. If the payload is read in the sender's memory,
    `intact` tells whether it is still what was sent.
    """

    message: Message
    payload: np.ndarray[Any, Any] | None = None
    check: int | None = None
    intact: Callable[[], bool] = lambda: True

    @property
    def key(self) -> tuple[Any, ...]:
        """A key for deduplication, equal for a packet and its retransmissions."""
        return type(self.message), *(getattr(self.message, name, None) for name in KEY_FIELDS)

    @property
    def nbytes(self) -> int:
        """The size of the payload. Headers are counted where they are encoded."""
        return 0 if self.payload is None else int(self.payload.nbytes)

    @property
    def counted_bytes(self) -> int:
        """What the packet adds to a worker's traffic: its payload, unless it measures the run."""
        if isinstance(self.message, ReduceMessage) and self.message.round in MEASUREMENTS:
            return 0
        return self.nbytes

    @property
    def damaged(self) -> bool:
        """Whether the payload does not match its checksum."""
        if self.payload is None or self.check is None:
            return False
        return checksum(self.payload) != self.check


def shorten_reason(reason: str) -> str:
    """Return `reason` as a message can carry it: valid UTF-8 of limited length."""
    return reason[:MAX_REASON].encode("utf-8", "replace").decode()


def checksum(payload: np.ndarray[Any, Any]) -> int:
    """Return the 64-bit hash of the payload's bytes. It detects damage, but not forgery."""
    return xxhash.xxh3_64_intdigest(payload.data)
