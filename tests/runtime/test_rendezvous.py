"""Machines without a common folder find each other at a rendezvous server."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.errors import ConfigError, RuntimeFault
from decent.files.run_folder import RunFolder
from decent.launcher import rendezvous
from decent.launcher.rendezvous import (
    Rendezvous,
    RendezvousAddress,
    own_address,
    own_address_towards,
)
from decent.transport import rendezvous_server
from decent.transport.rendezvous_server import (
    RendezvousClient,
    RendezvousRequest,
    RendezvousServer,
    Response,
)

from .nodes import until


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "REJOIN_S", 0.05)
    monkeypatch.setattr(rendezvous, "LEAVE_S", 0.1)


@pytest.fixture
def open_(monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack
        monkeypatch.setattr(rendezvous_server, "ANSWER_S", 0.05)  # of servers that have closed


def says(folder: Path, me: int, text: str, name: str = "endpoint.json") -> None:
    home = RunFolder(folder).worker(me).path
    home.mkdir(parents=True, exist_ok=True)
    (home / name).write_text(text)


def heard(folder: Path, worker: int, name: str = "endpoint.json") -> str | None:
    path = RunFolder(folder).worker(worker).path / name
    return path.read_text() if path.exists() else None


@pytest.mark.parametrize(
    "text", ["", "host", "host:0", "host:70000", "host:1/a b", "host:1/" + "x" * 65, "a b:1", ":1"]
)
def test_invalid_addresses(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        RendezvousAddress.parse(text)


@pytest.mark.parametrize("text", ["h:1", "tcp://10.0.0.1:29400/x.y-z", "[::1]:5/run"])
def test_an_address(text: str) -> None:
    assert RendezvousAddress.parse(str(RendezvousAddress.parse(text))) == RendezvousAddress.parse(
        text
    )


def test_all_machines_receive_the_published_files(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack
) -> None:
    folders = [tmp_path / str(me) for me in range(3)]
    three = [open_.enter_context(Rendezvous(place, [me], folders[me], "t")) for me in range(3)]
    assert len({each.run for each in three}) == 1
    for words in ("first", "second"):
        for me, folder in enumerate(folders):
            says(folder, me, f"{words} of {me}")
            says(folder, me, "mine alone", "trace.jsonl")
        for each in [*three, *three]:
            each.sync()
        for folder in folders:
            assert [heard(folder, who) for who in range(3)] == [f"{words} of {w}" for w in range(3)]
    assert heard(folders[0], 1, "trace.jsonl") is None


def test_a_restarted_server_receives_all_files_again(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    zero = Rendezvous(place, [0], tmp_path / "0")
    monkeypatch.setattr(rendezvous, "REJOIN_S", 4.0)
    says(tmp_path / "1", 1, "here")
    one = open_.enter_context(Rendezvous(place, [1], tmp_path / "1"))
    zero.close()  # killed: it has no time to leave
    again = open_.enter_context(Rendezvous(place, [0], tmp_path / "another"))
    assert again.run == one.run
    for _ in range(2):
        one.sync()
        again.sync()
    assert heard(tmp_path / "another", 1) == "here"


def test_the_run_survives_its_first_server(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New files still arrive, and another machine joins at the address of any that is left."""
    monkeypatch.setattr(rendezvous_server, "ANSWER_S", 0.3)
    zero = Rendezvous(place, [0], tmp_path / "0")
    left = [open_.enter_context(Rendezvous(place, [me], tmp_path / f"{me}")) for me in (1, 2)]
    zero.sync()
    for each in left:
        until(lambda each=each: len(each.mirror.servers.active_links) == 3, "all servers are known")
    zero.close()  # lost
    host, port = json.loads(RunFolder(tmp_path / "2").relays.read_text())["places"][1]
    late = Rendezvous(RendezvousAddress(host, port), [3], tmp_path / "3", run=left[0].run)
    open_.enter_context(late)
    says(tmp_path / "1", 1, "still here")
    says(tmp_path / "3", 3, "new")
    until(lambda: heard(tmp_path / "2", 1) == "still here", "a file arrives")
    until(lambda: heard(tmp_path / "1", 3) == "new", "the new machine is known")
    until(lambda: heard(tmp_path / "3", 1) == "still here", "and knows the others")


def test_several_workers_of_one_machine(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack
) -> None:
    """They share a folder, and send one text."""
    for me in (1, 2):
        says(tmp_path / "b", me, f"{me}")
    zero = open_.enter_context(Rendezvous(place, [0], tmp_path / "a"))
    two = Rendezvous(place, [1, 2], tmp_path / "b")
    zero.sync()
    assert [heard(tmp_path / "a", who) for who in (1, 2)] == ["1", "2"]
    two.close()


def test_a_machine_with_another_token_is_refused(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack
) -> None:
    zero = open_.enter_context(Rendezvous(place, [0], tmp_path / "0", "ours"))
    says(tmp_path / "1", 1, "tcp://evil:1")
    with pytest.raises(ConfigError, match="another token"):
        Rendezvous(place, [1], tmp_path / "1", "theirs")
    zero.sync()
    assert heard(tmp_path / "0", 1) is None
    open_.enter_context(Rendezvous(place, [1], tmp_path / "2", "ours"))  # the place is still free


def test_another_run_may_use_the_server_with_its_own_token(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack, capsys: pytest.CaptureFixture[str]
) -> None:
    """Among such guests, messages with a wrong token are ignored."""
    open_.enter_context(Rendezvous(place, [0], tmp_path / "host", "ours"))
    second = place._replace(name="second")
    says(tmp_path / "0", 0, "here")
    open_.enter_context(Rendezvous(second, [0], tmp_path / "0", "theirs"))
    open_.enter_context(Rendezvous(second, [1], tmp_path / "1", "theirs"))
    wrong = open_.enter_context(Rendezvous(second, [2], tmp_path / "2", "wrong"))
    assert [heard(tmp_path / name, 0) for name in "12"] == ["here", None]
    with pytest.raises(ConfigError, match="another token"):
        wrong.check_token()
    assert "wrong token" in capsys.readouterr().out


@given(
    st.builds(
        RendezvousRequest,
        st.sampled_from(["run", "other"]),
        st.tuples(st.integers(0, 1)),
        st.sampled_from(["a", "b"]),
        text=st.text(),
        leaving=st.sampled_from(["", "free", "ended"]),
        proof=st.text(),
    ),
    st.booleans(),
    st.booleans(),
)
@settings(max_examples=30)
def test_strangers_read_and_change_nothing(
    request: RendezvousRequest, private: bool, signs: bool
) -> None:
    with closing(RendezvousServer("127.0.0.1", 0, "ours", private)) as server:

        def ask(request: RendezvousRequest) -> Response:
            return msgspec.msgpack.decode(
                server._answer(msgspec.msgpack.encode(request)), type=Response
            )

        ask(RendezvousRequest("run", (0,), "a", text="secret").signed("ours"))
        response = ask(request.signed("theirs") if signs else request)
        assert (response.texts, response.occupied_by) == ([], "")
        assert response.refused or not private
        assert ask(RendezvousRequest("run", (1,), "c").signed("ours")).texts == ["secret"]
        assert ask(RendezvousRequest("run", (0,), "c").signed("ours")).occupied_by == "a"


def test_a_worker_cannot_run_on_two_machines(
    place: RendezvousAddress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous, "ALIVE_S", 0.0)  # or it waits for the other to die
    monkeypatch.setattr(rendezvous_server, "ALIVE_S", 300.0)
    second = RendezvousAddress(place.host, place.port, "second")
    with Rendezvous(place, [0], tmp_path / "0"), Rendezvous(place, [1], tmp_path / "1"):
        with pytest.raises(ConfigError, match=r"worker 1 of .* already runs at"):
            Rendezvous(place, [1], tmp_path / "other")
        with Rendezvous(second, [1], tmp_path / "third") as other:  # another run
            other.finished = True
        with pytest.raises(ConfigError, match="already runs at"):  # and that has ended
            Rendezvous(second, [1], tmp_path / "fourth")


def test_the_network_sees_no_machine_or_folder(
    place: RendezvousAddress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[RendezvousRequest] = []
    ask = RendezvousClient.ask

    def record(client: RendezvousClient, request: RendezvousRequest) -> Response | None:
        requests.append(request)
        return ask(client, request)

    monkeypatch.setattr(RendezvousClient, "ask", record)
    monkeypatch.setattr(socket, "gethostname", lambda: "annas-laptop")
    monkeypatch.setattr(rendezvous, "ALIVE_S", 0.0)
    taken = pytest.raises(ConfigError, match=r"runs at annas-laptop\. Give")
    with Rendezvous(place, [0], tmp_path / "tumour-scans", "secret"), taken:
        Rendezvous(place, [0], tmp_path / "other", "secret")
    assert requests
    assert "annas-" not in str(requests)
    assert "tumour-" not in str(requests)


def test_a_silent_machine_can_be_replaced(
    place: RendezvousAddress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous_server, "ALIVE_S", 0.0)
    with Rendezvous(place, [0], tmp_path / "0"):
        says(tmp_path / "1", 1, "of its former life")
        Rendezvous(place, [1], tmp_path / "1").close()  # killed
        with Rendezvous(place, [1], tmp_path / "2"):
            assert heard(tmp_path / "2", 1) == "of its former life"


def test_a_server_forgets_a_run_that_all_left(place: RendezvousAddress, tmp_path: Path) -> None:
    """A relay lives on, and the next run may have the same name."""
    server = RendezvousServer(place.host, place.port)
    runs = []
    for attempt, resumed in enumerate(("", "", "id+1", "id+2")):
        folder = tmp_path / str(attempt)
        with Rendezvous(place, [0], folder / "0", run=resumed) as zero:
            says(folder / "1", 1, "here")
            with Rendezvous(place, [1], folder / "1", run=resumed) as one:
                assert one.run == zero.run
                assert heard(folder / "1", 0) is None
                says(folder / "0", 0, "of this attempt")
                runs.append(zero.run)
                zero.sync()
    assert len({*runs}) == 4
    assert runs[2:] == ["id+1", "id+2"]
    server.close()


def test_no_server_answers(
    place: RendezvousAddress, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous_server, "ANSWER_S", 0.05)
    with socket.create_server(place[:2]), pytest.raises(RuntimeFault, match="has this address"):
        Rendezvous(place, [1], tmp_path, patience_s=0.1)


def test_the_machine_with_the_address_serves_it_whatever_its_worker(
    place: RendezvousAddress, tmp_path: Path, open_: ExitStack
) -> None:
    says(tmp_path / "3", 3, "here")
    survivor = open_.enter_context(Rendezvous(place, [3], tmp_path / "3", run="id+3"))
    newcomer = open_.enter_context(Rendezvous(place, [0], tmp_path / "0"))
    assert newcomer.run == survivor.run == "id+3"
    assert heard(tmp_path / "0", 3) == "here"


def test_a_server_survives_invalid_requests(place: RendezvousAddress) -> None:
    served, reader = (
        RendezvousServer(place.host, place.port),
        RendezvousClient(place.host, place.port),
    )
    with pytest.raises(OSError, match="in use"):
        RendezvousServer(place.host, place.port)
    for nonsense in (b"", b"\xff" * 100, b"\x91" * 5000):
        reader._socket.send(nonsense)
        assert reader._socket.recv() == b""
    reader._socket.send_multipart([b"two", b"parts"])
    assert reader._socket.recv() == b""
    news = reader.ask(RendezvousRequest("run", (0,), "here", text="x"))
    assert news is not None
    assert news.count == 1
    reader.close()
    served.close()


def test_the_address_that_others_reach() -> None:
    assert own_address_towards("127.0.0.1") == "127.0.0.1"


def test_an_address_of_this_machine() -> None:
    assert own_address("lo") == own_address("127.0.0.1") == "127.0.0.1"
    for other in ("nonesuch0", "192.0.2.77"):
        with pytest.raises(ConfigError, match=f"{other}.*lo"):
            own_address(other)


def test_an_absent_server_never_blocks(
    place: RendezvousAddress, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many requests were made before: each waits as long as the first."""
    monkeypatch.setattr(rendezvous_server, "ANSWER_S", 0.01)
    client = RendezvousClient(place.host, place.port)
    client._socket.setsockopt(zmq.SNDHWM, 1)
    try:
        assert [client.ask(RendezvousRequest("run", (1,), "here")) for _ in range(5)] == [None] * 5
    finally:
        client.close()


def test_the_own_name_leads_to_an_address_that_others_reach(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Debian resolves a machine's name to 127.0.1.1."""
    look_up = socket.getaddrinfo

    def as_debian(host: str, *rest: Any, **more: Any) -> Any:
        return look_up("127.0.1.1" if host == "berlin" else host, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", as_debian)
    monkeypatch.setattr(rendezvous, "outer_address", lambda: "10.0.0.7")
    monkeypatch.setattr(socket.socket, "connect", lambda probe, address: None)
    monkeypatch.setattr(socket.socket, "getsockname", lambda probe: ("127.0.0.1", 5))
    assert own_address_towards("berlin") == "10.0.0.7"
    assert own_address_towards("localhost") == own_address_towards("127.0.0.1") == "127.0.0.1"
    with rendezvous_server._listen("berlin", 0) as listener:
        assert listener.family == socket.AF_INET6
    with rendezvous_server._listen("127.0.0.1", 0) as listener:
        assert listener.family == socket.AF_INET
