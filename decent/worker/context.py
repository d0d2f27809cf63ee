"""The state that all components of one worker use, such as its limits and unsent messages."""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decent.errors import RuntimeFault
from decent.schedule.readings import Outcome
from decent.worker.bandwidth import TokenBucket
from decent.worker.contacts.history import ContactHistory
from decent.worker.costs import WorkCosts
from decent.worker.deferred import DeferredWork
from decent.worker.instrument import Instrument
from decent.worker.jobs import Jobs
from decent.worker.pace import StepClock
from decent.worker.peers.staleness import Staleness
from decent.worker.slots import Array
from decent.worker.stored_fields import Checkpointed
from decent.worker.wire import messages as m

Record = Callable[[dict[str, Any]], None]
"""writes one event of the trace"""
MAX_TRACED_REFUSALS = 100
"""refusals that are written to the trace; a stranger that keeps trying must not fill the disk"""
LEAD_STEPS = 1.25
"""A job runs when the present step ends. The quarter is for steps that take longer than usual."""


@dataclass(frozen=True)
class SiteLimits:
    """How long sites with private data wait for a missing one (see `lockstep`)."""

    least: int = 0
    """sites that may go on without the others; 0 if all are needed"""
    missing_s: float = 600.0
    may_return: bool = True
    """whether a site that has said that it stops can be started again during the run"""


@dataclass(frozen=True)
class Limits:
    """Bounds on what a worker waits for, stores and sends. Times are in seconds."""

    chunk: int = 131_072
    """values in a chunk: 512 KiB of float32 stay in a core's cache while they are mixed"""
    window: int = 64
    """maximum number of chunks in flight to a peer. The link decides how many of them are used (see
    `flow`). The responder of an exchange stores as many replies"""
    max_open: int = 4
    """exchanges that a worker may have started and not completed, over all edges"""
    bandwidth: float = math.inf
    """payload bytes per second that a worker sends, over all edges"""
    beat_s: float = 0.5
    """interval between two heartbeats on an edge"""
    silent_s: float = 3.0
    """silence after which a peer is not contacted any more, until it is heard again"""
    dead_s: float = 15.0
    """silence after which a peer counts as dead"""
    stall_s: float = 0.1
    """if a worker's own heartbeat is later than this, it could not listen either, and the delay
    does not count as silence of its peers"""
    start_s: float = 60.0
    """time in which a peer has to appear at the start"""
    retry_s: float = 1.0
    """interval at which the merge repeats messages without an effect"""
    retry_least_s: float = 0.25
    """minimum time beyond the mean round trip before a chunk is sent again; doubles every time"""
    retry_most_s: float = 8.0
    """maximum time before a chunk is sent again, unless replies take longer"""
    merges_whole: bool = True
    """whether the final merge of the default method sends whole models, because that is cheap"""
    dense_from: float = 1 << 17
    """the fewest values for which the dense code is used. For a smaller model, the sparse code
    takes little time, and is more precise"""
    least_pieces: int = 4
    """Such a model has about so many pieces or more, so that each arrives soon after it is read."""
    gossip_piece: int = 1 << 17
    """the fewest values in a piece of gossip in one bit, because each takes its own messages"""
    costs: WorkCosts = field(default_factory=WorkCosts)
    effort: float = 1.0
    """the fraction of its usual processor time that the default method takes"""
    job_share: float = 1.0
    """the share of training's time that the store may take for signs and factors"""
    weighs_by_speed: bool = False
    """whether the share of a worker in the default method follows from its speed and its data"""
    alone: bool = False
    """whether one worker of several may end with a merge of its own model only"""
    least_effort: float = 1.0
    """Dense codes lower `job_share` to this, if they still send each value every other step."""
    wait: float | None = 0.0
    """the share of the time that steps may wait for exchanges; None lets `step_wait` choose"""
    keeps_ratio: bool = False
    """whether steps wait until their contacts are made (see `contacts.ratio`)"""
    sites: SiteLimits | None = None
    """None unless the workers have private data"""


class LocalPeers:
    """The interface to the shared memory of peers on the same machine. This default shares nothing;
    `transport.shared` implements it."""

    def sees(self, peer: int) -> bool:
        """Return whether `peer` can read this worker's parameters in shared memory."""
        return False

    def forget(self, peer: int) -> None:
        """Forget the process of `peer`, because a new one has replaced it."""

    def memory(self, peer: int, answer: bool, chunk: int, nbytes: int) -> Array:
        """Return a uint8 send buffer of `nbytes` for a message to `peer` about `chunk`.

        It is used again when a window of further chunks has been sent.
        """
        return np.empty(nbytes, np.uint8)


@dataclass
class Stats(Checkpointed):
    """Counters of one worker. `models_sent` counts whole vectors, so a chunk is a fraction."""

    started: int = 0
    completed: int = 0
    answered: float = 0.0
    abandoned: int = 0
    means: int = 0  # over all workers, during the run
    means_due: int = 0  # how many of these the schedule has asked for
    lr_factor: float = 1.0  # by which the default method has last raised the learning rate
    proposals: int = 0  # that they have sent to collectors
    dense_rounds: int = 0  # rounds that they have sent in the dense code
    link_bound_rounds: int = 0  # rounds in which the link was much too slow for the steps
    processor_bound_rounds: int = 0  # likewise for the processor
    drift_rounds: int = 0  # rounds in which they have set unsent changes aside
    sent_squared: float = 0.0  # the sum of the squared norms of the changes that they have sent
    unsent_share: float = 0.0  # the squared norm of the rest, as a share of both
    speed: float = 1.0  # its samples in a second, divided by those of the fastest worker
    models_sent: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    repeated: int = 0  # chunks that were sent or requested again
    duplicates: int = 0  # requests that arrived twice
    values_mixed: int = 0
    refused: int = 0  # messages refused: wrong run, malformed, unknown sender
    refused_keys: int = 0  # connections refused: a key that is not in the run, or another worker's
    damaged: int = 0  # payloads that do not match their checksum
    codec_error: float = 0.0  # ‖decoded − value‖/‖value‖ over an eighth of what was encoded here
    last_distance: float = 0.0  # ‖m_i − m_j‖ at the last exchange that this worker started
    shared_steps: int = 0  # local steps done before the last complete exchange or mean
    silent: int = 0  # neighbours that are silent or dead now
    exchanged_s: dict[str, float] = field(default_factory=dict)  # peer → time of the last exchange
    round_trips_s: dict[str, float] = field(default_factory=dict)  # peer → of heartbeats
    relayed: list[int] = field(default_factory=list)  # peers that are connected through a relay
    relays: int = 0  # how many these are
    left_out: dict[str, int] = field(default_factory=dict)
    """worker → the fragments of means that left it out, because its change was far too large"""
    suspect: dict[str, int] = field(default_factory=dict)
    """worker → the fragments in which its change was far larger than the others', but counted"""
    outdated: list[int] = field(default_factory=list)  # workers that ended too early for the merge
    weightless: list[int] = field(default_factory=list)  # all workers that the merge has left out
    members: list[tuple[float, int, int]] = field(default_factory=list)
    """the time, the run's step and the number of living workers, whenever that number changed"""
    groups: int = 1  # the most that a fixed graph has fallen into during training
    cut_off_steps: int = 0  # own steps without a living neighbour, while other workers lived
    prompt_steps: int = 0  # steps whose exchanges were complete before the next began
    waiting_s: float = 0.0  # for such exchanges
    stepping_s: float = 0.0  # of the steps after which it might have waited
    exchange_share: float = 0.0  # the expected wait for the nearest peer, as a share of a step
    skipped: Counter[str] = field(default_factory=Counter)  # reason → contacts that were skipped
    unreached: list[int] = field(default_factory=list)
    """workers that were not there for the merge, and are not known to have stopped"""
    values_sent: int = 0  # in the pieces for which the default method has sent an update
    factored_values: int = 0  # those of these or of `values_mixed` that were in low-rank factors
    factor_bytes: int = 0  # for these
    compressor_error: float = 0.0  # of a user's compressor in gossip, relative to its input
    mean_share: float = 0.0  # how much it has of the mean that is under way; 0 without one
    mean_left_s: float = 0.0  # until it has all
    lost_steps: int = 0  # of the run, that the merged model lacks because their workers were lost

    def count_factors(self, values: int, nbytes: int) -> None:
        self.factored_values += values
        self.factor_bytes += nbytes

    def restore(self, state: Mapping[str, Any]) -> None:
        """Take the stored counters, except those that no longer exist."""
        super().restore({name: value for name, value in state.items() if name in vars(self)})

    def as_dict(self) -> dict[str, Any]:
        """Return the counters by name."""
        return {
            name: dict(value) if isinstance(value, dict) else value
            for name, value in vars(self).items()
        }


@dataclass
class Context:
    """The state shared by a worker's components: identity, time, outbox, counters and trace."""

    me: int
    run: str
    epoch: int
    limits: Limits
    clock: StepClock
    record: Record
    local_peers: LocalPeers = field(default_factory=LocalPeers)
    now_s: float = -math.inf  # time of the current event
    deferred: DeferredWork = field(default_factory=DeferredWork)
    jobs: Jobs = field(default_factory=Jobs)
    cut: int = 0  # index of the latest checkpoint (see `checkpoint`)
    is_leaving: bool = False  # on purpose, before the merge
    greetings: int = 0  # how often a peer was met or has restarted
    probed_s: dict[tuple[int, bool], float] = field(default_factory=dict)
    """by peer and `Probe.for_receipts`, when the latest answered probe was sent"""
    outbox: list[m.Packet] = field(default_factory=list)
    stats: Stats = field(default_factory=Stats)
    fatal: Exception | None = None
    instrument: Instrument = field(default_factory=Instrument)
    keep_alive: Callable[[], None] = lambda: None
    """is called often during long computations, so that the driver can send heartbeats"""
    before_use: Callable[[int, bool], None] = lambda chunk, wait: None
    """is called before the parameters of a chunk are sent or mixed, so that the driver can get the
    latest ones. If `wait` is true, it may raise ParametersLocked to be called again later"""
    take_written: Callable[[range], bool] = lambda chunks: False
    """returns whether a script has written to these chunks, apart from optimizer steps, since the
    last call"""
    read_model: Callable[[], None] = lambda: None
    """queues the jobs that bring the latest parameters into the slots, unless they are there"""
    pause_s: float = 0.0  # what a wait for the peers costs training, apart from the wait itself
    set_lr_factor: Callable[[float], None] = lambda factor: None
    """is called with the factor for the optimizer's learning rate"""
    on_new_constants: Callable[[], None] = lambda: None
    """is called at once, so that no step uses the residual of DADAO's earlier ones"""
    history: ContactHistory | None = None
    """only with a user's schedule"""
    staleness: Staleness = field(default_factory=Staleness)
    route: Callable[[m.Packet], list[m.Packet]] = lambda packet: [packet]
    """returns what to send for a packet, which differs if the link to its addressee is broken"""
    woke_s: float = -math.inf  # when it last woke from a sleep longer than `Limits.silent_s`
    why_diverging: str = ""  # if a cause other than the learning rate is known

    def __post_init__(self) -> None:
        self.bucket = TokenBucket(self.limits.bandwidth)

    @property
    def time(self) -> float:
        """The time of the current event, measured in this worker's training steps."""
        return self.clock.time(self.now_s)

    @property
    def lead_s(self) -> float:
        """How long before its result is needed a job has to be queued."""
        return LEAD_STEPS * self.jobs.lag * self.clock.step_s

    def read_model_now(self) -> None:
        """Bring the latest parameters into the slots, while training waits for this worker."""
        self.read_model()
        self.jobs.finish()

    def send(
        self, to: int, kind: type[m.Message], payload: Array | None = None, **fields: Any
    ) -> None:
        """Send a message, or let it wait for bandwidth if it has a payload."""
        if "reason" in fields:
            fields["reason"] = m.shorten_reason(fields["reason"])
        fields["standing"] = self.staleness.standing(to, self.now_s)
        message = kind(src=self.me, dst=to, epoch=self.epoch, cut=self.cut, **fields)
        packet = m.Packet(message, payload)
        if payload is None or self.bucket.open:
            self.post(packet)
        else:
            self.bucket.wait(packet)

    def post(self, packet: m.Packet) -> None:
        """Put a packet into the outbox now."""
        self.stats.bytes_sent += packet.counted_bytes
        self.bucket.spend(packet.nbytes)
        self.outbox += self.route(packet)

    def has_free_link_to(self, peer: int) -> bool:
        """Return whether `peer` is on this machine, and no limit of the bandwidth is set."""
        return self.local_peers.sees(peer) and self.limits.bandwidth == math.inf

    def is_peer_behind(self, peer: int) -> bool:
        """Return whether the model of `peer` has to have the weight 0 (see `staleness`)."""
        return self.staleness.is_peer_behind(peer, self.now_s)

    def send_waiting_payloads(self, resume: Callable[[int], None] = lambda peer: None) -> None:
        """Send what has waited for bandwidth, and `resume` the exchanges that have waited."""
        while self.bucket.queue and self.bucket.open:
            item = self.bucket.queue.pop(next(iter(self.bucket.queue)))
            if isinstance(item, m.Packet):
                self.post(item)
            else:
                resume(item)

    def unhurried_s(self, work_s: float, share: float = 1.0) -> float:
        """Return the time over which `work_s` on a `share` of the model is spread, at the least."""
        return min(work_s / self.limits.least_effort, 2 * share * (self.clock.step_s or 0.0))

    def count_exchange(self, peer: int) -> None:
        """Record the step and the time at which an exchange with `peer` has completed."""
        self.stats.shared_steps = self.clock.steps
        self.stats.exchanged_s[str(peer)] = round(self.now_s, 3)
        if self.history:
            self.history.on_completed(peer, self.time)

    def note_contact(self, peer: int, outcome: Outcome) -> None:
        """Tell the schedule what has become of its contact."""
        if self.history:
            self.history.on_outcome(peer, outcome)

    def count_outlier_update(self, worker: int, left_out: bool) -> None:
        """Count an outlier update of `worker`, and log the first few in the trace."""
        counts = self.stats.left_out if left_out else self.stats.suspect
        count = counts[str(worker)] = counts.get(str(worker), 0) + 1
        if count <= MAX_TRACED_REFUSALS:
            self.trace(
                "fault", what="change left out" if left_out else "change suspect", peer=worker
            )

    def trace(self, event: str, **fields: Any) -> None:
        """Write an event to the trace, with the local time `t` and the seconds `s`."""
        now = {"t": round(self.time, 6), "s": round(self.now_s, 6)}
        self.record({"event": event, **now, **fields})

    def refuse(self, why: str) -> None:
        """Count a rejected message, and log the first few in the trace."""
        self.stats.refused += 1
        if self.stats.refused <= MAX_TRACED_REFUSALS:
            self.trace("refused", why=why)

    def fail(self, error: Exception) -> None:
        """Stop this worker with `error`, unless an earlier error has stopped it already."""
        self.fatal = self.fatal or error

    def fail_diverged(self) -> None:
        """Stop this worker because its own parameters are not finite."""
        problem = f"worker {self.me}'s parameters are not finite at step {self.clock.steps}"
        why = self.why_diverging or "training has diverged; try a lower learning rate"
        self.fail(RuntimeFault(f"{problem}: {why}"))

    def fail_without_model(self) -> None:
        """Stop this worker because it has no parameters, and no peer has sent it any in time."""
        message = (
            f"worker {self.me} found no neighbour in {self.limits.start_s:g} s that sends it a "
            "model to begin with. Check that others train, and start it again"
        )
        self.fail(RuntimeFault(message))
