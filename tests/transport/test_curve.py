"""CURVE between two workers over loopback: which keys are accepted, and the errors for others."""

import math
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from unittest.mock import Mock

import pytest

from decent.files.keys import Keys
from decent.transport.curve import CurveEncryption, new_keys
from decent.transport.zeromq import FailedHandshake, ReceivedMessage, ZeroMQ

ANY = "tcp://127.0.0.1:*"
FRAME = 4096
PATIENCE_S = 30.0
RUN = [new_keys() for _ in range(3)]
STRANGER = new_keys()
Make = Callable[..., ZeroMQ]


def holder(key: str) -> int | None:
    return next((i for i, each in enumerate(RUN) if each.public == key), None)


@pytest.fixture
def make() -> Iterator[Make]:
    made: list[ZeroMQ] = []

    def transport(
        me: int,
        keys: Keys | None = None,
        address: str = ANY,
        known: dict[str, int] | None = None,
    ) -> ZeroMQ:
        curve = None if keys is None else CurveEncryption(keys, holder)
        if keys is not None and known is not None:
            curve = CurveEncryption(keys, known.get, later=True)
        made.append(ZeroMQ(f"run/{me}/1", address, FRAME, curve))
        return made[-1]

    yield transport
    for each in made:
        with suppress(Exception):
            each.close(0)


class Seen:
    """Serves several workers while the test waits, and collects what arrives at each."""

    def __init__(self, *workers: ZeroMQ) -> None:
        self.workers = workers
        self.arrivals: dict[ZeroMQ, list[ReceivedMessage]] = {each: [] for each in workers}
        self.refusals: dict[ZeroMQ, list[FailedHandshake]] = {each: [] for each in workers}

    def until(self, condition: Callable[[], object], patience_s: float = PATIENCE_S) -> bool:
        end_s = time.perf_counter() + patience_s
        while not condition() and time.perf_counter() < end_s:
            for each in self.workers:
                each.poller.poll(10)
                self.arrivals[each] += each.receive(8)
                self.refusals[each] += each.refusals()
        return bool(condition())

    def arrival(self, at: ZeroMQ) -> ReceivedMessage:
        assert self.until(lambda: self.arrivals[at]), "nothing has come"
        return self.arrivals[at].pop(0)

    def refusal(self, at: ZeroMQ, final: bool = True) -> FailedHandshake:
        """The first that is final or not, as wanted. Which end closes first is a matter of luck, so
        some that are not may come before one that is."""

        def wanted() -> list[FailedHandshake]:
            return [each for each in self.refusals[at] if each.final == final]

        assert self.until(wanted), f"nothing was refused: {self.refusals[at]}"
        return wanted()[0]

    def others_come_in(self, low: ZeroMQ, make: Make) -> None:
        """A worker with the right key is served as if nothing had happened."""
        honest = make(1, RUN[1])
        honest.dial(0, low.address, RUN[0].public)
        assert honest.send(0, [b"honest"])
        self.workers = (*self.workers, honest)
        self.arrivals[honest], self.refusals[honest] = [], []
        assert [bytes(frame) for frame in self.arrival(low).frames] == [b"honest"]


@pytest.mark.parametrize("address", [ANY, "ipc://*"])
def test_a_known_key_is_accepted(make: Make, address: str) -> None:
    low, high = make(0, RUN[0], address), make(1, RUN[1], address)
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    assert high.send(0, [b"header", b"values"])
    came = seen.arrival(low)
    assert came.key_owner == 1
    assert came.route.endswith(b"/run/1/1/0")
    assert [bytes(frame) for frame in came.frames] == [b"header", b"values"]
    low.remember_route(1, came.route)
    assert low.send(1, [b"back"])
    back = seen.arrival(high)
    assert (back.dialled, back.key_owner) == (0, None)
    assert seen.refusals == {low: [], high: []}


def test_a_banned_connection_is_not_that_of_the_next_worker_with_its_number(make: Make) -> None:
    low, banned = make(0, RUN[0]), make(1, RUN[1])
    seen = Seen(low, banned)
    banned.dial(0, low.address, RUN[0].public)
    assert banned.send(0, [b"before"])
    low.remember_route(1, seen.arrival(low).route)
    low.ban(1)
    assert not low.send(1, [b"model"])
    assert banned.send(0, [b"after"])
    seen.others_come_in(low, make)
    assert seen.arrivals[low] == []


def test_frames_up_to_the_largest_size_pass(make: Make) -> None:
    low, high = make(0, RUN[0]), make(1, RUN[1])
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    assert high.send(0, [b"x" * FRAME])
    assert len(seen.arrival(low).frames[0]) == FRAME
    assert high.send(0, [b"y" * (FRAME + 1)])
    seen.others_come_in(low, make)
    assert seen.arrivals[low] == []


def test_an_unknown_key_is_refused(make: Make) -> None:
    low, high = make(0, RUN[0]), make(1, STRANGER)
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    high.send(0, [b"let me in"])
    refused, told = seen.refusal(low), seen.refusal(high)
    assert (refused.by, told.by) == (None, 0)
    assert f"the public key {STRANGER.public} from 127.0.0.1 belongs to no worker" in refused.why
    assert f"worker 0 at {low.address} refuses our public key {STRANGER.public}" in told.why
    for secret in (STRANGER.secret, RUN[0].secret):
        assert secret not in refused.why + told.why
    seen.others_come_in(low, make)
    assert seen.arrivals[low] == []


def test_a_missing_key_is_refused(make: Make) -> None:
    low, high = make(0, RUN[0]), make(1)
    seen = Seen(low, high)
    high.dial(0, low.address)
    high.send(0, [b"let me in"])
    assert seen.refusal(low).why == "a peer has connected without a key, or with a wrong one"
    told = seen.refusal(high)
    assert told.by == 0
    assert "encrypts, but this end does not" in told.why
    seen.others_come_in(low, make)
    assert seen.arrivals[low] == []


def test_a_peer_that_does_not_encrypt_receives_nothing(make: Make) -> None:
    low, high = make(0), make(1, RUN[1])
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    high.send(0, [b"secret"])
    told = seen.refusal(high)
    assert told.by == 0
    assert "does not encrypt, but this end does" in told.why
    assert seen.arrivals[low] == []


def test_a_peer_with_an_unexpected_key_receives_nothing(make: Make) -> None:
    """The refusal is not final, as it may be a tunnel to a worker that has not started."""
    low, high = make(0, STRANGER), make(1, RUN[1])
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    high.send(0, [b"secret"])
    told = seen.refusal(high, final=False)
    assert told.by == 0
    assert f"worker 0 at {low.address} closes the connection in every handshake" in told.why
    assert seen.refusal(low).by is None
    assert seen.arrivals[low] == []


def test_the_key_decides_which_worker_it_is(make: Make) -> None:
    """Worker 2 calls itself worker 1. It is not taken for it, and does not replace it."""
    low, high, liar = make(0, RUN[0]), make(1, RUN[1]), make(1, RUN[2])
    seen = Seen(low, high, liar)
    high.dial(0, low.address, RUN[0].public)
    assert high.send(0, [b"hello"])
    came = seen.arrival(low)
    low.remember_route(1, came.route)
    liar.dial(0, low.address, RUN[0].public)
    assert liar.send(0, [b"I am worker 1"])
    lie = seen.arrival(low)
    assert (came.key_owner, lie.key_owner) == (1, 2)
    assert lie.route != came.route
    assert low.send(1, [b"for worker 1"])
    assert bytes(seen.arrival(high).frames[0]) == b"for worker 1"
    assert seen.arrivals[liar] == []


def test_messages_cannot_be_read_on_the_way(make: Make) -> None:
    for keys in ((None, None), (RUN[0], RUN[1])):
        low, high = make(0, keys[0]), make(1, keys[1])
        seen = Seen(low, high)
        with Wire(low.address) as wire:
            high.dial(0, wire.address, keys[0] and keys[0].public)
            assert high.send(0, [b"a telling header", b"telling values" * 50])
            seen.arrival(low)
        open_ = keys[0] is None
        assert (b"telling" in wire.heard) == open_
        assert (b"run/1/1/0" in wire.heard) == open_


class Wire:
    """Relays the bytes between two workers, and records them."""

    def __init__(self, address: str) -> None:
        self._to = ("127.0.0.1", int(address.rpartition(":")[2]))
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"tcp://127.0.0.1:{self._server.getsockname()[1]}"
        self.heard = b""

    def __enter__(self) -> Wire:
        threading.Thread(target=self._serve, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.close()

    def _serve(self) -> None:
        with suppress(OSError):
            near, _ = self._server.accept()
            far = socket.create_connection(self._to)
            for a, b in ((near, far), (far, near)):
                threading.Thread(target=self._pass, args=(a, b), daemon=True).start()

    def _pass(self, a: socket.socket, b: socket.socket) -> None:
        with suppress(OSError):
            while said := a.recv(65536):
                self.heard += said
                b.sendall(said)


def test_an_unknown_key_is_not_looked_up_in_every_loop(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decent.transport.curve.RETRY_S", math.inf)
    known = Mock(get=Mock(return_value=None))
    low, high = make(0, RUN[0], known=known), make(1, RUN[1])
    high.dial(0, low.address, RUN[0].public)
    assert Seen(low, high).until(lambda: known.get.called)
    for _ in range(100):
        assert not [*low.refusals()]
    assert known.get.call_count == 1


def test_a_key_that_becomes_known_later_is_accepted_then(make: Make) -> None:
    known: dict[str, int] = {}
    low, high = make(0, RUN[0], known=known), make(1, RUN[1])
    seen = Seen(low, high)
    high.dial(0, low.address, RUN[0].public)
    high.send(0, [b"early"])
    assert not seen.until(lambda: seen.arrivals[low], 1.0)
    known[RUN[1].public] = 1
    assert seen.until(lambda: seen.arrivals[low], PATIENCE_S / 2)  # ZeroMQ tries again after 30 s
    assert seen.arrivals[low][0].key_owner == 1
    assert seen.refusals == {low: [], high: []}
