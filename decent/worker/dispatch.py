"""Decides which packets a worker accepts, when it handles them, and which component does."""

from dataclasses import dataclass
from functools import partial

from decent.worker.checkpoint import CheckpointCoordinator
from decent.worker.contacts.ratio import RatioWait
from decent.worker.context import Context
from decent.worker.means.reduction import FIRST_MEAN
from decent.worker.memos import STATISTICS, Memos
from decent.worker.methods.base import AveragingMethod
from decent.worker.pace import AdaptiveMomentum
from decent.worker.parcels import Parcels
from decent.worker.peers.detours import Detours
from decent.worker.peers.membership import Membership
from decent.worker.peers.peer import Peer
from decent.worker.step_wait import StepWait
from decent.worker.wire import messages as m

USES_STATE = m.ChunkRequest, m.Reply, m.Decline, m.Mix, m.Show, m.Shown, m.Rounded
"""messages that may have to wait for the parameters"""


@dataclass
class PacketDispatcher:
    """Passes the packets of one worker's peers to its components."""

    context: Context
    detours: Detours
    membership: Membership
    checkpoints: CheckpointCoordinator
    method: AveragingMethod
    momentum: AdaptiveMomentum
    wait: StepWait
    parcels: Parcels
    memos: Memos

    def receive(self, packet: m.Packet) -> None:
        if own := self.detours.receive(packet):
            self._receive_own(own)

    def poll(self) -> None:
        """Handle the packets that have waited for a checkpoint, once it is taken."""
        for packet in self.checkpoints.take_ready():
            self._handle_when_free(packet)

    def _receive_own(self, packet: m.Packet) -> None:
        message = packet.message
        me = self.context.me
        peer = self.membership.peers.get(message.src)
        if isinstance(message, m.Refuse):
            why = f"worker {message.src} refuses: {message.reason}"
            self.membership.on_refusal(message.src, why)
        elif message.dst != me:
            reason = f"the message is for worker {message.dst}, but this is worker {me}"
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
            may_wait = not (self.method.is_joining and isinstance(message, m.ContinuousMessage))
            may_wait &= not self.method.reductions.started  # after which no checkpoint is taken
            if not (may_wait and self.checkpoints.defer(packet)):
                self._handle_when_free(packet)

    def _on_probe(self, probe: m.Probe) -> None:
        """Answer a probe after the requests before it, or note the answer to one."""
        context = self.context
        if probe.answer:
            context.probed_s[probe.src, probe.for_receipts] = min(probe.asked_s, context.now_s)
            if peer := self.membership.peers.get(probe.src):
                peer.round_trip.repeats = 0  # the connection has carried all that came before
        else:
            answer = partial(self._answer_probe, probe)
            if not self.method.reductions.started:  # an answer may wait for a job
                answer = partial(context.jobs.after, answer)
            key = "probe", probe.src, probe.for_receipts
            context.deferred.run_or_drop(key, answer, context.now_s)

    def _answer_probe(self, probe: m.Probe) -> None:
        """Stay silent if the peer would take a request for lost that is yet to be answered."""
        if self.method.reductions.started or not self.method.exchanges.owes_answer(probe.src):
            send = partial(self.context.send, probe.src, m.Probe, answer=True)
            send(asked_s=probe.asked_s, for_receipts=probe.for_receipts)

    def _handle_when_free(self, packet: m.Packet) -> None:
        """Handle a packet now, or when the parameters that it needs are there."""
        if isinstance(packet.message, m.ReduceMessage):
            self.method.receive_from_tree(packet.message, packet.payload)
        elif isinstance(packet.message, USES_STATE):
            action = partial(self._handle_packet, packet)
            self.context.deferred.run_or_drop(packet.key, action, self.context.now_s)
        else:
            self._handle_packet(packet)

    def _handle_packet(self, packet: m.Packet) -> None:
        """Handle a packet, unless its sender has restarted since it arrived."""
        peer = self.membership.peers.get(packet.message.src)
        if peer is not None and not self.membership.is_stale(peer, packet.message):
            self._dispatch(peer, packet)
            self._adapt_momentum(may_change_state=isinstance(packet.message, USES_STATE))
            self.wait.poll()

    def _adapt_momentum(self, may_change_state: bool) -> None:
        """Follow the rate of exchanges, unless the steps wait so that it is the planned one."""
        if not isinstance(self.wait, RatioWait):
            self.momentum.adapt_to_rate(self.context.time)
        elif may_change_state and self.wait.has_lost_ratio:
            before = self.method.slots.system
            self.momentum.adapt_to_rate(self.context.time)
            if self.method.slots.system is not before:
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
            if message.name == STATISTICS or self.membership.progress.training.part is not None:
                self.memos.receive(message, packet.payload.tobytes())
        elif isinstance(message, m.Stepped):
            self.wait.hear(message)
            self.method.poll()
        elif isinstance(message, m.Gone):
            self.membership.on_end(peer.id, message.reason)
        else:
            self.method.receive(peer, packet)
