"""Keeps one worker connected to its peers: tries their addresses and relays while they are silent.

Workers of the same machine have one address each, and the one with the higher number connects. On
several machines, either may have to connect, or both may need a relay (see `search`).

What is found out here about a peer reaches the worker as a `ConnectionEvent`, so that a recording
has it.
"""

import os
import re
from collections import defaultdict
from typing import Literal, NamedTuple

import msgspec

from decent.errors import ConfigError
from decent.files.worker_log import say
from decent.runtime.communicator.relays import RelayTunnels
from decent.runtime.communicator.search import Route, RouteSearch
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.endpoints import NOT_STARTED, REMOVED, Endpoint, Endpoints
from decent.system.resources import is_running
from decent.transport.zeromq import LOOPBACK, ReceivedMessage, ZeroMQ
from decent.worker import Worker
from decent.worker.peers.members import Members
from decent.worker.peers.peer import Peer
from decent.worker.wire.messages import Health

CHECK_S = 0.5
"""between two calls of `Connections.check` that do something"""
EAGER_S = 3.0
FEW_PEERS = 4
"""For this time after its start, a worker with so few peers greets missing ones in every call."""
REPEATS = 6
"""after so many payloads in vain, some 20 s, another connection is tried, even if signs of life
arrive"""
CHUNK_ROUND_TRIPS = 40
"""On a full link, TCP may need so many round trips for a chunk. They are added to that time."""
MORE_REPEATS = 2
"""further lost payloads after which the next connection is given up too"""
BUSY_S = 120.0
"""how long a peer on this machine may be silent while its process runs, before the silence counts:
it may hang"""
WAIT = Route("")
"""gives the peer time to connect"""


class ConnectionEvent(NamedTuple):
    """A `peer` was connected or found, is gone or has started, or is silent for a harmless reason.

    `why` says why it is gone. `silence_s` is the time that does not count towards its timeout.
    """

    peer: int
    what: Literal["connected", "gone", "started", "excused", "found"]
    why: str = ""
    silence_s: float = 0.0

    def deliver_to(self, worker: Worker) -> None:
        """Pass this connection event to the membership protocol of `worker`."""
        if self.what == "connected":  # a peer that counts as dead gets no other message
            worker.membership.greet(worker.peers[self.peer])
        elif self.what == "started":  # after a resume, its greeting has the epoch that it had
            worker.peers[self.peer].gone = False
        elif self.what == "found":
            assert worker.membership.overlay is not None
            worker.membership.overlay.introduce(self.peer)
        elif self.what == "gone":
            if self.why == REMOVED:
                worker.peers.removed.add(self.peer)
            worker.membership.on_end(self.peer, self.why)
        else:
            worker.membership.extend_timeout(self.peer, self.silence_s)


class Connections:
    """The connections of the worker that `spec` describes, whose own endpoint is `own`."""

    def __init__(
        self, spec: CommunicatorSpec, sockets: ZeroMQ, endpoints: Endpoints, own: Endpoint
    ) -> None:
        self._spec = spec
        self._sockets = sockets
        self._endpoints = endpoints
        self._host, self._port = split_address(own.address)
        outside = self._public_address(spec.announced)
        self._own = msgspec.structs.replace(own, outside=outside, pid=os.getpid())
        endpoints.publish(spec.me, self._own)
        self._searches: dict[int, RouteSearch] = defaultdict(RouteSearch)  # by peer
        self._dialled: dict[int, Route] = {}  # the latest connections that we have made
        self._relays = RelayTunnels(spec, sockets)
        self.removed: set[int] = set()
        """peers whose machines were removed from the run"""
        self._busy_s: dict[int, float] = defaultdict(float)  # excused of a peer's present silence
        self._found: dict[int, int] = {}  # the latest epoch that was reported of each worker
        self._unused_s: dict[int, float] = {}  # since when a dialled worker is no peer
        self._has_members = False
        self._checked_s = 0.0
        self._eager_until_s = 0.0
        self._findings: list[ConnectionEvent] = []
        self._not_started = set[int]()  # the peers that were given up for that

    def close(self) -> None:
        for tunnels in self._relays.tunnels.values():
            tunnels.close()

    def check(self, worker: Worker, now_s: float) -> list[ConnectionEvent]:
        """Redial silent peers at their next address, and return the connection events.

        Peers that never connected are given up if their supervisor says that they will not come.
        """
        overlay = worker.membership.overlay
        self._has_members = overlay is not None
        passed_s = now_s - self._checked_s
        is_eager = now_s < self._eager_until_s and len(worker.peers) <= FEW_PEERS
        # The first call is not eager, because a greeting would lack training's first report.
        self._eager_until_s = self._eager_until_s or now_s + EAGER_S
        if passed_s < CHECK_S and not is_eager:
            return []
        self._checked_s = now_s
        self._findings = []
        self._use_relays()
        if overlay is not None:
            self._compare_with_launchers(overlay.members)
            self._hang_up_on_former_peers(worker, now_s)
        for peer in worker.peers.values():
            if self._give_up_if_gone(worker, peer):
                continue
            lacks_greeting = is_eager and peer.state != "dead" and not peer.is_handshake_complete
            if self._search_if_silent(worker, peer, now_s, passed_s) or lacks_greeting:
                self._findings.append(ConnectionEvent(peer.id, "connected"))
        for peer in worker.peers.in_trees.values():
            self._search_if_silent(worker, peer, now_s, passed_s)
        return self._findings

    def _compare_with_launchers(self, members: Members) -> None:
        """Report the workers that have started, and those known to be gone. The launchers know
        both without the graph, and have checked the run's token."""
        for peer in self._endpoints.workers():
            record = members.record_of(peer)
            is_well = (
                record.epoch >= 0 and record.health is Health.ALIVE and peer not in self.removed
            )
            if is_well or peer == self._spec.me or peer >= members.places:
                continue
            endpoint = self._read_endpoint(peer)
            if endpoint.gone:
                if record.health is not Health.GONE:
                    self._findings.append(ConnectionEvent(peer, "gone", endpoint.gone))
            elif (
                endpoint.address
                and peer in members.absent
                and endpoint.epoch > max(record.epoch, self._found.get(peer, -1))
            ):
                self._found[peer] = endpoint.epoch
                self._findings.append(ConnectionEvent(peer, "found"))

    def _hang_up_on_former_peers(self, worker: Worker, now_s: float) -> None:
        for peer in list(self._dialled):
            if peer in worker.peers:
                self._unused_s.pop(peer, None)
            elif now_s > self._unused_s.setdefault(peer, now_s) + self._spec.settings.limits.dead_s:
                self._sockets.hang_up(peer)
                self._relays.forget(peer)
                del self._dialled[peer], self._unused_s[peer]
                self._searches.pop(peer, None)

    def _read_endpoint(self, peer: int) -> Endpoint:
        """Return a peer's endpoint, and note whether its machine was removed."""
        endpoint = self._endpoints.find(peer)
        self.removed.discard(peer)
        if endpoint.removed:
            self.removed.add(peer)
            self._sockets.ban(peer)
        return endpoint

    def _give_up_if_gone(self, worker: Worker, peer: Peer) -> bool:
        """Give up a peer that will never start or was removed. Return whether it is gone."""
        is_awaited = peer.state == "expected" or not (peer.has_sent_hello or peer.state == "dead")
        overlay = worker.membership.overlay
        if overlay is not None and overlay.members.record_of(peer.id).epoch >= 0:
            is_awaited = False  # its record may have come before its endpoint
        is_remote = bool(self._spec.here) and peer.id not in self._spec.here
        if self._spec.settings.limits.sites and peer.state == "dead" and not is_remote:
            is_awaited = True  # until its launcher gives it up
        if not (is_awaited or is_remote):
            return False
        endpoint = self._read_endpoint(peer.id)
        if peer.id in self._not_started and endpoint.address and not endpoint.gone:
            self._not_started.remove(peer.id)
            self._findings.append(ConnectionEvent(peer.id, "started"))
        if not (endpoint.gone and (is_awaited or endpoint.removed)):
            return False
        if endpoint.gone == NOT_STARTED:
            self._not_started.add(peer.id)
        if not peer.gone or (endpoint.removed and peer.id not in worker.peers.removed):
            self._findings.append(ConnectionEvent(peer.id, "gone", endpoint.gone))
        return True

    def _search_if_silent(self, worker: Worker, peer: Peer, now_s: float, passed_s: float) -> bool:
        """If `peer` is silent, or gets no payloads, try its next address. Return whether there is a
        new connection."""
        is_new = self._has_members and not peer.is_handshake_complete
        if now_s - peer.linked_s <= 2 * self._spec.settings.limits.beat_s and not is_new:
            self._busy_s.pop(peer.id, None)
            search = self._searches[peer.id]
            search.on_answer(now_s)
            if peer.round_trip.repeats >= REPEATS + self._repeats_in_queue(peer):
                return self._switch_to_relay(worker, peer, now_s)
            return search.start_again(now_s) and self.dial(worker, peer.id, now_s)
        excuse = ConnectionEvent(peer.id, "excused", silence_s=min(passed_s, 2 * CHECK_S))
        if self._is_busy_local_peer(peer):
            self._busy_s[peer.id] += excuse.silence_s
            self._findings.append(excuse)
        elif self._relays.explains_silence(peer.id):
            self._findings.append(excuse)
            self._searches[peer.id].on_answer(now_s)  # its route works when the relay is back
        return self.dial(worker, peer.id, now_s)

    def _repeats_in_queue(self, peer: Peer) -> int:
        """Return how often a payload may be overdue only because the link to `peer` is full."""
        chunk_s = CHUNK_ROUND_TRIPS * (peer.pulse.mean_s or 0.0)
        return int(chunk_s / self._spec.settings.limits.retry_most_s)

    def _is_busy_local_peer(self, peer: Peer) -> bool:
        """Return whether a silent peer is a live process on this machine, and so probably busy."""
        is_here = not self._spec.here or peer.id in self._spec.here
        if not is_here or peer.state != "alive" or self._busy_s[peer.id] > BUSY_S:
            return False
        return not self._endpoints.find_proxy() and is_running(self._endpoints.find(peer.id).pid)

    def _switch_to_relay(self, worker: Worker, peer: Peer, now_s: float) -> bool:
        """Switch to a relay, because heartbeats reach `peer` but payloads do not.

        Return whether a new connection was made.
        """
        peer.round_trip.repeats = REPEATS - MORE_REPEATS
        route = self._searches[peer.id].next_relayed_route(now_s, self._routes_to(peer.id))
        if route is None:
            return False
        what = f"payloads do not get through between worker {self._spec.me} and worker {peer.id}"
        worker.context.trace("fault", what=what, peer=peer.id)
        if not worker.joining:  # else the peer may only have no model yet
            say(f"{what}: trying a relay")
        return self._connect(worker, peer.id, route)

    def dial(self, worker: Worker, peer: int, now_s: float) -> bool:
        """Try the next route to a peer, if it is time. Return whether there is a new connection."""
        connected = self._sockets.has_connected(peer)
        known = worker.peers.get(peer)
        round_trip_s = (known.pulse.mean_s or 0.0) if known else 0.0
        search = self._searches[peer]
        route = search.next_route(now_s, self._routes_to(peer), connected, round_trip_s)
        return route is not None and bool(route.address) and self._connect(worker, peer, route)

    def _connect(self, worker: Worker, peer: int, route: Route) -> bool:
        """Connect to a peer. Return False if its address is invalid."""
        self._dialled[peer] = route
        self._relays.forget(peer)
        address = route.address
        if route.relayed:
            host, _, port = address.rpartition(":")
            address = self._relays.tunnels[host, int(port)].address_of(peer)
        try:
            self._sockets.dial(peer, address, route.key)
        except ConfigError as error:  # not final, as it may publish another address
            worker.membership.on_refusal(peer, str(error), final=False)
            return False
        return True

    def uses_relay(self, peer: int) -> bool:
        """Return whether the latest connection to a peer is through a relay. If it is closed, the
        relay has not found the peer, which has refused nothing."""
        route = self._dialled.get(peer)
        return route is not None and route.relayed

    def has_other_routes(self, peer: int) -> bool:
        """Return whether a peer that has refused this worker may be reached at another address."""
        return len(self._routes_to(peer)) > 1

    def _routes_to(self, peer: int) -> list[Route]:
        """Return the ways to connect to a peer, in the order in which they are tried."""
        spec = self._spec
        endpoint = self._endpoints.find_to_dial(peer)
        if not endpoint.address or (spec.encrypt and endpoint.key is None):
            return []  # not known yet
        key = endpoint.key if spec.encrypt else None
        direct = [Route(endpoint.address, key)]
        if not spec.here or peer in spec.here:
            if peer < spec.me:
                return direct
            return [WAIT, *direct] if self._has_members else []  # it may not know of this worker
        if endpoint.outside:
            direct.append(Route(endpoint.outside, key))
        relayed = self._relays.routes_to(peer, key)
        if peer < spec.me:
            return [*direct, WAIT, *relayed]
        return [WAIT, *direct, *relayed]

    # relays

    def _use_relays(self) -> None:
        """Connect to the run's relay servers, and publish this worker's address as they see it.

        Peers may be able to reach its port directly at that address.
        """
        if not self._spec.here:
            return
        relays = self._endpoints.find_relays()
        if not relays.places:  # the list could not be read
            return
        self._relays.use(relays)
        outside = self._public_address(self._relays.outside)
        if outside and not self._own.outside:
            self._own = msgspec.structs.replace(self._own, outside=outside)
            self._endpoints.publish(self._spec.me, self._own)

    def _public_address(self, announced: str) -> str:
        """Convert HOST or HOST:PORT to a tcp:// address; "" if invalid or this worker's own."""
        found = re.fullmatch(r"(\[[^]]+]|[^:]+)(?::(\d{1,5}))?", announced)
        if found is None:
            return ""
        address = f"tcp://{found[1]}:{found[2] or self._port}"
        return "" if split_address(address) == (self._host, self._port) else address

    def log_route_change(self, worker: Worker, peer: int, arrival: ReceivedMessage) -> None:
        """Log when a peer's messages, such as `arrival`, switch between direct and relayed."""
        relayed = self._is_relayed(arrival)
        relays = self._relays
        if relayed == (peer in relays.relayed) or peer in self._spec.here or not relays.tunnels:
            return
        relays.relayed ^= {peer}
        worker.context.stats.relayed = sorted(relays.relayed)
        worker.context.stats.relays = len(relays.relayed)
        worker.context.trace("connected", peer=peer, relayed=relayed)
        way = "through a relay" if relayed else "directly"
        say(f"worker {self._spec.me}: connected to worker {peer} {way}")

    def _is_relayed(self, arrival: ReceivedMessage) -> bool:
        """Return whether a message has come through a relay. If its sender has connected to us, the
        connection then comes from our own tunnel."""
        if arrival.dialled is None:
            is_local = arrival.host.removeprefix("::ffff:") == LOOPBACK
            return is_local and any(each.has_accepted for each in self._relays.tunnels.values())
        return self._dialled[arrival.dialled].relayed


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of an address like tcp://10.0.0.1:5555 or tcp://[::1]:5555. The port of
    a Unix socket is 0."""
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    return host.strip("[]").removeprefix("::ffff:"), int(port) if port.isdecimal() else 0
