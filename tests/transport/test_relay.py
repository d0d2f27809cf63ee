"""The relay: two workers that only it can reach, strangers, and its own end."""

import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress

import pytest

from decent.transport import relay
from decent.transport.relay import Relay, has_other_token, sign_request
from decent.transport.tunnels import Tunnels
from decent.transport.zeromq import ReceivedMessage, ZeroMQ

PATIENCE_S = 30.0
TOKEN = "a token"
FRAME = 1 << 19
End = tuple[ZeroMQ, Tunnels]


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, an answer may take seconds."""
    for name in ("QUICK_S", "ANSWER_S", "MEET_S"):
        monkeypatch.setattr(relay, name, PATIENCE_S)


def listener(port: int = 0) -> socket.socket:
    return socket.create_server(("127.0.0.1", port))


@pytest.fixture
def served() -> Iterator[Relay]:
    with closing(Relay(listener(), TOKEN)) as made:
        yield made


@pytest.fixture
def ends(served: Relay) -> Iterator[tuple[End, End]]:
    """Worker 0, and worker 1, which has connected to it through the relay."""
    with ExitStack() as stack:

        def end(me: int) -> End:
            sockets = ZeroMQ(f"run/{me}/1", "tcp://127.0.0.1:*", FRAME)
            stack.callback(sockets.close, 0)
            port = int(sockets.address.rpartition(":")[2])
            place = "127.0.0.1", served.port
            tunnels = Tunnels(place, TOKEN, "run", me, ("127.0.0.1", port))
            stack.callback(tunnels.close)
            return sockets, tunnels

        low, high = end(0), end(1)
        high[0].dial(0, high[1].address_of(0))
        yield low, high


def heard(at: ZeroMQ, count: int) -> list[ReceivedMessage]:
    end_s, found = time.perf_counter() + PATIENCE_S, list[ReceivedMessage]()
    while len(found) < count and time.perf_counter() < end_s:
        at.poller.poll(100)
        found += at.receive(count)
    return found


def until(condition: Callable[[], object]) -> None:
    end_s = time.perf_counter() + PATIENCE_S
    while not condition():
        assert time.perf_counter() < end_s
        time.sleep(0.02)


def test_messages_pass_unchanged_both_ways(ends: tuple[End, End]) -> None:
    (low, _), (high, _) = ends
    sent = [os.urandom(FRAME) for _ in range(40)]
    for body in sent:
        until(lambda body=body: high.send(0, [body]))
    came = heard(low, len(sent))
    assert [bytes(each.frames[0]) for each in came] == sent
    low.remember_route(1, came[0].route)
    for body in sent:
        until(lambda body=body: low.send(1, [body]))
    assert [bytes(each.frames[0]) for each in heard(high, len(sent))] == sent


def test_a_slow_receiver_slows_the_sender_down(ends: tuple[End, End]) -> None:
    """What nobody reads must not fill the relay's memory."""
    (_, _), (high, _) = ends
    body = bytes(FRAME)
    end_s, sent = time.perf_counter() + 2.0, 0
    while time.perf_counter() < end_s:
        sent += high.send(0, [body])
    assert sent < 1000


def test_a_relay_that_restarts_is_used_again(served: Relay, ends: tuple[End, End]) -> None:
    (low, waits), (high, _) = ends
    assert high.send(0, [b"before"])
    assert heard(low, 1)
    served.close()
    until(lambda: waits.gone_s)
    with closing(Relay(listener(served.port), TOKEN)):
        until(lambda: high.send(0, [b"after"]) and heard_now(low))
        assert not waits.gone_s


def heard_now(at: ZeroMQ) -> bool:
    at.poller.poll(200)
    return any(bytes(each.frames[0]) == b"after" for each in at.receive(100))


def test_workers_know_their_address_outside(ends: tuple[End, End]) -> None:
    until(lambda: ends[0][1].outside)
    assert ends[0][1].outside == "127.0.0.1"


def test_a_relay_closes_the_connections_of_workers_that_have_gone(served: Relay) -> None:
    place = "127.0.0.1", served.port
    with closing(Tunnels(place, TOKEN, "run", 0, place)):
        with closing(Tunnels(place, TOKEN, "run", 1, place)):
            until(lambda: [*map(len, served._waiting.copy().values())] == [2, 2])
            left_over = [*served._waiting["run/1"]]
        until(lambda: all(map(relay._has_ended, left_over)))
        with closing(Tunnels(place, TOKEN, "run", 2, place)):
            until(lambda: {*served._waiting.copy()} == {"run/0", "run/2"})
            assert [each.fileno() for each in left_over] == [-1, -1]


# strangers


def ask(served: Relay, request: str, name: str, token: str) -> bytes:
    """Return the line that answers a request with a proof made with `token`."""
    with socket.create_connection(("127.0.0.1", served.port), timeout=PATIENCE_S) as stranger:
        stranger.sendall(b"relay\n")
        nonce = stranger.recv(200).split()[0].decode()
        stranger.sendall(f"{request} {name} {sign_request(token, nonce, request, name)}\n".encode())
        with suppress(ConnectionError):
            return stranger.makefile("rb").readline()  # a worker's bytes may follow
        return b""


def test_who_does_not_know_the_token_meets_nobody(served: Relay, ends: tuple[End, End]) -> None:
    until(lambda: len(served._waiting.get("run/0", [])) == 2)
    assert ask(served, "to", "run/0", TOKEN) == b"go\n"
    assert ask(served, "to", "run/0", "another") == b""
    assert ask(served, "wait", "run/0", "another") == b""


@pytest.mark.parametrize("text", [b"relay\nwait run/0\n", b"relay\n" + bytes(500), b"relay x\n"])
def test_invalid_requests_end_the_connection(served: Relay, text: bytes) -> None:
    place = "127.0.0.1", served.port
    with socket.create_connection(place, PATIENCE_S) as stranger, suppress(ConnectionError):
        stranger.sendall(text)
        while stranger.recv(200):
            pass
    until(lambda: not served._strangers.hosts)


def test_idle_strangers_do_not_lock_workers_out(
    served: Relay, ends: tuple[End, End], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connections that say nothing are limited, and closed soon."""
    monkeypatch.setattr(relay, "QUICK_S", 0.2)
    (low, _), (high, _) = ends
    with ExitStack() as stack:
        for _ in range(2 * relay.STRANGERS):
            idle = socket.create_connection(("127.0.0.1", served.port), timeout=PATIENCE_S)
            stack.enter_context(idle)
        until(lambda: high.send(0, [b"after"]) and heard_now(low))
    assert served._strangers.hosts.total() <= relay.STRANGERS


def test_a_client_finds_out_that_the_relay_has_another_token(served: Relay) -> None:
    assert has_other_token("127.0.0.1", served.port, "another")
    assert not has_other_token("127.0.0.1", served.port, TOKEN)
    until(lambda: not served._strangers.hosts)


def test_without_a_relay_no_token_is_refused() -> None:
    with listener(0) as free:
        port = free.getsockname()[1]
    assert not has_other_token("127.0.0.1", port, TOKEN)
