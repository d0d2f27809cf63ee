"""A newcomer gets the code only if a person agrees, and nobody else can read it."""

import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from launcher.averaging import until

from decent.transport import door as doors
from decent.transport.door import PairingServer, request_to_join

HOST = "127.0.0.1"


@pytest.fixture
def door(monkeypatch: pytest.MonkeyPatch) -> Iterator[PairingServer]:
    monkeypatch.setattr(doors, "AGAIN_S", 0.0)
    with closing(PairingServer(lambda host: host == HOST)) as opened:
        yield opened


def ask(door: PairingServer, shown: list[str], name: str = "laptop") -> Future[str]:
    asking = ThreadPoolExecutor().submit(request_to_join, HOST, door.port, name, shown.append)
    until(lambda: door.waiting and shown, "the newcomer waits")
    return asking


@pytest.mark.parametrize("answer", ["the code", ""])
def test_both_see_one_number_and_the_person_decides(door: PairingServer, answer: str) -> None:
    shown: list[str] = []
    asking = ask(door, shown, "lap\x1b[2J\ntop" + "x" * 99)
    [newcomer] = door.waiting
    assert [newcomer.number] == shown
    assert newcomer.name.isprintable()
    assert len(newcomer.name) <= 32
    assert not asking.done()
    newcomer.answer(answer)
    assert asking.result(10) == answer


def test_the_name_is_not_sent_in_the_clear(
    door: PairingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[bytes] = []

    def record(connection: socket.socket, data: bytes) -> None:
        sent.append(data)
        connection.send(data)

    monkeypatch.setattr(socket.socket, "sendall", record)
    ask(door, [], "annas-laptop")
    assert [each.name for each in door.waiting] == ["annas-laptop"]
    assert len(sent) == 3
    assert b"annas" not in b"".join(sent)


def test_without_an_answer_there_is_no_code(door: PairingServer) -> None:
    asking = ask(door, [])
    with pytest.raises(ConnectionError):  # an address asks once at a time
        request_to_join(HOST, door.port, "again", print)
    door.close()
    with pytest.raises(ConnectionError):
        asking.result(10)


def test_other_networks_cannot_ask(door: PairingServer) -> None:
    with socket.create_connection((HOST, door.port), 5, ("127.0.0.2", 0)) as connection:
        assert connection.recv(1) == b""


@pytest.mark.parametrize(
    "lines",
    [[b"\n", b"\n"], [b"x" * 5000], [b"00 name\n", b"ab" * 32 + b"\n"], [b"\xff \xff\n", b"zz\n"]],
)
def test_nonsense_or_another_key_than_the_promised_is_not_shown(
    door: PairingServer, lines: list[bytes]
) -> None:
    with socket.create_connection((HOST, door.port), 10) as connection, suppress(ConnectionError):
        for line in lines:
            connection.sendall(line)
            connection.recv(100)
        assert connection.recv(100) == b""
    assert door.waiting == []
