"""Which members a worker is connected to, and the news that it passes on to them.

Each worker works out from its list whom it needs, and says so in its heartbeats. Lists may differ
for a moment, so a connection lasts while either end needs it. Only an end whose graph has the
edge opens exchanges on it, and that end needs it until they are complete. So no change of the graph
cuts an exchange between living workers short.

    edges      its neighbours in the graph. If that heals, workers with a part of the batch choose
               among each other, because a model without weight would pass nothing on
    contacts   the neighbours from which it reads its first model; those in the tree of an open
               mean; the next groups, if a fixed graph has fallen apart; workers that its launcher
               has found; those on a detour; and a few dead members at a time, so that a split heals
"""

import math
from collections import defaultdict
from dataclasses import dataclass

from decent.topology import Topology
from decent.topology.healing import HealingGraph, first_of_each_group, healing_graph
from decent.worker.context import Context
from decent.worker.means.trees import Graph
from decent.worker.peers.events import PeerEvents
from decent.worker.peers.members import Members, size_of
from decent.worker.peers.peer import Peer, Peers
from decent.worker.progress import ProgressTracker
from decent.worker.setup import RunSettings
from decent.worker.wire.messages import Health, Member, Need, News, PartStage, Role

NEWS_S = 0.1
"""the least time between two rounds of urgent news"""
NEWS_BYTES = 3000
"""of the records in a heartbeat, unless a single one is larger"""
MAX_EDGES = 7
"""While lists differ, many peers may need an edge, and each costs a copy of the model."""
PROBED = 4
"""dead members that a worker tries to reach at a time. Half of them were heard last"""
SEARCHED = 32
"""Before the merge, the living workers divide the dead ones if there are more than so many."""


def graph_and_members(
    context: Context, topology: Topology, settings: RunSettings
) -> tuple[Graph, Members | None]:
    """Return a worker's graph, and its list of members unless its peers are all that it needs."""
    n = topology.n
    is_complete = len(topology.edges) == n * (n - 1) // 2
    can_grow = settings.heals and settings.places > n > 1
    if is_complete and not can_grow:
        return topology, None
    if settings.heals:
        graph = healing_graph(topology.family, n, max(n, settings.places))
        return graph, Members(context, n, graph.n)
    return topology, Members(context, n, n) if settings.shares_progress else None


@dataclass
class Contact:
    """What two workers need of each other, and how many changes of each list the other has."""

    ours: Need = Need.NOTHING
    theirs: Need = Need.NOTHING
    told: Need = Need.NOTHING
    sent: int = 0
    heard: int = 0
    restarted_at: int = 0  # the change after which its present process was met
    has_gap: bool = False  # in what was heard
    suspected_s: float = -math.inf
    heard_s: float = -math.inf


class DeadSearch:
    """Chooses the dead members that a worker tries to reach, so that a split heals."""

    def __init__(self, context: Context, members: Members, contacts: dict[int, Contact]) -> None:
        self.tried: list[int] = []
        self._context = context
        self._members = members
        self._contacts = contacts
        self._tried_s: dict[int, float] = {}  # when each was last tried
        self._until_s = -math.inf

    def take_turns(self) -> None:
        """Choose the next few, if the present ones have had their time."""
        lost = self._members.lost_s
        if self._context.now_s >= self._until_s:
            latest = sorted(lost, key=self._recency)[-PROBED // 2 :]
            others = sorted(lost.keys() - latest, key=self._urgency, reverse=True)
            self._try([*latest, *others][:PROBED])

    def _recency(self, worker: int) -> tuple[float, float]:
        """Return when a dead member was last heard here, and when it was given up."""
        return self._contacts[worker].heard_s, self._members.lost_s[worker]

    def _urgency(self, worker: int) -> tuple[float, float]:
        """Return a key by which a dead member is tried the more often, the later it was lost."""
        now_s = self._context.now_s
        lost_s = self._members.lost_s[worker]
        untried_s = now_s - self._tried_s.get(worker, -math.inf)
        return min(1.0, untried_s / (now_s - lost_s + 1)), lost_s

    def _try(self, workers: list[int]) -> None:
        self.tried = workers
        self._tried_s |= dict.fromkeys(workers, self._context.now_s)
        self._until_s = self._context.now_s + self._context.limits.dead_s

    def try_all(self) -> bool:
        """Choose all, or this worker's share of many. Return whether some were not being tried."""
        members = self._members
        dead = sorted(members.lost_s)
        if {*dead} <= {*self.tried}:
            return False
        rank = sum(each not in members.absent for each in range(self._context.me))
        stride = min(members.count, math.ceil(len(dead) / SEARCHED))
        self._try([*self.tried, *dead[rank % stride :: stride]])
        return True


class Overlay:
    """Keeps `peers` in line with the `members`, and tells the method of each change."""

    def __init__(
        self,
        context: Context,
        graph: Graph,
        peers: Peers,
        events: PeerEvents,
        progress: ProgressTracker,
        spreads_progress: bool,
    ) -> None:
        assert peers.members is not None
        self.members = peers.members
        self.has_list = False
        """whether a peer has sent its whole list"""
        self.groups = 1
        """into which the graph has fallen"""
        self._context = context
        self._graph = graph
        self._peers = peers
        self._events = events
        self._progress = progress
        self._spreads_progress = spreads_progress
        self._contacts: dict[int, Contact] = defaultdict(Contact)
        self._needed: dict[int, Need] = {}  # by the graph
        self._edges: set[int] = set()  # that the method has
        self._callers: set[int] = set()  # that need this worker, and are not among its peers
        self._found_until_s: dict[int, float] = {}
        self._search = DeadSearch(context, self.members, self._contacts)
        self._start_until_s = math.inf
        self._idle_since_s = math.inf  # without a part of the batch
        self._updated_s = -math.inf
        self._is_due = True

    def start(self, is_late: bool) -> None:
        """Begin with the edges that the method has from the first graph, or from a checkpoint."""
        self.members.is_late = is_late
        self._start_until_s = self._context.now_s + self._context.limits.start_s
        self._edges = self._events.edges()
        for worker in self._edges:  # until it says otherwise, it may have an open exchange
            self._contacts[worker].theirs = Need.NOTHING if is_late else Need.EDGE
        self.members.start()
        self.members.moved.add(self._context.me)

    def introduce(self, worker: int) -> None:
        """Try to reach `worker`, which has started but may be known to no member."""
        self._found_until_s[worker] = self._context.now_s + self._context.limits.dead_s
        self.members.moved.add(self._context.me)

    @property
    def is_alone(self) -> bool:
        """Whether no other worker is a member, or is about to become one."""
        return self.members.count == 1 and not self._found_until_s

    # news

    def news_for(self, worker: int) -> News:
        """Return the changes of the list that `worker` lacks, as many as fit into a heartbeat."""
        contact = self._contacts[worker]
        after = contact.sent
        records: list[Member] = []
        size = 0
        for record, number, source in self.members.since(after):
            if source != worker or number <= contact.restarted_at:
                size += size_of(record)
                if records and size > NEWS_BYTES:
                    self._is_due = True
                    break
                records.append(record)
            contact.sent = number
        contact.told = contact.ours
        repeat_after = contact.heard if contact.has_gap else None
        is_all = contact.sent == self.members.changes and (
            self.has_list or not self._events.is_joining()
        )
        return News(contact.ours, after, contact.sent, is_all, repeat_after, tuple(records))

    def has_news_for(self, worker: int) -> bool:
        contact = self._contacts[worker]
        entries = self.members.since(contact.sent)
        return contact.ours != contact.told or any(each.source != worker for each in entries)

    def hear(self, worker: int, news: News) -> None:
        """Take a peer's news. Peers and edges only change in `update`, as they may be in use."""
        contact = self._contacts[worker]
        contact.heard_s = self._context.now_s
        self._is_due |= contact.theirs != news.need
        contact.theirs = news.need
        if news.repeat_after is not None:
            contact.sent = min(contact.sent, news.repeat_after)
        contact.has_gap = news.after > contact.heard
        if not contact.has_gap:
            contact.heard = max(contact.heard, news.through)
            self.has_list |= news.is_all
        for record in news.records:
            if self.members.hear(record, worker) and record.progress is not None:
                peer = self._peers.get(record.worker)
                if peer is None or not (peer.is_connected and peer.epoch == record.epoch):
                    is_in_cut = record.cut <= self._context.cut
                    self._progress.on_report(record.worker, record.progress, is_in_cut)

    def on_call(self, worker: int, need: Need = Need.CONTACT) -> None:
        """Note that `worker`, which is no peer, has asked for this one."""
        if need:
            self._contacts[worker].theirs = need
            self._callers.add(worker)
            self._is_due = True

    def on_greeting(self, worker: int, is_new: bool) -> None:
        """Note a hello. The process of `worker` knows nothing yet if it `is_new`."""
        self._is_due = True
        if is_new:
            former = self._contacts[worker]
            self._contacts[worker] = Contact(
                former.ours, former.theirs, restarted_at=self.members.changes
            )

    # time

    def next_s(self) -> float:
        """Return the time at which `update` is due, if that is before the next heartbeat."""
        is_due = self._is_due or self.members.is_urgent or self.members.moved
        return self._updated_s + NEWS_S if is_due else math.inf

    def publish(self) -> None:
        """Bring this worker's own record up to date."""
        report = self._progress.report() if self._spreads_progress else None
        self.members.publish(self._role(), report)

    def _role(self) -> Role:
        now_s = self._context.now_s
        if self.members.is_late and (self._events.is_joining() or not self.has_list):
            return Role.JOINING
        part = self._progress.training.part
        is_behind = self._context.staleness.is_behind  # nobody begins an exchange with a spare
        if part is None or part.share or is_behind:
            self._idle_since_s = math.inf
            return Role.TRAINING
        if part.stage is PartStage.DIVIDING:  # and not, say, on its way to a checkpoint's step
            self._idle_since_s = min(self._idle_since_s, now_s)
        is_idle = now_s > self._idle_since_s + self._context.limits.silent_s
        return Role.SPARE if is_idle or self.members.own.role else Role.TRAINING

    def check_silence(self) -> None:
        """Suspect silent peers, give up suspects, and choose the dead member that is tried next."""
        now_s = self._context.now_s
        limits = self._context.limits
        members = self.members
        for worker in self._peers.suspended:
            contact = self._contacts[worker]
            if contact.ours and now_s >= contact.suspected_s + limits.silent_s:
                contact.suspected_s = now_s
                members.accuse(worker, Health.SUSPECT)
        members.declare_deaths()
        if now_s > self._start_until_s:
            self._start_until_s = math.inf
            for worker in members.awaited:
                members.accuse(worker, Health.DEAD)
        for worker in [k for k, until_s in self._found_until_s.items() if until_s < now_s]:
            del self._found_until_s[worker]
            members.moved.add(self._context.me)
        self._search.take_turns()

    def search_all(self) -> bool:
        """Try to reach all dead members now. Return whether some were not being tried."""
        has_more = self._search.try_all()
        self._is_due |= has_more
        return has_more

    def extend_timeouts(self, silence_s: float) -> None:
        """Give all members more time, because this worker could not listen."""
        self._start_until_s += silence_s
        self.members.extend_timeouts(silence_s)

    # the graph

    def update(self) -> tuple[list[Peer], list[Peer]]:
        """Add and drop peers and edges. Return the peers that are new, and those that have gone."""
        members = self.members
        peers = self._peers
        self.publish()
        self._updated_s = self._context.now_s
        self._is_due = False
        members.is_urgent = False
        if members.moved:
            self._follow_members()
        in_means = {k for trees in self._events.reductions.open_trees() for k in trees.all_peers()}
        needed = dict.fromkeys(in_means, Need.CONTACT)
        needed |= dict.fromkeys(members.absent.intersection(self._search.tried), Need.CONTACT)
        lately_s = self._context.now_s - self._context.limits.dead_s
        needed |= {k: Need.CONTACT for k, peer in peers.items() if peer.carried_s > lately_s}
        needed |= self._needed
        needed |= dict.fromkeys(self._events.exchanges.open, Need.EDGE)
        added = [self._add(worker) for worker in sorted({*needed, *self._callers} - peers.keys())]
        self._callers.clear()
        dropped = []
        for peer in list(peers.values()):
            contact = self._contacts[peer.id]
            contact.ours = needed.get(peer.id, Need.NOTHING)
            if peer.state == "dead":
                contact.theirs = Need.NOTHING
            if isinstance(self._graph, HealingGraph):
                self._update_edge(peer, contact)
            if not (contact.ours or contact.theirs):
                dropped.append(peers.remove(peer.id))
                self._review_report(peer.id)
        peers.neighbours = sorted(k for k in self._edges if self._needed.get(k) is Need.EDGE)
        return added, dropped

    def _review_report(self, worker: int) -> None:
        """Drop or update the last report of a former peer, which may say that it still trains."""
        record = self.members.record_of(worker)
        if not self._spreads_progress:
            self._progress.reports.pop(worker, None)
        elif record.progress is not None and record.progress.ended:  # `hear` skips those of peers
            self._progress.on_report(worker, record.progress, record.cut <= self._context.cut)

    def _add(self, worker: int) -> Peer:
        peer = self._peers.add(worker, self._context.now_s)
        if worker in self.members.absent and worker not in self._callers:
            peer.state = "dead"
        elif self._start_until_s < math.inf and worker in self.members.awaited:
            peer.state = "expected"
        return peer

    def _update_edge(self, peer: Peer, contact: Contact) -> None:
        has_answered = peer.is_connected and peer.epoch >= self.members.record_of(peer.id).epoch
        is_needed = Need.EDGE in (contact.ours, contact.theirs)
        is_possible = (
            peer.id not in self.members.absent and self.members.own.role is not Role.JOINING
        )
        if peer.id in self._edges and not (is_needed and is_possible):
            self._edges.remove(peer.id)
            self._events.on_edge_dropped(peer)
        elif peer.id not in self._edges and is_needed and is_possible and has_answered:
            if len(self._edges) >= MAX_EDGES:
                self._is_due = True  # to look again
                return
            self._edges.add(peer.id)
            self._events.on_edge_added(peer)

    def _follow_members(self) -> None:
        members = self.members
        for worker in sorted(members.moved):
            peer = self._peers.get(worker)
            if worker in members.absent:
                if peer is not None:
                    peer.state = "dead"
                self._events.on_lost(worker)
            elif peer is not None and peer.state == "dead":  # it is back
                peer.expect_answer(self._context.now_s)
        members.moved.clear()
        if isinstance(self._graph, HealingGraph):
            self._needed = self._needs_in_healing_graph(self._graph)
        else:
            self._needed = self._needs_in_fixed_graph(self._graph)

    def _needs_in_healing_graph(self, graph: HealingGraph) -> dict[int, Need]:
        me = self._context.me
        members = self.members
        role = members.own.role
        # Every member needs some that watch it, also one without a model or a part.
        needs = dict.fromkeys(graph.neighbours(me, members.absent), Need.CONTACT)
        if self._found_until_s:
            near = graph.neighbours(me, members.absent - self._found_until_s.keys())
            needs |= dict.fromkeys(near, Need.CONTACT)
        left_out = members.absent | members.joining
        if role is Role.TRAINING:
            left_out |= members.spares
        need = Need.CONTACT if role is Role.JOINING else Need.EDGE
        return needs | dict.fromkeys(graph.neighbours(me, left_out), need)

    def _needs_in_fixed_graph(self, graph: Topology) -> dict[int, Need]:
        me = self._context.me
        members = self.members
        groups = first_of_each_group(graph, members.absent)
        self.groups = len(groups)
        needs = {}
        hoped = first_of_each_group(graph, members.absent - self._found_until_s.keys())
        for firsts in (groups, hoped):
            if me in firsts and len(firsts) > 1:
                position = firsts.index(me)
                needs[firsts[position - 1]] = Need.CONTACT
                needs[firsts[(position + 1) % len(firsts)]] = Need.CONTACT
        return needs | dict.fromkeys(graph.neighbours(me), Need.EDGE)
