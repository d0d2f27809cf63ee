"""CURVE: encrypts every connection, and makes both ends prove that they hold their keys.

The worker that connects has to know the public key of the other end. The worker that listens checks
here which worker of the run a public key belongs to, as ZeroMQ's authentication handler (ZAP,
ZeroMQ RFC 27). An unknown key is refused during the handshake, before any message is read. ZeroMQ
adds the worker's number to every message of the others.

ZeroMQ's socket monitors report why a handshake has failed (see `HandshakeMonitor`). If the other
end only closes the connection, we may have the wrong key for it; but it may also be a tunnel to a
worker that has not started yet. So this is reported only after it has happened `TIMES` times.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from decent.errors import ConfigError
from decent.files import keys as files
from decent.files.keys import Keys

ZAP, VERSION, DOMAIN = "inproc://zeromq.zap.01", b"1.0", b"decent"
ACCEPTED, TRY_AGAIN, REFUSED_KEY = b"200", b"300", b"400"
"""status codes of ZAP"""
OVERHEAD = 33
"""bytes that encryption adds to a frame: its command's name, a nonce, flags and the box around
it"""
Cause = Literal["key", "mechanism", "closed"]
"""why a handshake has failed: our key was refused; only one end encrypts; the connection was
closed"""
HANDSHAKE_S = 25.0
"""how long an unknown key may wait to become known; ZeroMQ ends a handshake after 30 s"""
RETRY_S = 0.2
"""how often such a key is looked up again, which reads a file of every worker"""
TIMES = 3
REFUSED = zmq.EVENT_HANDSHAKE_FAILED_AUTH
BROKEN = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
PASSED = zmq.EVENT_HANDSHAKE_SUCCEEDED
CONNECTED = zmq.EVENT_CONNECTED


def zeromq_version() -> str:
    """Return the version of ZeroMQ."""
    return zmq.zmq_version()


def new_keys() -> Keys:
    """Return a new pair of keys. Raises ConfigError if this ZeroMQ cannot encrypt."""
    if not zmq.has("curve"):
        raise ConfigError(
            "this installation of ZeroMQ cannot encrypt: it was built without CURVE",
            remedy="install pyzmq from PyPI: pip install --force-reinstall pyzmq",
        )
    public, secret = zmq.curve_keypair()
    return Keys(public.decode(), secret.decode())


def read_key_pair(path: Path) -> Keys:
    """Return the pair of keys in a file. Raises ConfigError if the two do not belong together."""
    keys = files.read_keys(path)
    if zmq.curve_public(keys.secret.encode()).decode() != keys.public:
        raise ConfigError(
            f"{path}: its public key does not belong to its secret key",
            remedy="copy the file again, or make a new pair with `decent keygen`",
        )
    return keys


class CurveEncryption:
    """Sets up encryption with one worker's keys, and checks the keys of others.

    `owner_of` returns the worker that owns a public key, or None. With `later` a key may become
    known while the run starts, so an unknown key has to wait before it is refused.
    """

    def __init__(
        self, keys: Keys, owner_of: Callable[[str], int | None], later: bool = False
    ) -> None:
        self.public = keys.public
        self._keys = keys
        self._owner_of = owner_of
        self._refusal = TRY_AGAIN if later else REFUSED_KEY
        self._patience_s = HANDSHAKE_S if later else 0.0
        self._requests: list[tuple[float, list[bytes]]] = []  # unanswered, with their arrival time
        self._retried_s = 0.0
        self._zap: zmq.Socket[bytes]
        self.bans = Counter[int]()
        """how often each worker was banned; a message has the count from its handshake"""

    def secure_listener(self, router: zmq.Socket[bytes], poller: zmq.Poller) -> None:
        """Check the keys of all that connect to `router`. Call it before the router is bound."""
        self._zap = router.context.socket(zmq.ROUTER)  # can answer in any order
        self._zap.bind(ZAP)
        poller.register(self._zap, zmq.POLLIN)
        router.setsockopt(zmq.CURVE_SERVER, 1)
        router.setsockopt(zmq.CURVE_SECRETKEY, self._keys.secret.encode())
        router.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
        router.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def secure_client(self, dealer: zmq.Socket[Any], key: str) -> None:
        """Before `dealer` connects, restrict it to the owner of the public key `key`."""
        dealer.setsockopt(zmq.CURVE_SERVERKEY, key.encode())
        dealer.setsockopt(zmq.CURVE_PUBLICKEY, self._keys.public.encode())
        dealer.setsockopt(zmq.CURVE_SECRETKEY, self._keys.secret.encode())

    def check_keys(self) -> Iterator[str]:
        """Answer ZeroMQ's requests to check keys; yield a message for each key that is refused.

        A worker whose key may become known later is told to try again, but ZeroMQ does so only
        after a whole handshake's time. So its request is kept for HANDSHAKE_S first.
        """
        now_s = time.perf_counter()
        requests = []
        if now_s >= self._retried_s + RETRY_S:
            self._retried_s = now_s
            requests = self._requests
            self._requests = []
        while self._zap.poll(0):
            requests.append((now_s, self._zap.recv_multipart()))
        for since_s, request in requests:
            *route, _, number, _, address, _, _, key = request
            public = z85.encode(key).decode()
            worker = self._owner_of(public)
            if worker is not None:
                answer = [ACCEPTED, b"", b"%d %d" % (worker, self.bans[worker]), b""]
            elif now_s < since_s + self._patience_s:
                self._requests.append((since_s, request))
                continue
            else:
                answer = [self._refusal, b"", b"", b""]
            self._zap.send_multipart([*route, VERSION, number, *answer])
            if worker is None:
                host = address.decode().removeprefix("::ffff:")
                yield f"the public key {public} from {host} belongs to no worker of this run"


# handshakes that have failed


def handshake_failure_cause(event: int, value: int) -> Cause | None:
    """Return why a handshake has failed, given a monitor's event and value; None if it has not."""
    if event == REFUSED:
        return "key"
    if event & BROKEN:
        mismatch = value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH
        return "mechanism" if mismatch else "closed"
    return None


def describe_cause(cause: Cause, own_key: str | None) -> str:
    """Explain a failed handshake in words about the other end, such as "refuses our public key".
    `own_key` is our public key, or None if this end does not encrypt."""
    if cause == "key":
        return f"refuses our public key {own_key}: add this key there, or use one that is known"
    if cause == "mechanism":
        difference = "encrypts, but this end does not"
        if own_key:
            difference = "does not encrypt, but this end does"
        return f"{difference}: check the address, and give keys to both ends or to neither"
    if own_key:
        return "closes the connection in every handshake: check its address and its public key"
    return "closes the connection in every handshake: check its address, and whether it needs a key"


class HandshakeMonitor:
    """Monitors one worker's ZeroMQ sockets for failed handshakes.

    Each dealer is watched until it is connected, and the router (`None`) all the time. Keys that we
    refuse ourselves are not reported here.
    """

    def __init__(self, poller: zmq.Poller) -> None:
        self._poller = poller
        self._watched: dict[int | None, tuple[zmq.Socket[bytes], zmq.Socket[bytes]]] = {}
        self._closed: Counter[int | None] = Counter()
        self._connected: set[int | None] = set()

    def watch(self, socket: zmq.Socket[bytes], peer: int | None) -> None:
        """Monitor handshakes on the socket to `peer`. None stands for the listening socket."""
        events = BROKEN if peer is None else BROKEN | REFUSED | PASSED | CONNECTED
        monitor = socket.get_monitor_socket(events)
        self._watched[peer] = socket, monitor
        self._closed[peer] = 0
        self._poller.register(monitor, zmq.POLLIN)

    def forget(self, peer: int | None) -> None:
        """Stop monitoring the handshakes with `peer`. Call it before the socket is closed."""
        self._connected.discard(peer)
        self._unwatch(peer)

    def has_connected(self, peer: int) -> bool:
        """Return whether the address of `peer` has accepted a connection."""
        return peer in self._connected

    def _unwatch(self, peer: int | None) -> None:
        if peer in self._watched:
            socket, monitor = self._watched.pop(peer)
            self._poller.unregister(monitor)
            socket.disable_monitor()
            monitor.close(0)

    def failures(self) -> Iterator[tuple[int | None, Cause]]:
        """Yield (peer, cause) for each new failed handshake; peer is None for incoming ones."""
        for peer, (_, monitor) in list(self._watched.items()):
            while not monitor.closed and monitor.poll(0):
                event = parse_monitor_message(monitor.recv_multipart())
                if event["event"] == CONNECTED:
                    self._connected.add(peer)
                    continue
                cause = handshake_failure_cause(event["event"], event["value"])
                if cause is None:  # the handshake has succeeded
                    self._unwatch(peer)
                    continue
                if cause == "closed":
                    self._closed[peer] += 1
                if peer is None or cause != "closed" or self._closed[peer] == TIMES:
                    yield peer, cause
