"""The rendezvous server: stores the latest record (*text*) of each machine, for the others to read.

A client sends its own text if that has changed, and receives the texts that others have sent since
its last request. The server does not interpret them. While it is unreachable, clients continue
without it. A restarted server has lost all texts: clients notice that by its lower count, and send
theirs again.

Each request has a proof of the client's token. Clients with another token than the server's are
*guests*: their runs are kept apart, so they can neither read nor disturb the others.

The server serves machines of any version, and tells them which versions have asked about their run.
So requests and responses only ever get further fields, at their end and with a default.

A relay serves at the same port (see `relay`), so one open port connects all workers of a run.
"""

import errno
import hashlib
import hmac
import math
import socket
import threading
import time
from contextlib import suppress
from ipaddress import ip_address
from itertools import accumulate
from secrets import token_hex
from typing import Literal

import msgspec
import zmq

from decent.system.sockets import LocalAddress, limit_segments, unused_local_address
from decent.transport import tcp
from decent.transport.relay import Relay
from decent.transport.versions import OWN, RecentVersions, Version

MAX_TEXT_BYTES = 1 << 22
"""size of one text: that of a large model lists many parameters"""
MAX_RUNS = 1000
"""runs that a server stores; the oldest are removed first"""
ALIVE_S = 3.0
"""after this time without a request, the workers of a machine count as gone"""
AWAY_S = 60.0
"""After this time without a request, a machine has to send and read everything again, because the
server and the other machines may forget it."""
MOST_AWAY = 16
"""of so many machines that are away, the texts are kept"""
ANSWER_S = 2.0
"""how long a client waits for an answer"""
PAGE_BYTES = 12_000
FEW_TEXTS = 12
"""A run with more texts than this may get its responses in pages of `PAGE_BYTES`."""
STATUS = "#status"
"""the ending of the location of a machine's second text"""
Leaving = Literal["", "free", "ended"]


class RendezvousRequest(msgspec.Struct, array_like=True):
    """A machine's request to the rendezvous server, on behalf of its `workers`.

    `name` is the name of the run that the user has chosen; `run` is its unique id, once the client
    knows it. `location` names the machine and folder of these workers. `text` is empty if it has
    not changed. `since` is the count of the last response. `leaving` is set by a machine that
    leaves: after "free" other machines may run these workers, after "ended" none may.

    A machine may store a further text, under its location with the ending `STATUS`. A
    `short_status` updates that text, and replaces the previous short one. `RendezvousClient` sets
    `proof` and `version`.
    """

    name: str
    workers: tuple[int, ...]
    location: str
    run: str = ""
    text: str = ""
    since: int = 0
    leaving: Leaving = ""
    proof: str = ""
    version: Version | None = None
    short_status: bytes = b""

    def signed(self, token: str) -> RendezvousRequest:
        """Return a copy of this request, signed with an HMAC whose key is `token`."""
        # only the fields up to the proof, because a server of another version may drop the others
        before = self.__struct_fields__.index("proof")
        data = msgspec.msgpack.encode((*msgspec.structs.astuple(self)[:before], ""))
        proof = hmac.new(token.encode(), data, hashlib.sha256).hexdigest()
        return msgspec.structs.replace(self, proof=proof)


class Response(msgspec.Struct, array_like=True):
    """The rendezvous server's reply, with the `texts` that other machines have newly published.

    If one of the client's workers already runs elsewhere, it has only `occupied_by`. `server` tells
    servers apart, which may have several addresses. A client with another token than the run's is
    `refused`. `versions` are those of the clients that have just asked about the run.

    `status_count` is the count at which the client's own status was stored. It is 0 if there is
    none, or if the server does not pass on `short_statuses`.
    """

    run: str
    count: int
    texts: list[str]
    occupied_by: str = ""
    server: str = ""
    refused: bool = False
    versions: list[Version] = []
    short_statuses: list[bytes] = []
    status_count: int = 0


class _Run:
    """The server's state for one run: what machines have published, and where workers run."""

    def __init__(self, run: str) -> None:
        self.run = run or token_hex(8)
        self.count = 0
        self.versions = RecentVersions(ALIVE_S)
        self._texts: dict[str, tuple[int, str]] = {}  # by location, with the count at that time
        self._short_statuses: dict[str, tuple[int, bytes]] = {}  # likewise
        self._locations: dict[int, tuple[str, float]] = {}  # of workers, and until when it is valid
        self._long_answers: dict[str, tuple[int, bool]] = {}  # by machine: `since`, and if in pages
        self._asked_s: dict[str, float] = {}  # by machine, the latest last

    def answer(self, request: RendezvousRequest) -> Response:
        now_s = time.perf_counter()
        if request.version is not None:
            self.versions.add(request.version)
        for worker in request.workers:
            location, until_s = self._locations.get(worker, (request.location, 0.0))
            if location != request.location and now_s < until_s:
                return Response(self.run, self.count, [], occupied_by=location)
        until_s = {"": now_s + ALIVE_S, "free": 0.0, "ended": math.inf}[request.leaving]
        for worker in request.workers:
            self._locations[worker] = request.location, until_s
        machine = request.location.removesuffix(STATUS)
        was_away = now_s > self._asked_s.pop(machine, -math.inf) + AWAY_S
        self._asked_s[machine] = now_s
        if was_away:
            self._forget_old_machines(now_s)
            if 0 < request.since <= self.count and not request.leaving:
                return Response(self.run, 0, [])  # as after a restart of the server
        if request.text:
            self.count += 1
            self._texts[request.location] = self.count, request.text
            self._short_statuses.pop(request.location, None)
        own_status = machine + STATUS
        if request.short_status:
            self.count += 1
            self._short_statuses[own_status] = self.count, request.short_status
        own = request.location, own_status
        texts = sorted(counted for location, counted in self._texts.items() if location not in own)
        new = [(count, text) for count, text in texts if count > request.since]
        page = self._next_page_of_records(request, new)
        count = self.count if len(page) == len(new) else page[-1][0]
        response = Response(self.run, count, [text for _, text in page], versions=self.versions.all)
        response.short_statuses = [  # with every page, so that no status arrives without its update
            short
            for location, (stored, short) in self._short_statuses.items()
            if stored > request.since and location != own_status
        ]
        response.status_count, _ = self._texts.get(own_status, (0, ""))
        return response

    def _forget_old_machines(self, now_s: float) -> None:
        """Drop the texts of machines that have been away longest, unless they have results."""
        ended = {location for location, until_s in self._locations.values() if until_s == math.inf}
        away = [each for each, at_s in self._asked_s.items() if now_s > at_s + AWAY_S]
        with_texts = [each for each in away if each in self._texts and each not in ended]
        for machine in {*away} - ended - {*with_texts[-MOST_AWAY:]}:
            del self._asked_s[machine]
            self._long_answers.pop(machine, None)
            self._short_statuses.pop(machine + STATUS, None)
            self._texts.pop(machine + STATUS, None)
            self._texts.pop(machine, None)

    def _next_page_of_records(
        self, request: RendezvousRequest, new: list[tuple[int, str]]
    ) -> list[tuple[int, str]]:
        """Return the `new` records to send in this response: all, or one page for a slow client.

        A machine that asks for the same many texts again has not received them in time. Sending all
        again and again would fill a slow uplink for good, so it gets a few at a time.
        """
        machine = request.location.removesuffix(STATUS)
        since, is_slow = self._long_answers.pop(machine, (None, False))
        ends = accumulate(len(text) for _, text in new)
        fitting = max(1, sum(end <= PAGE_BYTES for end in ends))
        if fitting >= len(new) or len(self._texts) <= FEW_TEXTS:
            return new
        is_slow |= since == request.since
        self._long_answers[machine] = request.since, is_slow
        return new[:fitting] if is_slow else new

    @property
    def active(self) -> bool:
        """Whether a machine of this run may still send requests."""
        now_s = time.perf_counter()
        return any(now_s < until_s < math.inf for _, until_s in [*self._locations.values()])

    def is_over_for(self, request: RendezvousRequest) -> bool:
        """Return whether this run has ended, so that `request` starts a new one in its place."""
        if request.run == self.run or not request.workers or self.active:
            return False
        left = [until_s == 0 for _, until_s in self._locations.values()]
        return bool(request.run) or (bool(left) and all(left))


class RendezvousServer:
    """The server through which the machines of a run find each other. It also relays for workers
    that know `token`. A `private` server refuses clients with any other token.

    Raises OSError if it cannot serve, for example because the port is in use.
    """

    def __init__(self, host: str, port: int, token: str = "", private: bool = False) -> None:
        self.id = token_hex(4)
        self._token = token
        self._private = private
        listener = _listen(host, port)
        self._context = zmq.Context()
        self._runs: dict[str, _Run] = {}
        self._guest_runs: dict[str, _Run] = {}
        self._socket = _new_socket(self._context, zmq.REP)
        if private:
            self._socket.setsockopt(zmq.MAXMSGSIZE, 8 * MAX_TEXT_BYTES)
        self._socket.bind(unused_local_address())
        behind = LocalAddress.parse(self._socket.getsockopt_string(zmq.LAST_ENDPOINT))
        self._relay = Relay(listener, token, behind)
        self.port = self._relay.port
        self._thread = threading.Thread(target=self._serve, name="rendezvous server", daemon=True)
        self._thread.start()

    def listen_also(self, port: int) -> bool:
        """Serve at a further port of all interfaces. Return False if it is not free."""
        try:
            self._relay.serve(_listen("", port))
        except OSError:
            return False
        return True

    def close(self, patience_s: float = 0.0) -> None:
        """Stop when all machines have left, and after `patience_s` at the latest."""
        end_s = time.perf_counter() + patience_s
        runs = [*self._runs.values(), *self._guest_runs.values()]
        while time.perf_counter() < end_s and any(run.active for run in runs):
            time.sleep(0.01)
        self._context.term()  # which interrupts `_serve`
        self._thread.join()
        self._relay.close()

    def _serve(self) -> None:
        try:
            while True:
                self._socket.send(self._answer(self._socket.recv_multipart()[0]))
        except zmq.ContextTerminated:
            pass
        finally:
            self._socket.close(linger=1000)

    def _answer(self, message: bytes) -> bytes:
        """Return the response to a message; nothing if the message is invalid."""
        try:
            request = msgspec.msgpack.decode(message, type=RendezvousRequest)
        except ValueError, RecursionError:
            return b""
        runs = self._runs_for(request)
        if runs is None:
            return msgspec.msgpack.encode(Response("", 0, [], refused=True))
        known = runs.get(request.name)
        if known is None or known.is_over_for(request):
            runs[request.name] = _Run(request.run)
            if len(runs) > MAX_RUNS:
                del runs[next(iter(runs))]
        response = runs[request.name].answer(request)
        response.server = self.id
        return msgspec.msgpack.encode(response)

    def _runs_for(self, request: RendezvousRequest) -> dict[str, _Run] | None:
        """Return the runs, by name, that the request may access; None if access is denied."""
        expected = request.signed(self._token).proof
        if hmac.compare_digest(request.proof.encode(), expected.encode()):
            return self._runs
        ours = self._runs.get(request.name)
        if self._private or (ours is not None and ours.active):
            return None
        return self._guest_runs


class RendezvousClient:
    """A thread-safe client of the rendezvous server at a host and port.

    If there is no answer, it looks the host name up again, as the name may belong to another
    machine by then.
    """

    def __init__(self, host: str, port: int, token: str = "") -> None:
        self._token = token
        self._host = host
        self._port = port
        self._lock = threading.Lock()
        self._context = zmq.Context()
        self._socket = _new_socket(self._context, zmq.REQ)
        self._socket.setsockopt(zmq.REQ_RELAXED, 1)
        self._socket.setsockopt(zmq.REQ_CORRELATE, 1)
        # without these, requests to an absent server would fill a queue, and then block for ever
        self._socket.setsockopt(zmq.IMMEDIATE, 1)
        self._socket.setsockopt(zmq.SNDTIMEO, int(1000 * ANSWER_S))
        # not poll(): it also reports a late answer to an earlier request, which recv() then skips
        self._socket.setsockopt(zmq.RCVTIMEO, int(1000 * ANSWER_S))
        self._address = _zeromq_address(host, port)
        self._socket.connect(self._address)

    def ask(self, request: RendezvousRequest) -> Response | None:
        """Return the server's response, or None if it does not answer."""
        with self._lock:
            request = msgspec.structs.replace(request, version=OWN).signed(self._token)
            try:
                self._socket.send(msgspec.msgpack.encode(request))
                return msgspec.msgpack.decode(self._socket.recv(), type=Response)
            except zmq.Again, ValueError:  # no server, or one of another kind
                pass
            with suppress(OSError):
                address = _zeromq_address(self._host, self._port)
                if address != self._address:
                    self._socket.disconnect(self._address)
                    self._socket.connect(address)
                    self._address = address
        return None

    def close(self) -> None:
        self._context.destroy(0)


def _new_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int) -> zmq.Socket[bytes]:
    created = context.socket(kind)
    created.setsockopt(zmq.IPV6, 1)
    created.setsockopt(zmq.MAXMSGSIZE, 256 * MAX_TEXT_BYTES)
    for option, value in tcp.KEEP_ALIVE:
        created.setsockopt(option, value)
    return created


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback address, and not only a name for one."""
    try:
        return host == "localhost" or ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def _listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens at `host`, a name or address by which others reach this machine.

    If it is empty, or no address of its own, as behind a router, this listens at all addresses. So
    it does if `host` is this machine's own name and stands for a loopback address here. Raises
    OSError if the host is unknown or the port is in use.
    """
    found = socket.getaddrinfo(host.strip("[]") or None, port, type=socket.SOCK_STREAM)
    family, _, _, _, address = found[0]
    if host and (is_loopback(host) or not is_loopback(str(address[0]))):
        try:
            return _with_limited_packet_size(socket.create_server(address[:2], family=family))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
    if socket.has_dualstack_ipv6():
        server = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    else:
        server = socket.create_server(("", port))
    return _with_limited_packet_size(server)


def _with_limited_packet_size(server: socket.socket) -> socket.socket:
    if not is_loopback(server.getsockname()[0]):
        limit_segments(server, tcp.SEGMENT_BYTES)
    return server


def _zeromq_address(host: str, port: int) -> str:
    """Return the ZeroMQ address of a host and port. Raises OSError if the host is unknown."""
    found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)[0][4][0]
    return f"tcp://[{found}]:{port}" if ":" in str(found) else f"tcp://{found}:{port}"
