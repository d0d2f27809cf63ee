"""How a worker's neighbours come and go: greetings, refusals, heartbeats and deaths.

A worker is dead if it is heard by no path (see `detours`). In a run with a list of members, only
that list says so. A dead peer is accepted again when it is heard again, unless it has said that it
stops for good. Exchanges that were open with it were settled when it was declared dead, and stay
settled. New exchanges continue with the next number, in the epochs that both ends know. If the peer
has restarted meanwhile, both ends start from scratch: its greeting has a higher epoch, and no
message to its previous epoch is accepted.

Heartbeats measure the round trip: some ask the peer to send their time back. They have a connection
of their own (see `transport.zeromq`), so they do not wait behind payloads, but they do see the
queues that other traffic causes on the link.

Silence counts only while this worker listens. If its own heartbeat is late, its machine was busy or
asleep, and the messages of its peers may still lie unread.
"""

import math
from dataclasses import dataclass
from typing import Any

from decent.errors import NoOtherWorker, PeerRefused
from decent.worker.context import Context
from decent.worker.peers.events import PeerEvents
from decent.worker.peers.members import size_of
from decent.worker.peers.overlay import NEWS_BYTES, Overlay
from decent.worker.peers.peer import Peer, Peers, ReplyCache
from decent.worker.progress import ProgressTracker
from decent.worker.wire import messages as m

BEATS_PER_ANSWER = 4
"""One heartbeat in so many asks for an answer, which measures the round trip."""
MOST_COUNTS = 200
"""changes of the number of members that are kept for the report"""


@dataclass
class Membership:
    """Tracks one worker's neighbours `peers`, and its neighbours in the tree of a merge.

    `identity` has what must be equal at all workers of a run, each with a name for people.
    """

    context: Context
    identity: dict[str, Any]
    peers: Peers
    events: PeerEvents
    progress: ProgressTracker
    overlay: Overlay | None = None
    """None if the peers never change"""
    beat_at_s: float = -math.inf
    _beats: int = 0  # how many were sent to each peer
    _has_met: bool = False  # any other worker
    _counted_steps: int | None = None  # when the members were last counted

    @property
    def is_ready(self) -> bool:
        """Whether every worker that is needed at the start has answered, or is given up."""
        peers = self.peers.values()
        overlay = self.overlay
        if self.events.reductions.returned:
            if overlay is not None:
                return overlay.has_list
            if any(peer.is_handshake_complete for peer in peers):
                return True
        if overlay is not None and overlay.members.awaited:
            return False
        return all(peer.is_handshake_complete or peer.state == "dead" for peer in peers)

    # greetings

    def greet(self, peer: Peer, hello: m.Hello | None = None) -> None:
        """Send a handshake message to `peer`: a reply if `hello` is given, else a request."""
        self.context.send(
            peer.id,
            m.Hello,
            identity=self.identity,
            answer=hello is None,
            asked_s=self.context.now_s if hello is None else hello.asked_s,
            to_epoch=peer.epoch,
            progress=self.progress.report(),
            misses=peer.is_missed,
        )

    def on_hello(self, hello: m.Hello) -> None:
        """Accept the peer that sent `hello`, or refuse it."""
        me = self.context.me
        peer = self.peers.get(hello.src)
        if peer is None and not self._may_become_peer(hello.src):
            reason = f"worker {hello.src} is not a neighbour of worker {me} in this topology"
            self.refuse(hello, reason)
            return
        for name, ours in self.identity.items():
            theirs = hello.identity.get(name)
            if theirs != ours:
                sides = [f"{theirs} at worker {hello.src}", f"{ours} at worker {me}"]
                if hello.src < me:  # always name the worker with the higher number first
                    sides.reverse()
                problem = f"{name}: {', '.join(sides)}"
                self.refuse(hello, problem)
                if self._depends_on(peer):
                    self.context.fail(PeerRefused(problem))
                return
        if self.overlay is not None:
            if peer is None and not hello.answer:
                return  # this worker has greeted it, but does not need it any more
            if peer is None:
                peer = self.peers.add(hello.src, self.context.now_s)
                self.overlay.on_call(peer.id)
                self.greet(peer)
            self.overlay.on_greeting(peer.id, is_new=hello.epoch > peer.epoch)
        assert peer is not None
        self._has_met = True
        if hello.epoch < peer.epoch:
            return  # sent before the peer restarted
        if hello.epoch > peer.epoch:
            self._begin_epoch(peer, hello.epoch)
        self.on_sign_of_life(peer)
        self._note_progress(hello)
        self.note_standing(hello)
        self.events.reductions.tell_excluded(peer.id)
        if hello.answer:
            self.greet(peer, hello)
        elif hello.to_epoch == self.context.epoch and not peer.is_handshake_complete:
            peer.round_trip.measure(self.context.now_s - hello.asked_s)
            self.context.greetings += 1

    def _may_become_peer(self, worker: int) -> bool:
        return self.overlay is not None and worker < self.overlay.members.places

    def _depends_on(self, peer: Peer | None) -> bool:
        """Return whether this worker has to end if it does not fit `peer`. Else the peer has to."""
        if self.overlay is not None and self.events.reductions.returned:
            return not self._has_met
        return peer is not None and peer.state == "expected" and not peer.has_sent_hello

    def on_other_worker(self, message: m.Message) -> None:
        """Handle a message of a worker that is neither a peer nor a stranger."""
        if self.overlay is None:
            self.peers.in_trees[message.src].mark_alive(self.context.now_s)
        elif isinstance(message, m.Beat) and message.news is not None:
            self.overlay.on_call(message.src, message.news.need)

    def _begin_epoch(self, peer: Peer, epoch: int) -> None:
        """Prepare for a peer that has just started, or has restarted and remembers nothing."""
        if peer.has_sent_hello:
            self.context.staleness.forget(peer.id, is_lost=False)
            self.events.on_restarted(peer)
            self.context.trace("fault", what="peer restarted", peer=peer.id)
        self.context.local_peers.forget(peer.id)
        self.context.greetings += 1
        peer.epoch = epoch
        peer.gone = False
        peer.answers = ReplyCache()

    def is_stranger(self, message: m.Message) -> bool:
        """Return whether to ignore a `message` whose sender is not a neighbour. A hello is never
        ignored, so that its sender learns why it is refused."""
        if message.src == self.context.me:
            return True
        if isinstance(message, m.Hello) or self._may_become_peer(message.src):
            return False
        if isinstance(message, m.ReduceMessage | m.Probe):
            return message.src not in range(self.events.reductions.topology.n)
        return message.src not in self.peers.in_trees

    def is_stale(self, peer: Peer, message: m.Message) -> bool:
        """Return whether `message` is from, or for, an epoch before a restart. If so, count it."""
        if isinstance(message, m.ExchangeMessage) and message.to_epoch != self.context.epoch:
            self.context.refuse(f"a {message.kind} for an earlier epoch of this worker")
            return True
        if message.epoch != peer.epoch:
            self.context.refuse(f"a {message.kind} from another epoch of worker {peer.id}")
            return True
        return False

    def refuse(self, message: m.Message, reason: str) -> None:
        """Count `message` as refused, and tell its sender why."""
        self.context.stats.refused += 1
        self.context.send(message.src, m.Refuse, reason=reason)

    def on_refusal(self, by: int, why: str, final: bool = True) -> None:
        """Handle the rejection of this worker by the peer `by`.

        That is fatal if this worker has dialled the other (the higher of two numbers does) and has
        not met it. Otherwise it is only traced, because a stranger may have sent it. A refusal that
        is not `final` becomes fatal when the peer is given up.
        """
        self.context.refuse(why)
        peer = self.peers.get(by)
        if by < self.context.me and peer is not None and peer.state == "expected":
            peer.doubt = why
            if final:
                self.context.fail(PeerRefused(why))

    # heartbeats

    def send_heartbeats(self) -> bool:
        """Send heartbeats if they are due, and return whether they were."""
        now_s = self.context.now_s
        late_s = now_s - self.beat_at_s
        if late_s < 0:
            return False
        if self.context.limits.stall_s < late_s < math.inf:
            if late_s > self.context.limits.silent_s:
                self.context.woke_s = now_s
            for peer in self._watched_peers():
                peer.extend_timeouts(late_s, now_s)
            if self.overlay is not None:
                self.overlay.extend_timeouts(late_s)
        if self.overlay is not None:
            self.overlay.publish()
        self.beat_at_s = now_s + self.context.limits.beat_s
        measured = self.context.stats.round_trips_s
        asks = self._beats % BEATS_PER_ANSWER == 0
        report = self.progress.report()
        for peer in self.peers.values():
            if peer.is_handshake_complete:
                answer = asks or str(peer.id) not in measured
                asked_s = now_s if answer else None
                self._send_beat(peer, report, asked_s)
        self._beats += 1
        self.events.reductions.send_heartbeats()
        return True

    def _send_beat(
        self, peer: Peer, report: m.Progress | None, asked_s: float | None = None
    ) -> None:
        news = None if self.overlay is None else self.overlay.news_for(peer.id)
        if news and len(news.records) == 1 and size_of(news.records[0]) > NEWS_BYTES:
            report = None  # both might not fit into a header
        answer = asked_s is not None
        self.context.send(
            peer.id,
            m.Beat,
            asked_s=asked_s,
            answer=answer,
            progress=report,
            news=news,
            misses=peer.is_missed,
        )

    def _watched_peers(self) -> list[Peer]:
        """Return the peers from which this worker expects heartbeats."""
        return [*self.peers.values(), *self.peers.in_trees.values()]

    def extend_timeout(self, worker: int, silence_s: float) -> None:
        """Extend the heartbeat timeout of `worker` by `silence_s`, a delay with a known cause."""
        for peer in self._watched_peers():
            if peer.id == worker:
                peer.extend_timeouts(silence_s, self.context.now_s)

    def send_progress(self) -> None:
        """Tell the peers this worker's progress before the next heartbeat is due."""
        if self.overlay is not None:
            self.overlay.publish()
        report = self.progress.report()
        for peer in self.peers.values():
            if peer.is_handshake_complete:
                self._send_beat(peer, report)

    def _note_progress(self, message: m.Hello | m.Beat) -> None:
        if message.progress is not None:
            self.progress.on_report(message.src, message.progress, message.cut <= self.context.cut)

    def note_standing(self, message: m.Message) -> None:
        """Compare this worker's model with that of the peer which has sent `message`."""
        staleness = self.context.staleness
        was_behind = staleness.is_behind
        is_prompt = isinstance(message, m.Beat | m.Hello)
        staleness.hear(message.src, message.standing, is_prompt, self.context.now_s)
        if staleness.is_behind and staleness.has_model and not was_behind:
            self.context.trace("fault", what="model behind", steps=round(staleness.lag))

    def on_heartbeat(self, peer: Peer, beat: m.Beat) -> None:
        """Reply if the peer asks for it, or measure the round trip if this is a reply to ours."""
        self._note_progress(beat)
        if self.overlay is not None and beat.news is not None:
            self.overlay.hear(peer.id, beat.news)
        if beat.asked_s is None:
            return
        took_s = self.context.now_s - beat.asked_s
        if beat.answer:
            self.context.send(peer.id, m.Beat, asked_s=beat.asked_s, misses=peer.is_missed)
        elif 0 <= took_s <= self.context.limits.dead_s:
            peer.pulse.measure(took_s)
            assert peer.pulse.mean_s is not None
            self.context.stats.round_trips_s[str(peer.id)] = round(peer.pulse.mean_s, 6)

    def on_sign_of_life(self, peer: Peer) -> None:
        """Note that `peer` is alive. If it counted as dead, accept it again where possible."""
        if peer.state == "dead" and not peer.gone:
            peer.state = "silent"  # until now
        if peer.mark_alive(self.context.now_s):
            self.context.trace("heard again", peer=peer.id)

    def note_alive(self, message: m.Message) -> None:
        """Count `message` as a sign of life now, although it will be handled later."""
        peer = self.peers.get(message.src) or self.peers.in_trees.get(message.src)
        if peer is not None and peer.has_sent_hello and peer.epoch in (message.epoch, 0):
            peer.heard_s = self.context.now_s
            peer.on_direct_message(self.context.now_s)

    def poll(self) -> None:
        """If heartbeats are due, send them, greet peers that are missing, and look for silence."""
        has_sent = self.send_heartbeats()
        if has_sent:
            self._check_peers()
        if self.overlay is not None and (has_sent or self.overlay.next_s() <= self.context.now_s):
            self._follow_members(self.overlay)
        if has_sent and not self.progress.ended:
            self._count_members()

    def next_s(self) -> float:
        """Return the time at which `poll` has to be called next."""
        return min(self.beat_at_s, math.inf if self.overlay is None else self.overlay.next_s())

    def _follow_members(self, overlay: Overlay) -> None:
        added, dropped = overlay.update()
        for peer in added:
            self.greet(peer)
        for peer in dropped:
            self.context.staleness.forget(peer.id, is_lost=False)
        for peer in [*self.peers.values(), *dropped]:
            if peer.is_handshake_complete and (
                overlay.has_news_for(peer.id) or peer.id not in self.peers
            ):
                self._send_beat(peer, None)
        if overlay.is_alone and not self._has_met:
            self._fail_without_peers()

    def _count_members(self) -> None:
        """Note for the summary how many workers live, and whether this one is cut off from them."""
        stats = self.context.stats
        steps = self.context.clock.steps
        peers = self.peers
        before = self._counted_steps
        self._counted_steps = None if self.events.is_joining() else steps
        if before is None or steps == before:
            return
        living = sum(peers[each].state != "dead" for each in peers.neighbours)
        if self.overlay is not None:
            members = self.overlay.members
            count = members.count
            stats.groups = max(stats.groups, self.overlay.groups)
            if not living and count - len((members.joining | members.spares) - members.absent) > 1:
                stats.cut_off_steps += steps - before
        elif len(peers) == self.events.reductions.topology.n - 1:
            count = 1 + living
        else:
            return
        if not stats.members or stats.members[-1][2] != count:
            if len(stats.members) >= MOST_COUNTS:
                del stats.members[1::2]
            stats.members.append((round(self.context.now_s, 1), self.progress.step, count))

    def _check_peers(self) -> None:
        tries_dead = self._beats % BEATS_PER_ANSWER == 0
        for peer in self.peers.values():
            is_tried = peer.state != "dead" or (tries_dead and not peer.gone)
            if is_tried and not peer.is_handshake_complete:
                self.greet(peer)
        may_have_ended = self.events.reductions.complete  # then silence is no fault
        for peer in self._watched_peers():
            is_late = self.events.reductions.returned
            change = peer.check_silence(self.context.now_s, self.context.limits, is_late)
            if change and not may_have_ended:
                self.context.trace("fault", what=f"peer {change}", peer=peer.id)
            if change == "dead" and peer.doubt and not peer.has_sent_hello:
                self.context.fail(PeerRefused(peer.doubt))
            if change == "dead" and self.overlay is None:  # or else the list decides
                self._on_death(peer)
            elif change:
                self.events.on_silent(peer.id)
        is_over = may_have_ended and all(each.closed for each in self.events.reductions.values())
        if self.overlay is not None and not is_over:
            self.overlay.check_silence()
        if not may_have_ended:
            states = [self.peers[each].state for each in self.peers.neighbours]
            self.context.stats.silent = states.count("silent") + states.count("dead")

    # the end of a peer

    def on_end(self, by: int, why: str) -> None:
        """Note that worker `by` has stopped for good, as it or its launcher has said."""
        if self.overlay is not None:
            self.overlay.members.accuse(by, m.Health.GONE)
        peer = self.peers.get(by)
        if peer is None:
            return
        peer.state = "dead"
        peer.gone = True
        self.context.trace("fault", what="peer dead", peer=peer.id, why=why)
        self._on_death(peer)

    def _on_death(self, peer: Peer) -> None:
        """Continue without a dead `peer`, or fail if no neighbour has ever connected.

        Failing keeps an isolated worker from producing a second result.
        """
        self.events.on_lost(peer.id)
        may_meet = any(each.state != "dead" or each.has_sent_hello for each in self.peers.values())
        if not may_meet and self.overlay is None:
            self._fail_without_peers()

    def _fail_without_peers(self) -> None:
        me = self.context.me
        if self.events.reductions.returned:
            problem = "has met no neighbour, and needs the model of one to begin with"
            self.context.fail(NoOtherWorker(f"worker {me} {problem}"))
        elif not self.context.limits.alone:
            remedy = "To let a worker continue alone, set merge.alone = true"
            self.context.fail(NoOtherWorker(f"worker {me} has met no neighbour. {remedy}"))
