"""One worker as a state machine: (state, event) → packets in an outbox.

It has no clock, socket, thread or torch. A driver passes events and the time in seconds, sends the
packets in `outbox`, has a store run the `jobs`, and calls `poll` at the time `wake_s()`.
`simulation` and `runtime` drive this same class.

    start       the driver is ready to carry messages
    advance     local gradient steps are done
    receive     a packet has arrived
    poll        time has passed
    meet        the script needs the mean of all models now
    reduce      training is over, and the worker takes part in a global mean
    checkpoint  return the complete state, between two steps; `restore` continues from it
"""

import math
from collections.abc import Mapping

from decent.dynamics import Dynamics, system_on, with_schedule
from decent.schedule import Never, Schedule, is_own
from decent.topology import Topology
from decent.worker.checkpoint import CheckpointCoordinator, CheckpointedComponent, Tree
from decent.worker.contacts.history import ContactHistory
from decent.worker.contacts.observer import Observer
from decent.worker.contacts.ratio import RatioWait
from decent.worker.contacts.scheduled import ScheduledContacts, make_agenda
from decent.worker.dispatch import PacketDispatcher
from decent.worker.jobs import Jobs
from decent.worker.lockstep import Lockstep
from decent.worker.means.reduction import TreeAllReduce
from decent.worker.memos import Memos
from decent.worker.methods import make_method
from decent.worker.methods.base import AveragingMethod, WorkerComponents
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
from decent.worker.peers.staleness import OwnTraining, Staleness
from decent.worker.progress import ProgressTracker
from decent.worker.setup import Driver, RunSettings, make_context
from decent.worker.slots import Array, Slots
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m


def _make_membership(method: AveragingMethod) -> Membership:
    """Create the components that greet and watch the peers, whose `identity` has to be the same."""
    components = method.components
    settings = components.settings
    identity = {
        "workers in the run": components.topology.n,
        "parameters in the model": method.slots.values,
        "number format": method.slots.array.dtype.str,
        "values in a chunk": method.slots.chunk,
        "layout of the model": settings.digest,
        "codec": settings.codec.title,
        **method.identity,
    }
    overlay = None
    if components.peers.members is not None:
        identity["graph"] = "healing" if settings.heals else "named"
        overlay = Overlay(
            components.context,
            components.graph,
            components.peers,
            method.events,
            components.progress,
            settings.shares_progress,
        )
    return Membership(
        components.context, identity, components.peers, method.events, components.progress, overlay
    )


class Worker:
    """The communication protocol of worker number `me`, as a state machine without I/O.

    `state` (S, d) is changed in place; row 0 holds the parameters (see `slots`).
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
        dynamics = with_schedule(dynamics, schedule)
        self.steps = settings.steps
        self.has_skipped_download = False
        self.context = context = make_context(me, settings, driver)

        share = settings.codec.mixed_share
        system = system_on(dynamics, topology, share)
        check_system(dynamics.name, system, isolated=isinstance(schedule, Never))
        self.slots = slots = Slots(state, system, context.limits.chunk)
        self._store = driver.store
        if driver.store is not None:
            self.jobs.lag = 0
            self.jobs.on_added = self.run_jobs
            self.jobs.finish = self._finish_jobs
        graph, members = graph_and_members(context, topology, settings)
        founder = me if members is None else me % topology.n  # a later worker has the rates of one
        rates = topology.neighbours(founder)
        self.peers = peers = Peers({k: Peer(k, 0.0) for k in rates if me == founder}, members)
        sites = context.limits.sites
        progress = ProgressTracker(context.clock, peers, settings.steps, sites is not None)
        self.run_progress = progress
        detours = Detours(context, peers)
        context.route = detours.route
        context.staleness = self._make_staleness(settings)

        agenda = make_agenda(context, schedule, topology, settings, founder)
        if is_own(schedule):
            context.history = ContactHistory(context.jobs, slots.array[0])
            observer = Observer(me, graph, peers, progress, context.history)
            agenda.moment.readings.source = observer.read
        meter = RateMeter(sum(rates.values()) * share, agenda.moment)
        self.momentum = AdaptiveMomentum(dynamics, topology, slots, meter, share, settings.follow)
        self.mixing = MixingMeter()
        self.wait = StepWait(context, peers, progress)
        if sites:
            self.wait = Lockstep(context, peers, progress, sites)
        components = WorkerComponents(
            context,
            topology,
            graph,
            dynamics,
            schedule,
            settings,
            ChunkMixer(context, slots, meter, settings.codec),
            peers,
            progress,
            self.wait,
            self._continue_at,
        )
        self.method = method = make_method(components)
        self.exchanges = method.exchanges
        self.means = method.means
        self.reductions = method.reductions
        if context.limits.keeps_ratio and isinstance(self.exchanges, PairExchanges):
            self.wait = RatioWait(context, peers, progress, self.exchanges)
        self.contacts = ScheduledContacts(context, agenda, peers, method, [*rates], settings.heals)

        self.membership = _make_membership(method)
        self.departure = Departure(context, self.exchanges, peers)
        self.parcels = Parcels(context, peers, slots.array[0])
        self.memos = Memos(context, peers, context.limits.chunk * state.itemsize)
        if driver.ledger is not None:
            driver.ledger.attach(context, slots)
        self.checkpoints = self._make_checkpoints(settings, driver)
        self._dispatcher = PacketDispatcher(
            context,
            detours,
            self.membership,
            self.checkpoints,
            method,
            self.momentum,
            self.wait,
            self.parcels,
            self.memos,
        )

    def _make_checkpoints(self, settings: RunSettings, driver: Driver) -> CheckpointCoordinator:
        context = self.context
        components: dict[str, CheckpointedComponent | None] = {
            "clock": context.clock,
            "slots": self.slots,
            "agenda": self.contacts.agenda,
            "stats": context.stats,
            "momentum": self.momentum,
            "peers": self.peers,
            "exchanges": self.exchanges,
            "means": self.means,
            "progress": self.run_progress,
            "staleness": context.staleness,
            "members": self.peers.members,
            "history": context.history,
            "ledger": driver.ledger,
        }
        whose = {
            "run": settings.run.partition("/")[0].partition("+")[0],
            "worker": self.me,
            **self.membership.identity,
            "slots of the dynamics": list(self.slots.system.slots),
        }
        if not settings.heals:
            whose["neighbours"] = sorted(self.contacts.first_neighbours)
        present = {name: each for name, each in components.items() if each is not None}
        return CheckpointCoordinator(context, whose, present, settings.checkpoint_every)

    def _make_staleness(self, settings: RunSettings) -> Staleness:
        context = self.context
        # DADAO's dual variables have to keep their sum, so none of its models may be left out.
        is_used = settings.leaves_out_stale and not self.slots.system.residual.any()
        training = OwnTraining(
            team=self.run_progress.team,
            has_old_rate=self.run_progress.trails_by,
            unshared_steps=lambda: context.clock.steps - context.stats.shared_steps,
        )
        return Staleness(self.slots.chunks, context.limits.silent_s, is_used, training)

    @property
    def me(self) -> int:
        """The number of this worker."""
        return self.context.me

    @property
    def outbox(self) -> list[m.Packet]:
        """The packets that the driver has to send."""
        return self.context.outbox

    @property
    def jobs(self) -> Jobs:
        """The jobs that the driver has to pass to the store."""
        return self.context.jobs

    def run_jobs(self, step: int | None = None) -> None:
        """Run the waiting jobs in the driver's store, which has the steps up to `step`."""
        assert self._store is not None
        step = self.context.clock.steps if step is None else step
        if waiting := [*self.jobs.waiting]:
            self.jobs.waiting.clear()
            results = self._store.run_now(waiting, step, self.context.instrument.measured_step)
            self.jobs.on_results(results, waiting[-1][0], step)

    def _finish_jobs(self) -> None:
        while self.jobs.waiting:
            self.run_jobs()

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
    def _makes_contacts(self) -> bool:
        return not (self.run_progress.ended or self.joining)

    @property
    def next_use(self) -> float:
        """The time, in local steps, at which communication next needs the parameters."""
        if self.run_progress.ended:
            return math.inf
        return self.method.next_use(self.contacts.agenda.next_time)

    @property
    def progress(self) -> float | None:
        """The fraction of the planned steps that is done, or None without a plan."""
        if self.contacts.agenda.planned:
            return min(1.0, self.run_progress.step / self.contacts.agenda.planned)
        if not self.steps:
            return None
        return min(1.0, self.run_progress.step * self.run_progress.pace / self.steps)

    # events

    def start(self, now_s: float) -> None:
        """Begin to greet the neighbours."""
        for peer in self.peers.values():
            peer.begin(now_s)
        self.context.clock.advance(self.context.clock.steps, now_s)
        self.run_progress.start_step_timing(now_s)
        self.method.start()
        if overlay := self.membership.overlay:
            self.context.now_s = now_s
            overlay.start(is_late=self.reductions.returned)
        self.poll(now_s)

    def on_ready(self) -> None:
        """Exclude the first training step from the speed measurements, because it may include a
        long wait for other machines."""
        self.method.on_ready()

    def plan(self, steps: int) -> None:
        """Begin a schedule that has waited for the length of the training: its steps, or ticks."""
        if self.contacts.agenda.is_waiting:
            self.contacts.agenda.begin(steps)
            self.contacts.skip_earlier(self.progress)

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
            self.context.deferred.poll(now_s, step_ended=True)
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
        self.context.deferred.poll(now_s)
        self._dispatcher.poll()
        self.membership.poll()
        if self.joining and (last := self.run_progress.final_steps()):
            self.has_skipped_download = True
            self.method.skip_download()
            self.method.meetings.weight = lambda: 0.0
            self._continue_at(last)
        if self._makes_contacts:
            self.contacts.start_due(self.progress)
        self.method.poll()
        self.parcels.poll()
        self.departure.poll()
        self.reductions.poll(bool(self.exchanges.open))
        self.wait.poll()

    def wake_s(self) -> float:
        """Return the time when `poll` has to be called next, if no other event comes before."""
        clock = self.context.clock
        return min(
            clock.when(self.contacts.agenda.next_time) if self._makes_contacts else math.inf,
            self.reductions.next_s(bool(self.exchanges.open)),
            self.context.deferred.next_s(),
            self.method.next_s(),
            self.parcels.next_s(),
            self.departure.next_s(),
            self.membership.next_s(),
            self.wait.next_s(),
        )

    def wake_step(self) -> float:
        """Return the local step after which `poll` has something to do."""
        if self.context.deferred.waiting or self.method.meetings.is_awaited or self.wait.share:
            return self.context.clock.steps + 1
        return self.next_use

    def receive(self, packet: m.Packet, now_s: float) -> None:
        """Handle a packet from a peer. Count and drop it if this worker cannot accept it."""
        self.context.now_s = now_s
        self.context.bucket.refill(now_s)
        self.context.stats.bytes_received += packet.counted_bytes
        self._dispatcher.receive(packet)

    def refresh(self, now_s: float) -> None:
        """Apply the pending momentum updates to all chunks, before a gradient is computed."""
        self.context.now_s = now_s
        for chunk in range(self.slots.chunks):
            with self.context.deferred.guard:
                self.slots.drift(chunk, self.context.time)
            self.context.keep_alive()

    # checkpoints

    def checkpoint(self, now_s: float) -> Tree:
        """Take and return a checkpoint, between two local steps. The next `poll` handles the
        messages that have waited for it."""
        self.context.now_s = now_s
        self.context.read_model_now()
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

    def _continue_at(self, steps: int, state: Array | None = None) -> None:
        """Jump to the steps of the peer whose model was read, and take a `state` made of that."""
        self.context.clock.advance(steps, self.context.now_s)
        self.run_progress.start_step_timing(self.context.now_s)
        self.checkpoints.step = steps
        self.context.staleness.has_model = True
        self.context.stats.shared_steps = steps  # it has nothing that the others lack
        time = self.context.time
        if state is not None:
            self.slots.reset(state, time)
        self.momentum.meter.start(time)
        if self.context.history:
            self.context.history.begin()
        self.contacts.joined_at = time
        self.contacts.skip_earlier(self.progress)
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
        self.run_progress.ended = True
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
        self.context.read_model_now()
        self.refresh(now_s)
        self.exchanges.mixing.check(self.slots.array[0])
        self.method.meetings.call()
        self.poll(now_s)

    def reduce(self, round: int, vector: Array, weight: float, now_s: float) -> TreeAllReduce:
        """Join an all-reduce that computes the weighted mean of every worker's `vector`.

        All vectors must have the same length. Round 0 is the merge of the parameters. After this
        call the worker makes no more steps, and starts no exchange.
        """
        self.run_progress.ended = True
        if round == 0:
            self.context.read_model_now()
        self.refresh(now_s)
        self.exchanges.mixing.check(vector)
        self.means.end()
        overlay = self.membership.overlay
        if not self.reductions and overlay is not None and overlay.search_all():
            self.reductions.searches_until_s = now_s + 2 * self.context.limits.silent_s
        offered = 0.0 if self.has_skipped_download else weight
        reduction = self.reductions.join(round, vector, offered)
        self.poll(now_s)
        return reduction
