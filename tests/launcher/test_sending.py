"""Data arrive whole, only once, and only in their folder, whatever the link or the sender does."""

import os
import random
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest

from decent.errors import ConfigError, DamagedFile, RuntimeFault
from decent.launcher.friends import data, download, upload
from decent.launcher.friends.data import DataFile, OutgoingFiles
from decent.launcher.friends.download import DataDownload
from decent.launcher.friends.invitation import InvitationCode, OfferedRun
from decent.launcher.friends.upload import DataFileServer
from decent.system.sockets import LOOPBACK
from decent.transport import bulk
from decent.transport.keyring import Keyring
from decent.transport.relay import Relay

CODE = InvitationCode((), "run", "secret")
LARGE = 3_000_000
FILES = {
    "photos/a.png": random.Random(0).randbytes(LARGE),
    "photos/empty": b"",
    "photos/größe/猫 1.txt": b"a private sentence",
    **{f"photos/many/{number}": bytes([number]) * number for number in range(50)},
}


class Link:
    """Passes connections on to a `port`, and keeps the bytes that come back. `change` gets the
    position and the content of each piece, and returns it, or nothing to break the connection."""

    def __init__(self, port: int) -> None:
        self.seen = bytearray()
        self.change: Callable[[int, bytes], bytes] = lambda position, piece: piece
        self._port = port
        self.listener = socket.create_server((LOOPBACK, 0))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self.listener.accept()[0]
                far = socket.create_connection((LOOPBACK, self._port))
                for ends in ((near, far, False), (far, near, True)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket, is_back: bool) -> None:
        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while piece := source.recv(1 << 16):
                if is_back:
                    self.seen += piece
                    piece = self.change(len(self.seen) - len(piece), piece)
                if not piece:
                    break
                target.sendall(piece)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
        source.close()


class Homes:
    """The folder of the person who invites, that of a friend, and the link between them."""

    def __init__(self, folder: Path, port: int) -> None:
        self.home = folder / "home"
        self.friend = folder / "friend"
        self.received = self.friend / "received"
        self.link = Link(port)
        self._port = port
        self.friend.mkdir()
        self.keys = Keyring()
        for name, content in FILES.items():
            (self.home / name).parent.mkdir(parents=True, exist_ok=True)
            (self.home / name).write_bytes(content)

    def listed(self) -> OutgoingFiles:
        os.chdir(self.home)
        return OutgoingFiles([Path("photos")])

    def send(self, listed: OutgoingFiles | None = None, code: InvitationCode = CODE) -> int:
        """Return the bytes of files that had to be received."""
        listed = listed or self.listed()
        os.chdir(self.friend)
        getting = DataDownload(
            listed.shipments, listed.digest, self.received, self.friend / "state"
        )
        with closing(DataFileServer(listed, CODE, self.keys)) as serving:
            serving.register_at_relays([(LOOPBACK, self._port)])
            getting.run(code, [self.link.listener.getsockname()], lambda text: None)
        return getting.received

    def check_same(self) -> None:
        assert contents_of(self.received) == contents_of(self.home)


def contents_of(folder: Path) -> dict[Path, bytes]:
    files = filter(Path.is_file, folder.rglob("*"))
    return {each.relative_to(folder): each.read_bytes() for each in files}


@pytest.fixture
def homes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Homes]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(download, "RETRY_S", 0.01)
    monkeypatch.setattr(download, "BATCH", 20)
    monkeypatch.setattr(upload, "POLL_S", 0.01)
    with closing(Relay(socket.create_server((LOOPBACK, 0)), CODE.token)) as relay:
        made = Homes(tmp_path, relay.port)
        with closing(made.link.listener):
            yield made


def test_the_data_arrive_encrypted_and_only_once(homes: Homes) -> None:
    assert homes.send() == sum(map(len, FILES.values()))
    homes.check_same()
    for plain in (b"private sentence", b"photos", FILES["photos/a.png"][:16]):
        assert plain not in homes.link.seen
    homes.link.seen.clear()
    assert homes.send() == 0
    assert not homes.link.seen


@pytest.mark.parametrize("fault", ["break", "flipped bit"])
def test_a_transfer_continues_where_it_was_cut(homes: Homes, fault: str) -> None:
    def change(position: int, piece: bytes) -> bytes:
        if not any(position <= at < position + len(piece) for at in (500, 1_000_000, 2_500_000)):
            return piece
        return b"" if fault == "break" else piece[:-1] + bytes([piece[-1] ^ 1])

    homes.link.change = change
    assert homes.send() == sum(map(len, FILES.values()))
    homes.check_same()


def test_only_what_has_changed_is_sent_again(homes: Homes) -> None:
    homes.send()
    (homes.home / "photos/many/7").unlink()
    (homes.home / "photos/many/8").write_bytes(b"replaced")
    os.utime(homes.home / "photos/many/8", (5, 5))
    (homes.home / "photos/many/9").write_bytes(bytes([9]))
    with (homes.home / "photos/a.png").open("ab") as file:
        file.write(b"more")
    (homes.received / "photos/many/10").write_bytes(b"damaged")
    assert homes.send() == len(b"replaced" + b"more") + 10
    homes.check_same()


def test_a_friend_who_has_the_data_receives_none(homes: Homes) -> None:
    shutil.copytree(homes.home / "photos", homes.friend / "photos")
    (homes.friend / "photos/many/3").write_bytes(b"own")
    assert homes.send() == 3
    homes.check_same()
    assert (homes.friend / "photos/many/3").read_bytes() == b"own"


def test_a_file_that_changes_meanwhile_is_named(homes: Homes) -> None:
    listed = homes.listed()
    (homes.home / "photos/many/9").unlink()
    with pytest.raises(RuntimeFault, match="many/9' has changed"):
        homes.send(listed)


def test_a_stranger_gets_nothing(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "PATIENCE_S", 0.1)
    with pytest.raises(RuntimeFault, match="does not answer"):
        homes.send(code=InvitationCode((), "run", "a guess"))
    assert not contents_of(homes.friend)


def test_an_invitation_from_before_a_removal_gets_nothing(
    homes: Homes, monkeypatch: pytest.MonkeyPatch
) -> None:
    homes.keys.renew([])
    patience_s = download.PATIENCE_S
    monkeypatch.setattr(download, "PATIENCE_S", 0.1)
    with pytest.raises(RuntimeFault, match="does not answer"):
        homes.send()
    assert not contents_of(homes.friend)
    monkeypatch.setattr(download, "PATIENCE_S", patience_s)
    homes.send(code=msgspec.structs.replace(CODE, key=homes.keys.key))
    homes.check_same()


def test_a_small_disk_is_refused_at_once(homes: Homes) -> None:
    huge = [data.SentPath("photos", 1, 2**59)]
    with pytest.raises(ConfigError, match=r"need [\d.]+ TB"):
        DataDownload(huge, "", homes.received, homes.friend).check_disk_space()


def test_links_and_hidden_files_stay_at_home(homes: Homes) -> None:
    photos = homes.home / "photos"
    (homes.home / "private.txt").write_text("private")
    for name, target in {"out": "../private.txt", "up": "..", "dead": "no", "in": "empty"}.items():
        (photos / name).symlink_to(target)
    (photos / ".git").mkdir()
    os.mkfifo(photos / "pipe")
    (photos / "load.py").touch()
    listed = homes.listed()
    assert listed.code == [photos / "load.py"]
    assert {each.name for each in listed.files} == {*FILES, "photos/in"}
    assert listed.left_out == [f"photos/{name}" for name in (".git", "dead", "out", "pipe", "up")]


@pytest.mark.parametrize("path", [".", "..", "/", "missing", "nothing"])
def test_what_cannot_be_sent(homes: Homes, path: str) -> None:
    os.chdir(homes.home)
    Path("nothing").mkdir()
    with pytest.raises(ConfigError, match="--send"):
        OutgoingFiles([Path(path)])


# hostile lists

LEADING_OUT = [
    "/tmp/x",
    "../x",
    "photos/../../x",
    "photos/./x",
    "photos//x",
    "photos/",
    "photos/..\\..\\x",
    "C:/x",
    "C:x",
    "\\\\host\\share\\x",
    "photos/a\0b",
    "photos/\x1b[2J",
    "",
]
NOT_ON_WINDOWS = ["CON", "nul.txt", "Com1.tar.gz", "aux /x", "a:b", "a?", 'a"', "a.", "a ", "LPT²"]


@pytest.mark.parametrize("name", LEADING_OUT)
def test_no_name_leads_out_of_the_folder(tmp_path: Path, name: str) -> None:
    offers = [
        OfferedRun({name: b""}),
        OfferedRun(data=[data.SentPath(name, 1, 1)]),
        OfferedRun({"a.py": b""}, import_path=[name]),
    ]
    for offer in offers:
        with pytest.raises(DamagedFile):
            offer.write_files(tmp_path / "friend")
    assert not contents_of(tmp_path)


def test_no_file_takes_the_place_of_the_folder(tmp_path: Path) -> None:
    with pytest.raises(DamagedFile):
        OfferedRun({".": b""}).write_files(tmp_path / "friend")
    assert not contents_of(tmp_path)


@pytest.mark.parametrize("name", NOT_ON_WINDOWS)
def test_names_that_windows_forbids_are_refused_there(name: str) -> None:
    data.check_names([f"photos/{name}", "photos/console.txt"], on_windows=False)
    data.check_names(["photos/console.txt", "photos/com10"], on_windows=True)
    with pytest.raises(DamagedFile, match="Windows forbids"):
        data.check_names([f"photos/{name}"], on_windows=True)


@pytest.mark.parametrize("names", [["a", "a"], ["a", "a/b"], ["a/b", "a"], ["a.PNG", "A.png"]])
def test_two_files_cannot_have_one_place(names: list[str]) -> None:
    with pytest.raises(DamagedFile, match="two files"):
        data.check_names(names, has_cases=False)


@pytest.mark.parametrize(
    "file",
    [
        DataFile("photos/../../x", 0, 0),
        DataFile("photos/link/x", 0, 0),
        DataFile("photos/link", 0, 0),
        DataFile("photos/x", 2 * LARGE, 0),
        DataFile("photos/sitecustomize.py", 0, 0),
    ],
)
def test_a_hostile_sender_writes_nothing(homes: Homes, tmp_path: Path, file: DataFile) -> None:
    listed = homes.listed()
    listed.files[1] = file
    listed.listing = msgspec.msgpack.encode(listed.files)
    (tmp_path / "outside").mkdir()
    (homes.received / "photos").mkdir(parents=True)
    (homes.received / "photos/link").symlink_to(tmp_path / "outside")
    with pytest.raises(DamagedFile):
        homes.send(listed)
    assert not contents_of(homes.received) | contents_of(tmp_path / "outside")
    assert not (homes.friend / "x").exists()


# the link


@pytest.mark.parametrize("bytes_per_s", [125e3, 1.25e6, 12.5e6, 125e6])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.1])
def test_a_transfer_fills_its_link_and_leaves_no_long_queue(
    bytes_per_s: float, round_trip_s: float
) -> None:
    """The link is a queue of any length in front of a wire, in virtual time."""
    window = bulk.CongestionWindow()
    under_way: list[tuple[float, int, float]] = []  # answered when, size, sent when
    now_s = 0.0
    free_s = 0.0
    late = []  # sizes and waits
    while now_s < 14:
        while sum(size for _, size, _ in under_way) < window.bytes:
            size = window.record_bytes
            if now_s > 10:
                late.append((size, max(0.0, free_s - now_s)))
            free_s = max(free_s, now_s) + size / bytes_per_s
            under_way.append((free_s + round_trip_s, size, now_s))
        now_s, size, sent_s = under_way.pop(0)
        window.on_answer(size, now_s - sent_s)
    assert sum(size for size, _ in late) > 0.9 * 4 * bytes_per_s
    assert max(wait_s for _, wait_s in late) < 0.03 + 2 * bulk.RECORD_BYTES[0] / bytes_per_s
