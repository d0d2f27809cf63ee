"""Machines with different protocols meet at a rendezvous server, and both learn of it.

Machines of other releases are played by the bytes that these send.
"""

import hashlib
import hmac
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq

from decent import config as configs
from decent.errors import ConfigError
from decent.files.machines import MembershipRecord
from decent.launcher.agreement import LaunchSettings
from decent.launcher.friends import join
from decent.launcher.friends.invitation import InvitationCode
from decent.launcher.servers import MachineMessage, RendezvousConnections
from decent.transport.keyring import Keyring
from decent.transport.local_network import LocalNetwork
from decent.transport.rendezvous_server import RendezvousRequest, RendezvousServer, Response
from decent.transport.sealing import seal, unseal
from decent.transport.versions import OWN, Version

HOST = "127.0.0.1"
TOKEN = "the token"
EARLIER = Version("0.5.0", 12_000000)
LATER = Version("9.0.0", 99_000000)


def files_of(version: Version, worker: int) -> dict[int, dict[str, str]]:
    terms = {**msgspec.structs.asdict(version), "workers": [worker], "format": 4, "settings": 1}
    return {worker: {"terms.json": json.dumps(terms), "ready.json": "in another form"}}


def text_of(version: Version, worker: int) -> str:
    """Return the sealed message of a machine with this version."""
    sender = {"name": "laptop", "id": "1", "state": "unknown"}
    message = {"sender": sender, "files": files_of(version, worker), "protocol": version.protocol}
    return seal(json.dumps(message), "run", TOKEN)


def ask(
    server: RendezvousServer, version: Version, workers: list[int], text: str = "", since: int = 0
) -> Response:
    """Send a request as a machine with this version does."""
    fields = ["run", workers, "laptop", "", text, since, ""]
    signed = msgspec.msgpack.encode([*fields, ""])
    fields += [hmac.new(TOKEN.encode(), signed, hashlib.sha256).hexdigest(), version]
    if version == LATER:
        fields += [b"", "a further field"]
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.connect(f"tcp://{HOST}:{server.port}")
        socket.send(msgspec.msgpack.encode(fields))
        return msgspec.msgpack.decode(socket.recv(), type=Response)


class OurMachine:
    """A machine of this version that runs one worker."""

    def __init__(self, server: RendezvousServer, worker: int = 0) -> None:
        self.heard: list[MachineMessage | None] = []
        self.servers = RendezvousConnections(
            "run", TOKEN, "pc", lambda message, _: self.heard.append(message)
        )
        self._link = self.servers.link_to((HOST, server.port))
        terms = msgspec.json.encode(LaunchSettings.of(configs.load(None, ["workers=2"]), [worker]))
        member = MembershipRecord(name="pc", id="0", workers=[worker])
        self.servers.workers = (worker,)
        self.servers.files = MachineMessage(member, {worker: {"terms.json": terms.decode()}})
        self.servers.status = MachineMessage(member)
        self.exchange()

    def exchange(self) -> None:
        assert self.servers.exchange(self._link) is not None

    def close(self) -> None:
        self.servers.close()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[RendezvousServer]:
    monkeypatch.setattr("decent.transport.rendezvous_server.ALIVE_S", 300.0)
    with closing(RendezvousServer(HOST, 0, TOKEN)) as made:
        yield made


@pytest.fixture
def ours(server: RendezvousServer) -> Iterator[OurMachine]:
    with closing(OurMachine(server)) as made:
        yield made


@contextmanager
def running(server: RendezvousServer, version: Version) -> Iterator[None]:
    """Send the message of worker 0 again and again, as a machine that is there does."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.1):
            ask(server, version, [0], text_of(version, 0))

    ask(server, version, [0], text_of(version, 0))
    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def opened(texts: list[str]) -> list[Any]:
    return [json.loads(unseal(text, "run", TOKEN) or "") for text in texts]


# the other machine comes


@pytest.mark.parametrize("workers", [[], [1]], ids=["join", "worker"])
@pytest.mark.parametrize("version", [EARLIER, LATER], ids=str)
def test_one_line_names_a_version_that_has_come(
    server: RendezvousServer,
    ours: OurMachine,
    version: Version,
    workers: list[int],
    capsys: pytest.CaptureFixture[str],
) -> None:
    for _ in range(2):
        ask(server, version, workers, text_of(version, 1) if workers else "")
        ours.exchange()
    [line] = capsys.readouterr().err.splitlines()
    assert str(OWN) in line
    assert str(version) in line


def test_the_same_version_is_not_mentioned(
    server: RendezvousServer, ours: OurMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    ours.servers.status = MachineMessage(MembershipRecord(name="pc", id="0", state="training"))
    with closing(RendezvousConnections("run", TOKEN, "friend", lambda *_: None)) as friend:
        friend.status = MachineMessage(MembershipRecord(name="friend", id="1", state="training"))
        friend.exchange(friend.link_to((HOST, server.port)))
    ours.exchange()
    assert ours.heard == [friend.status]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("version", [EARLIER, LATER], ids=str)
def test_only_the_terms_of_another_protocol_are_read(
    server: RendezvousServer, ours: OurMachine, version: Version
) -> None:
    ask(server, version, [1], text_of(version, 1))
    ours.exchange()
    [message] = ours.heard
    assert (message.sender.state, message.sender.workers) == ("failed", [])
    assert [*message.files[1]] == ["terms.json"]
    with pytest.raises(ConfigError, match=version.decent):
        msgspec.json.decode(message.files[1]["terms.json"], type=LaunchSettings).check_version(
            "laptop"
        )


@pytest.mark.usefixtures("ours")
def test_another_version_finds_the_terms_that_it_checks(server: RendezvousServer) -> None:
    message, _ = opened(ask(server, EARLIER, []).texts)
    terms = json.loads(message["files"]["0"]["terms.json"])
    assert {"name", "id"} <= message["sender"].keys()
    assert Version(terms["decent"], terms["protocol"]) == OWN
    assert {"workers", "format"} <= terms.keys()


# this machine comes


def test_a_server_of_another_version_accepts_our_proof() -> None:
    request = RendezvousRequest("run", (1,), "pc", version=OWN).signed(TOKEN)
    as_it_signs = msgspec.msgpack.encode(["run", [1], "pc", "", "", 0, "", ""])
    assert request.proof == hmac.new(TOKEN.encode(), as_it_signs, hashlib.sha256).hexdigest()


@pytest.mark.parametrize("state", ["waiting", "failed"])
def test_no_warning_comes_before_or_after_the_error(
    server: RendezvousServer, state: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(OurMachine(server, worker=1)) as ours:
        ours.servers.status = MachineMessage(MembershipRecord(name="pc", id="0", state=state))
        ask(server, LATER, [0], text_of(LATER, 0))
        ours.exchange()
    assert capsys.readouterr().err == ""


def find_run(server: RendezvousServer) -> join.FoundRun:
    return join.find_run(
        InvitationCode((f"{HOST}:{server.port}",), "run", TOKEN), Keyring(), LocalNetwork([])
    )


@pytest.mark.parametrize(("version", "here"), [(EARLIER, "newer"), (LATER, "older")], ids=str)
def test_join_names_both_versions(server: RendezvousServer, version: Version, here: str) -> None:
    with running(server, version), pytest.raises(ConfigError) as raised:
        find_run(server)
    assert f"this machine has {OWN} and laptop has {version}" in str(raised.value)
    assert str(raised.value).endswith(f"on all machines. The version here is {here}")


def test_the_version_of_a_machine_that_has_gone_does_not_count(
    server: RendezvousServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join, "SEARCH_S", 1.0)
    ask(server, EARLIER, [0], text_of(EARLIER, 0))
    with pytest.raises(join.NobodyThere):
        find_run(server)


@pytest.mark.real
def test_a_worker_ends_with_one_error(server: RendezvousServer, tmp_path: Path) -> None:
    words = ["worker", "--place", "1", "-n", "2", "--rendezvous", f"{HOST}:{server.port}", "digits"]
    with running(server, LATER), pytest.MonkeyPatch.context() as patch:
        patch.setenv("DECENT_TOKEN", TOKEN)
        command = [sys.executable, "-m", "decent", *words]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    [line] = [each for each in ended.stderr.splitlines() if each.startswith("decent:")]
    assert ended.returncode == 2
    assert f"this machine has {OWN} and the machine of worker 0 has {LATER}" in line
