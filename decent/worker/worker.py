"""One worker as a state machine: (state, event) → packets in an outbox.

It has no clock, socket, thread or torch. A driver passes events and the time in seconds, sends the
packets in `outbox`, and calls `poll` at the time `wake_s()`. `simulation` and `runtime` drive this
same class.

    start       the driver is ready to carry messages
    advance     local gradient steps are done (the optimizer has written row 0 of the slots)
    receive     a packet has arrived
    poll        time has passed
    meet        the script needs the mean of all models now
    reduce      training is over, and the worker takes part in a global mean
    checkpoint  return the complete state, between two steps; `restore` continues from it
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

from decent.dynamics import Dynamics, system_on, with_schedule
from decent.schedule import (
    EVERYONE,
    Agenda,
    Continuous,
    Never,
    Poisson,
    Schedule,
    View,
    is_own,
    stream,
)
from decent.topology import Topology
from decent.topology.healing import HealingGraph
from decent.worker.checkpoint import CheckpointCoordinator, CheckpointedComponent, Tree
from decent.worker.contacts.history import ContactHistory
from decent.worker.contacts.observer import Observer
from decent.worker.contacts.ratio import RatioWait
from decent.worker.lockstep import Lockstep
from decent.worker.means.reduction import FIRST_MEAN, TreeAllReduce
from decent.worker.memos import STATISTICS, Memos
from decent.worker.methods import make_method
from decent.worker.methods.base import WorkerParts
from decent.worker.methods.mixing_meter import MixingMeter
from decent.worker.pace import AdaptiveMomentum, RateMeter, check_system
from decent.worker.pairs.exchanges import PairExchanges
from decent.worker.pairs.mixing import ChunkMixer
from decent.worker.parcels import Parcels
from decent.worker.peers.departure import LEFT, Departure
from decent.worker.peers.detours import Detours
from decent.worker.peers.membership import Membership
from decent.worker.peers.overlay import Overlay, graph_and_members
from decent.worker.peers.peer import Peer, Peers
from decent.worker.peers.staleness import Staleness
from decent.worker.progress import ProgressTracker
from decent.worker.setup import Driver, RunSettings, make_context
from decent.worker.slots import Array, Slots
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

Graph = Topology | HealingGraph
USES_STATE = m.ChunkRequest, m.Reply, m.Decline, m.Mix, m.Show, m.Shown, m.Rounded
"""messages that cannot be handled while the optimizer uses the state"""


class Worker:
    """The communication protocol of worker number `me`, as a state machine without I/O.

    `state` (S, d) is changed in place; row 0 holds the live parameters.
    """

    def __init__(
        self,
        me: int,
        topology: Topology,
        dynamics: Dynamics,
        schedule: Schedule,
        state: Array,
        settings: RunSettings | None = None,
        driver: Driver | None = None,
    ) -> None:
        settings = settings or RunSettings()
        driver = driver or Driver()
        self.topology = topology
        self.dynamics = with_schedule(dynamics, schedule)
        self.steps = settings.steps
        self.ledger = driver.ledger
        self.context = context = make_context(me, settings, driver)
        self.deferred = context.deferred
        self._heals = settings.heals
        self._turn = 0
        self._joined_at = -1.0  # the local time at which it has taken a peer's model
        self.has_skipped_download = False

        system = system_on(self.dynamics, topology, settings.codec.mixed_share)
        check_system(self.dynamics.name, system, isolated=isinstance(schedule, Never))
        self.slots = Slots(state, system, context.limits.chunk)
        graph, members = graph_and_members(context, topology, settings)
        founder = me if members is None else me % topology.n  # a later worker has the rates of one
        rates = topology.neighbours(founder)
        self._first_neighbours = [*rates]
        self.peers = Peers({peer: Peer(peer, 0.0) for peer in rates if me == founder}, members)
        is_site = context.limits.sites is not None
        self.run_progress = ProgressTracker(context.clock, self.peers, settings.steps, is_site)
        self._detours = Detours(context, self.peers)
        context.route = self._detours.route
        context.staleness = self._make_staleness(settings)

        self.agenda = self._make_agenda(schedule, settings, graph, founder)
        self._add_method(schedule, settings, graph, sum(rates.values()))
        self._add_membership(settings, graph)
        self.departure = Departure(context, self.exchanges, self.peers)
        self.parcels = Parcels(context, self.peers, self.slots.array[0])
        self.memos = Memos(context, self.peers, context.limits.chunk * state.itemsize)
        if self.ledger is not None:
            self.ledger.attach(context, self.slots)
        self.checkpoints = self._make_checkpoints(settings)

    def _make_agenda(
        self, schedule: Schedule, settings: RunSettings, graph: Graph, founder: int
    ) -> Agenda:
        """Return the contacts of `schedule`, at the rates of the worker `founder`."""
        context = self.context
        view = View.of(self.topology, founder, settings.seed, settings.steps)
        if self.me != founder:
            view = replace(view, rng=stream(settings.seed, "schedule", self.me))
        if context.limits.keeps_ratio and type(schedule) is Poisson:
            view = view.with_one_starter()
        if is_own(schedule):
            context.history = ContactHistory(self.slots.array[0])
            view = replace(view, worker=self.me)
        contacts = Never() if isinstance(schedule, Continuous) else schedule
        agenda = Agenda(contacts, view, means=True, waits=settings.awaits_plan)
        if context.history:
            observer = Observer(self.me, graph, self.peers, self.run_progress, context.history)
            view.moment.readings.source = observer.read
        return agenda

    def _add_method(
        self, schedule: Schedule, settings: RunSettings, graph: Graph, rate: float
    ) -> None:
        """Create the parts that average, for a planned `rate` of contacts."""
        context = self.context
        share = settings.codec.mixed_share
        meter = RateMeter(rate * share, self.agenda.moment)
        self.momentum = AdaptiveMomentum(
            self.dynamics, self.topology, self.slots, meter, share, settings.follow
        )
        self.wait = StepWait(context, self.peers, self.run_progress)
        if sites := context.limits.sites:
            self.wait = Lockstep(context, self.peers, self.run_progress, sites)
        self.mixing = MixingMeter()
        parts = WorkerParts(
            context,
            self.topology,
            graph,
            self.dynamics,
            schedule,
            settings,
            ChunkMixer(context, self.slots, meter, settings.codec),
            self.peers,
            self.run_progress,
            self.wait,
            self._continue_at,
        )
        self.method = make_method(parts)
        self.exchanges = self.method.exchanges
        self.means = self.method.means
        self.meetings = self.method.meetings
        self.reductions = self.method.reductions
        if context.limits.keeps_ratio and isinstance(self.exchanges, PairExchanges):
            self.wait = RatioWait(context, self.peers, self.run_progress, self.exchanges)

    def _add_membership(self, settings: RunSettings, graph: Graph) -> None:
        """Create the parts that greet and watch the peers, whose `identity` has to be the same."""
        context = self.context
        self.identity = {
            "workers in the run": self.topology.n,
            "parameters in the model": self.slots.values,
            "number format": self.slots.array.dtype.str,
            "values in a chunk": self.slots.chunk,
            "layout of the model": settings.digest,
            "codec": settings.codec.title,
            **self.method.identity,
        }
        self.overlay: Overlay | None = None
        if self.peers.members is not None:
            self.identity["graph"] = "healing" if settings.heals else "named"
            self.overlay = Overlay(
                context,
                graph,
                self.peers.members,
                self.peers,
                self.method,
                self.run_progress,
                settings.shares_progress,
            )
        self.membership = Membership(
            context,
            self.identity,
            self.peers,
            self.method,
            self.reductions,
            self.run_progress,
            self.overlay,
        )

    def _make_checkpoints(self, settings: RunSettings) -> CheckpointCoordinator:
        context = self.context
        parts: dict[str, CheckpointedComponent | None] = {
            "clock": context.clock,
            "slots": self.slots,
            "agenda": self.agenda,
            "stats": context.stats,
            "momentum": self.momentum,
            "peers": self.peers,
            "exchanges": self.exchanges,
            "means": self.means,
            "progress": self.run_progress,
            "staleness": context.staleness,
            "members": self.peers.members,
            "history": context.history,
            "ledger": self.ledger,
        }
        whose = {
            "run": settings.run.partition("/")[0].partition("+")[0],
            "worker": self.me,
            **self.identity,
            "slots of the dynamics": list(self.slots.system.slots),
        }
        if not settings.heals:
            whose["neighbours"] = sorted(self._first_neighbours)
        present = {name: part for name, part in parts.items() if part is not None}
        return CheckpointCoordinator(context, whose, present, settings.checkpoint_every)

    def _make_staleness(self, settings: RunSettings) -> Staleness:
        context = self.context
        # DADAO's dual variables have to keep their sum, so none of its models may be left out.
        is_used = settings.leaves_out_stale and not self.slots.system.residual.any()
        staleness = Staleness(self.slots.chunks, context.limits.silent_s, is_used)
        staleness.team = self.run_progress.team
        staleness.has_old_rate = self.run_progress.trails_by
        staleness.unshared_steps = lambda: context.clock.steps - context.stats.shared_steps
        return staleness

    @property
    def me(self) -> int:
        """The number of this worker."""
        return self.context.me

    @property
    def outbox(self) -> list[m.Packet]:
        """The packets that the driver has to send."""
        return self.context.outbox

    @property
    def finished(self) -> bool:
        """Whether there are no more local steps, so that no more exchanges are started."""
        return self.run_progress.ended

    @finished.setter
    def finished(self, finished: bool) -> None:
        self.run_progress.ended = finished

    @property
    def ready(self) -> bool:
        """Whether training may begin: every neighbour has answered our greeting, or is given up.

        A worker that has restarted needs only one neighbour, and its parameters.
        """
        return not self.joining and self.membership.is_ready

    @property
    def joining(self) -> bool:
        """True while this worker has no parameters, and reads those of a peer."""
        return self.method.is_joining

    @property
    def next_use(self) -> float:
        """The time, in local steps, at which communication next needs the parameters."""
        return math.inf if self.finished else self.method.next_use(self.agenda.next_time)

    @property
    def progress(self) -> float | None:
        """The fraction of the planned steps that is done, or None without a plan."""
        if self.agenda.planned:
            return min(1.0, self.run_progress.step / self.agenda.planned)
        if not self.steps:
            return None
        return min(1.0, self.run_progress.step * self.run_progress.pace / self.steps)

    @property
    def synchronised_step(self) -> int:
        """The present step if `common_pieces` has the mean of all models after it, and else 0.

        It is minus that step if this worker was left out of its meeting, or if continuous means
        need one.
        """
        return self.method.synchronised_step

    def common_pieces(self) -> Iterator[tuple[int, Array]]:
        """Yield each piece of the workers' common model with its start."""
        return self.method.common_pieces()

    def write_common_model(self, memory: Array) -> None:
        """Put the workers' common model into `memory`, where it stays. It is not spare any more."""
        self.reductions.spare = None
        if self.meetings.result is memory:
            return
        self.reductions.vacate(memory, keeps_result=True)
        for start, values in self.common_pieces():
            memory[start : start + values.size] = values

    # events

    def start(self, now_s: float) -> None:
        """Begin to greet the neighbours."""
        for peer in self.peers.values():
            peer.begin(now_s)
        self.context.clock.advance(self.context.clock.steps, now_s)
        self.run_progress.start_step_timing(now_s)
        self.method.start()
        if self.overlay is not None:
            self.context.now_s = now_s
            self.overlay.start(is_late=self.reductions.returned)
        self.poll(now_s)

    def on_ready(self) -> None:
        """Exclude the first training step from the speed measurements, because it may include a
        long wait for other machines."""
        if self.context.limits.waits_before_training:
            self.method.on_ready()

    def measured_step(self) -> AbstractContextManager[object]:
        """Return a context for a local step in this process, so that the ledger measures it."""
        return self.context.instrument.measured_step()

    def plan(self, steps: int) -> None:
        """Begin a schedule that has waited for the length of the training: its steps, or ticks."""
        if self.agenda.is_waiting:
            self.agenda.begin(steps)
            self._skip_earlier_contacts()

    def _skip_earlier_contacts(self) -> None:
        for _ in self.agenda.due(self._joined_at, self.progress):
            pass  # they were due before this worker came

    def tell_values(self, values: Mapping[str, float]) -> None:
        """Give a user's schedule the numbers of a step, before `advance` counts that step."""
        if self.context.history:
            self.run_progress.values = {**self.run_progress.values, **values}

    def advance(self, steps: int, now_s: float) -> None:
        """Note that `steps` local steps are complete in total."""
        self.context.now_s = now_s
        if steps != self.context.clock.steps:
            made = steps - self.context.clock.steps
            self.mixing.on_steps(made, self.method.exchanges_made())
            self.context.clock.advance(steps, now_s)
            self.run_progress.on_steps(now_s)
            self.context.staleness.on_steps(made, now_s)
            self.deferred.poll(now_s, step_ended=True)
            self.context.trace("gradient", steps=steps)
            self.context.instrument.on_steps(steps)
            self.wait.on_step()
        self.poll(now_s)

    def poll(self, now_s: float) -> None:
        """Do what is due: exchanges, repeated messages, heartbeats and the merge."""
        self.context.now_s = now_s
        if self.context.fatal is not None:
            return
        self.context.bucket.refill(now_s)
        self.deferred.poll(now_s)
        for packet in self.checkpoints.take_ready():
            self._handle_when_free(packet)
        self.membership.poll()
        if self.joining and (last := self.run_progress.final_steps()):
            self.has_skipped_download = True
            self.method.skip_download()
            self.meetings.weight = lambda: 0.0
            self._continue_at(last)
        self._start_due_communication()
        self.method.poll()
        self.parcels.poll()
        self.departure.poll()
        self.reductions.poll(bool(self.exchanges.open))
        self.wait.poll()

    def wake_s(self) -> float:
        """Return the time when `poll` has to be called next, if no other event comes before."""
        clock = self.context.clock
        idle = self.finished or self.joining
        return min(
            math.inf if idle else clock.when(self.agenda.next_time),
            self.reductions.next_s(bool(self.exchanges.open)),
            self.deferred.next_s(),
            self.method.next_s(),
            self.parcels.next_s(),
            self.departure.next_s(),
            self.membership.next_s(),
            self.wait.next_s(),
        )

    def wake_step(self) -> float:
        """Return the local step after which `poll` has something to do."""
        if self.deferred.waiting or self.meetings.is_awaited or self.wait.share:
            return self.context.clock.steps + 1
        return self.next_use

    def receive(self, packet: m.Packet, now_s: float) -> None:
        """Handle a packet from a peer. Count and drop it if this worker cannot accept it."""
        self.context.now_s = now_s
        self.context.bucket.refill(now_s)
        self.context.stats.bytes_received += packet.counted_bytes
        if own := self._detours.receive(packet):
            self._receive_own(own)

    def _receive_own(self, packet: m.Packet) -> None:
        message = packet.message
        peer = self.peers.get(message.src)
        if isinstance(message, m.Refuse):
            why = f"worker {message.src} refuses: {message.reason}"
            self.membership.on_refusal(message.src, why)
        elif message.dst != self.me:
            reason = f"the message is for worker {message.dst}, but this is worker {self.me}"
            self.membership.refuse(message, reason)
        elif peer is None and self.membership.is_stranger(message):
            self.context.stats.refused += 1
        elif packet.damaged:
            self.context.stats.damaged += 1  # it will be requested again
            self.context.trace("damaged", peer=message.src, what=message.kind)
        elif isinstance(message, m.ReduceMessage):
            if peer is not None and peer.epoch == message.epoch:
                self.membership.note_standing(message)
            if message.round < FIRST_MEAN or not self.checkpoints.defer(packet):
                self._handle_when_free(packet)
        elif isinstance(message, m.Probe):
            self._on_probe(message)
        elif isinstance(message, m.Hello):
            self.membership.on_hello(message)
        elif peer is None:
            self.membership.on_other_worker(message)
        elif self.membership.is_stale(peer, message):
            self.membership.greet(peer)
        else:
            self.membership.on_sign_of_life(peer)
            self.membership.note_standing(message)
            may_wait = not (self.joining and isinstance(message, m.ContinuousMessage))
            may_wait &= not self.reductions.started  # after which no checkpoint is taken
            if not (may_wait and self.checkpoints.defer(packet)):
                self._handle_when_free(packet)

    def _on_probe(self, probe: m.Probe) -> None:
        """Answer a probe after the requests before it, or note the answer to one."""
        context = self.context
        if probe.answer:
            context.probed_s[probe.src, probe.for_receipts] = min(probe.asked_s, context.now_s)
            if peer := self.peers.get(probe.src):
                peer.round_trip.repeats = 0  # the connection has carried all that came before
        else:
            answer = partial(
                context.send,
                probe.src,
                m.Probe,
                asked_s=probe.asked_s,
                answer=True,
                for_receipts=probe.for_receipts,
            )
            self.deferred.run_or_drop(
                ("probe", probe.src, probe.for_receipts), answer, context.now_s
            )

    def _handle_when_free(self, packet: m.Packet) -> None:
        """Handle a packet now, or when the optimizer does not use the state any more."""
        if isinstance(packet.message, m.ReduceMessage):
            self.method.receive_from_tree(packet.message, packet.payload)
        elif isinstance(packet.message, USES_STATE):
            action = partial(self._handle_packet, packet)
            self.deferred.run_or_drop(packet.key, action, self.context.now_s)
        else:
            self._handle_packet(packet)

    def _handle_packet(self, packet: m.Packet) -> None:
        """Handle a packet, unless its sender has restarted since it arrived."""
        peer = self.peers.get(packet.message.src)
        if peer is not None and not self.membership.is_stale(peer, packet.message):
            self._dispatch(peer, packet)
            self._adapt_momentum(has_lock=isinstance(packet.message, USES_STATE))
            self.wait.poll()

    def _adapt_momentum(self, has_lock: bool) -> None:
        """Follow the rate of exchanges, unless the steps wait so that it is the planned one."""
        if not isinstance(self.wait, RatioWait):
            self.momentum.adapt_to_rate(self.context.time)
        elif has_lock and self.wait.has_lost_ratio:
            before = self.slots.system
            self.momentum.adapt_to_rate(self.context.time)
            if self.slots.system is not before:
                self.context.on_new_constants()

    def _dispatch(self, peer: Peer, packet: m.Packet) -> None:
        message = packet.message
        if isinstance(message, m.Beat):
            self.membership.on_heartbeat(peer, message)
        elif isinstance(message, m.ParcelMessage):
            self.parcels.receive(packet)
        elif isinstance(message, m.Memo):
            assert packet.payload is not None
            # Only an unchanged script takes the other memos.
            if message.name == STATISTICS or self.run_progress.training.part is not None:
                self.memos.receive(message, packet.payload.tobytes())
        elif isinstance(message, m.Stepped):
            self.wait.hear(message)
            self.method.poll()
        elif isinstance(message, m.Gone):
            self.membership.on_end(peer.id, message.reason)
        else:
            self.method.receive(peer, packet)

    # contacts and momentum

    def _start_due_communication(self) -> None:
        """Start the pairwise exchanges and averaging rounds that are due."""
        if self.finished or self.joining:
            return
        if self.context.history and self.agenda.next_time <= self.context.time:
            self.deferred.run("look", self.context.history.look, self.context.now_s)
        unusable = self.peers.suspended | self._cut_edges()
        for peer in self.agenda.due(self.context.time, self.progress, unusable):
            if not self.meetings.is_open:
                self._contact(peer)

    def _cut_edges(self) -> set[int]:
        """Return the living peers whose link is broken, if the graph is the user's own.

        Such an edge rests, because exchanges on a detour would hide what a broken link does.
        """
        if self._heals:
            return set()
        return {k for k, peer in self.peers.items() if peer.state == "alive" and not peer.has_link}

    def _contact(self, peer: int) -> None:
        """Contact `peer`. If the schedule lacks the present neighbours, these take turns."""
        neighbours = self.peers.neighbours
        is_informed = bool(self.agenda.moment.readings.met)
        is_meant = peer in neighbours and (is_informed or neighbours == self._first_neighbours)
        if peer in self._cut_edges():
            self.context.stats.skipped["peer silent"] += 1
            self.context.note_contact(peer, "skipped")
        elif peer == EVERYONE or is_meant:
            self.method.contact(peer)
        elif neighbours:
            self._turn += 1
            self.method.contact(neighbours[self._turn % len(neighbours)])
        else:
            self.context.stats.skipped["peer dead"] += 1

    def refresh(self, now_s: float) -> None:
        """Apply the pending momentum updates to all chunks, before a gradient is computed. Raise
        ParametersLocked if the optimizer holds the lock."""
        self.context.now_s = now_s
        for chunk in range(self.slots.chunks):
            with self.deferred.guard:  # for each chunk, so that the optimizer waits for one only
                self.slots.drift(chunk, self.context.time)
            self.context.keep_alive()

    # weights that a script has restored

    def expect_restored(self) -> None:
        """Stop gossiping until `load_restored`, so that no peer mixes with the old parameters."""
        self.method.expects_restored = True
        self.means.expect_restored()

    def load_restored(self, vector: Array) -> None:
        """Go on from the parameters `vector`, and forget what was under way. Hold the lock."""
        self.slots.replace(
            self.dynamics.initial(vector), self.context.time, self.context.keep_alive
        )
        self.method.on_restored()

    # checkpoints

    def checkpoint(self, now_s: float) -> Tree:
        """Take and return a checkpoint, between two local steps. The next `poll` handles the
        messages that have waited for it."""
        self.context.now_s = now_s
        return self.checkpoints.take()

    def restore(self, tree: Tree) -> None:
        """Continue from a checkpoint, before `start`. Raise ConfigError if it is another
        worker's."""
        self.checkpoints.restore(tree)
        self.context.staleness.trust_peers()

    @property
    def checkpoint_step(self) -> float:
        """The step after which a checkpoint is due; inf while joining or in the final merge."""
        if self.reductions.started or self.joining:
            return math.inf
        return self.checkpoints.due_step

    def rejoin(self, tree: Tree | None, now_s: float) -> None:
        """Rejoin a run after a restart of this worker. Call this before `start`.

        The state comes from this worker's own checkpoint `tree`, or from a neighbour if there is
        none. Exchanges that were open before the restart are settled by rule (see `membership`).
        The ledger must be a `resumed` one: it begins again here, and the audit expects nothing of
        the earlier one, which was never closed.
        """
        self.reductions.returned = True
        self.context.now_s = now_s
        if tree is None:
            self.start_download()
        else:
            self.checkpoints.restore(tree, new_epoch=True)
            self.means.rejoin_after_restart(up_to_date=False)
            self._report_restart()
        self.run_progress.since = self.context.epoch + 1

    def start_download(self) -> None:
        """Read the parameters from a neighbour that has some. Call this before `start`."""
        self.context.staleness.has_model = False
        self.method.begin_download()

    def _continue_at(self, steps: int, vector: Array | None = None) -> None:
        """Jump to the step count of the peer whose model was downloaded. `vector` has its
        parameters, unless they are loaded already."""
        self.context.clock.advance(steps, self.context.now_s)
        self.run_progress.start_step_timing(self.context.now_s)
        self.checkpoints.step = steps
        self.context.staleness.has_model = True
        self.context.stats.shared_steps = steps  # it has nothing that the others lack
        time = self.context.time
        if vector is not None:
            self.slots.reset(self.dynamics.initial(vector), time)
        self.momentum.meter.start(time)
        if self.context.history:
            self.context.history.begin()
        self._joined_at = time
        self._skip_earlier_contacts()
        self.means.rejoin_after_restart(up_to_date=True)
        self._report_restart()

    def _report_restart(self) -> None:
        self.context.instrument.on_restart()
        if self.reductions.returned:
            steps = self.context.clock.steps
            self.context.trace("fault", what="this worker has restarted", steps=steps)
            self.membership.beat_at_s = -math.inf  # a merge leaves out workers without a model

    def close(self, now_s: float) -> None:
        """End this worker, and complete its ledger."""
        self.context.now_s = now_s
        self.exchanges.close()
        self.context.instrument.close()

    def depart(self, within_s: float, now_s: float) -> None:
        """Begin to leave the run on purpose; see `departure`. There are no more local steps."""
        self.finished = True
        self.run_progress.has_left = True
        self.context.now_s = now_s
        self.method.depart(self.departure, within_s)
        self.poll(now_s)

    def leave(self, reason: str) -> None:
        """Tell the neighbours that this worker stops for good."""
        if self.departure.began:
            reason = LEFT
        for peer in self.peers.values():
            if peer.has_sent_hello:
                self.context.send(peer.id, m.Gone, reason=reason)

    # the global merge

    def meet(self, now_s: float) -> None:
        """Ask all workers for the mean of their models after the present step (see `meetings`)."""
        self.refresh(now_s)
        self.exchanges.mixing.check(self.slots.array[0])
        self.meetings.call()
        self.poll(now_s)

    def reduce(self, round: int, vector: Array, weight: float, now_s: float) -> TreeAllReduce:
        """Join an all-reduce that computes the weighted mean of every worker's `vector`.

        All vectors must have the same length. Round 0 is the merge of the parameters. After this
        call the worker makes no more steps, and starts no exchange.
        """
        self.finished = True
        self.refresh(now_s)
        self.exchanges.mixing.check(vector)
        self.means.end()
        if not self.reductions and self.overlay is not None and self.overlay.search_all():
            self.reductions.searches_until_s = now_s + 2 * self.context.limits.silent_s
        reduction = self.reductions.join(
            round, vector, 0.0 if self.has_skipped_download else weight
        )
        self.poll(now_s)
        return reduction
