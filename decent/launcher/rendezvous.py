"""Lets workers find each other if their machines share no folder.

A worker publishes small files in its folder of the run: its address and key (`contacts`), the shape
of its model (`initial`), and its result (`learning.result`). If each machine has a run folder of
its own, a `Rendezvous` copies these files to the other machines by a rendezvous server, whose
address all workers are given. The machine of worker 0 serves it, unless a server runs there
already. Once workers have connected to their neighbours, the run continues without the server.

Every other machine runs such a server, too, and publishes its address. Each machine sends its files
to the first BACKUPS of them that it can reach. So if the machine of the first server is lost, new
files still arrive, and other machines can join at any of these addresses. All servers are relays.

Anyone who reaches the server can send and receive texts. So they are encrypted with the run's
token, and other texts are ignored.
"""

from __future__ import annotations

import base64
import hashlib
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec

from decent.errors import ConfigError, RuntimeFault
from decent.files.run_folder import RunFolder
from decent.files.writing import write_atomic, write_secret
from decent.runtime.shared.contacts import Relays
from decent.system import sockets
from decent.system.resources import machine_tag
from decent.transport.rendezvous_server import (
    ALIVE_S,
    RendezvousClient,
    RendezvousServer,
    Request,
    Response,
    is_loopback,
)

if TYPE_CHECKING:
    from cryptography.fernet import Fernet

SYNC_S = 0.25
"""between two requests"""
LEAVE_S = 10.0
"""how long our server waits for other machines to leave before it closes"""
BACKUPS = 3
"""servers to which the files are sent in addition to the first"""
BACKUP_S = 1.0
"""between two times that this happens"""
ALL_KNOWN = 1 << 62
"""the count of a client that wants no texts"""
REJOIN_S = 0.5
"""how long a restarted server waits for clients that know the run's id"""
OTHER_MACHINE = "198.51.100.1"
"""an address that no machine has (RFC 5737). The route to it is the one to other machines."""
Leaving = Literal["", "free", "ended"]


class RendezvousAddress(NamedTuple):
    """`host:port/name`: where the server is, and which of its runs is meant."""

    host: str
    port: int
    name: str = "run"

    @classmethod
    def parse(cls, text: str) -> RendezvousAddress:
        """Return the address that `text` gives. Raises ConfigError if it is invalid."""
        found = re.fullmatch(r"(?:tcp://)?(\[[^]]+]|[^:/\s]+):(\d{1,5})(?:/([\w.-]{1,64}))?", text)
        if found is None or not 0 < int(found[2]) < 1 << 16:
            raise ConfigError(
                f"rendezvous address {text!r} is invalid",
                remedy="write HOST:PORT or HOST:PORT/RUN, such as 10.0.0.1:29400/first",
            )
        return cls(found[1], int(found[2]), found[3] or "run")

    def __str__(self) -> str:
        return f"{self.host}:{self.port}/{self.name}"


@dataclass(eq=False)
class _Link:
    """A client of one server, and what it has exchanged."""

    client: RendezvousClient
    sent: str = ""
    """our files, as the server has them"""
    count: int = 0
    """that of the last response"""


class Rendezvous:
    """Keeps the published files of all workers up to date in `folder`, for as long as its context.

    `workers` are those of this machine. `run` is the run's unique id; if it is empty, the server
    chooses one. If this machine serves the run, it does so at `address`, or `everywhere`: at all
    its addresses. Raises RuntimeFault if no server answers within `patience_s`, and ConfigError if
    one of `workers` runs on another machine already.
    """

    def __init__(
        self,
        address: RendezvousAddress,
        workers: Sequence[int],
        folder: Path,
        token: str = "",
        patience_s: float = 60.0,
        run: str = "",
        everywhere: bool = False,
    ) -> None:
        self.address = address
        self.run = run
        self.unreachable = False
        """whether the server has not answered the last request"""
        self.finished = False
        """whether these workers have ended for good; if not, another machine may run them"""
        self._workers = tuple(workers)
        self._folder = RunFolder(folder)
        self._location = location_of(folder)
        self._token = token
        self._warned = False
        self._heard = False  # whether a text with our token has come
        self._server: RendezvousServer | None = None
        if 0 in workers:
            with suppress(OSError):  # another server runs there; if not, `_register_workers` raises
                host = "" if everywhere else address.host
                self._server = RendezvousServer(host, address.port, token)
        self._link = _Link(RendezvousClient(address.host, address.port))
        self._backups: dict[tuple[str, int], _Link] = {}
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._threads = [
            threading.Thread(
                target=self._repeat_until_closed, args=each, name="rendezvous", daemon=True
            )
            for each in ((self.sync, SYNC_S), (self._sync_backups, BACKUP_S))
        ]
        try:
            self._register_workers(patience_s)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Rendezvous:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        for thread in self._threads:
            thread.join()
        leaving: Leaving = "ended" if self.finished else "free"
        self.sync(leaving)
        self._sync_backups(leaving)
        self.close(LEAVE_S)

    def close(self, patience_s: float = 0.0) -> None:
        for link in (self._link, *self._backups.values()):
            link.client.close()
        if self._server is not None:
            self._server.close(patience_s)

    def _register_workers(self, patience_s: float) -> None:
        """Register the workers of this machine."""
        if self._server is not None:  # if it was restarted, others know the run's id
            time.sleep(REJOIN_S)
        start_s = time.perf_counter()
        occupied_until_s = start_s + 2 * ALIVE_S  # a process that has just died still counts
        while True:
            response = self.sync()
            now_s = time.perf_counter()
            if response is None:
                if now_s > start_s + patience_s:
                    raise self._no_answer(patience_s)
            elif response.occupied_by and now_s < occupied_until_s:
                time.sleep(SYNC_S)
            else:
                break
        if response.occupied_by:
            workers = " or ".join(map(str, self._workers))
            place = response.occupied_by.partition("#")[0]
            raise ConfigError(
                f"worker {workers} of {self.address} already runs at {place}",
                remedy="give each machine other workers; if this is another run, name it: "
                f"{self.address.host}:{self.address.port}/ANOTHER",
            )
        self.run = response.run
        if self._server is None:
            self._offer_server()
        self._list_relays()

    def _offer_server(self) -> None:
        """Serve the run at a free port of this machine, and publish its address."""
        host = route(self.address.host)
        self._server = RendezvousServer(host, 0, self._token)
        offer = msgspec.json.encode((host, self._server.port))
        write_atomic(self._folder.worker(self._workers[0]).server, offer)

    def _list_relays(self) -> None:
        """Tell the workers of this machine which relays there are: all servers."""
        places = (self.address.host, self.address.port), *self._backups
        relays = msgspec.json.encode(Relays(places, self._token))
        self._folder.path.mkdir(parents=True, exist_ok=True)
        write_secret(self._folder.relays, relays)

    def check_token(self) -> None:
        """Raise ConfigError if all other machines have another token. The machine of worker 0,
        which the others need, is never the one to leave."""
        if self._warned and not self._heard and 0 not in self._workers:
            raise ConfigError(
                f"the machines at {self.address} have another token than this one",
                remedy="set DECENT_TOKEN to the same text on all machines of the run",
            )

    def _no_answer(self, patience_s: float) -> RuntimeFault:
        if 0 in self._workers:
            remedy = (
                "If it is a relay, check that it runs and can be reached. Otherwise check that "
                "this address belongs to this machine, and that the port is free"
            )
        else:
            remedy = (
                "The machine of worker 0 serves it: check that worker 0 was started, and that no "
                "firewall blocks the port"
            )
        return RuntimeFault(
            f"the rendezvous server {self.address} has not answered for {patience_s:.0f} s. "
            f"{remedy}"
        )

    def _repeat_until_closed(self, action: Callable[[], object], every_s: float) -> None:
        while not self._closing.wait(every_s):
            with suppress(OSError):  # a file that could not be written is requested again
                action()

    def sync(self, leaving: Leaving = "") -> Response | None:
        """Send our files if they have changed, and write those of others. Returns None if no server
        answers. `leaving` is explained in `Request`."""
        response = self._exchange_files(self._link, leaving)
        self.unreachable = response is None
        return response

    def _sync_backups(self, leaving: Leaving = "") -> None:
        """Send our files to the servers of other machines, too. Write what they have only while the
        first server is gone, because it is the first to have new files."""
        for worker in self._folder.existing_workers():
            if len(self._backups) < BACKUPS:
                with suppress(OSError, ValueError):
                    data = worker.server.read_bytes()
                    self._add_backup(*msgspec.json.decode(data, type=tuple[str, int]))
        for link in self._backups.values():
            self._exchange_files(link, leaving, reads=self.unreachable)

    def _add_backup(self, host: str, port: int) -> None:
        """Use the server at a host and port, if it is new and answers."""
        if (host, port) in self._backups:
            return
        link = _Link(RendezvousClient(host, port))
        if self._exchange_files(link, reads=False) is None:
            link.client.close()
            return
        self._backups[host, port] = link
        self._list_relays()

    def _exchange_files(
        self, link: _Link, leaving: Leaving = "", reads: bool = True
    ) -> Response | None:
        """Send our files to a server if they have changed. Write those of others if it `reads`."""
        files = self._published_files()
        request = Request(
            name=self.address.name,
            workers=self._workers,
            location=self._location,
            run=self.run,
            text="" if files == link.sent else seal(files, self._token, self.address.name),
            since=link.count if reads else ALL_KNOWN,
            leaving=leaving,
        )
        response = link.client.ask(request)
        if response is None or response.occupied_by:
            return response
        with self._lock:
            for text in response.texts:
                self._write_peer_files(text)
        if response.count < link.count:  # the server was restarted, and has lost all texts
            link.sent = ""
            link.count = 0
        else:
            link.sent = files
            if reads:
                link.count = response.count
        return response

    def _published_files(self) -> str:
        """Return the published files of this machine's workers as JSON."""
        found: dict[int, dict[str, str]] = {worker: {} for worker in self._workers}
        for worker, files in found.items():
            for path in self._folder.worker(worker).published:
                with suppress(OSError):
                    files[path.name] = path.read_text("utf-8")
        return msgspec.json.encode(found).decode()

    def _write_peer_files(self, message: str) -> None:
        """Write the files of another machine. Files of our own workers come from a machine that ran
        them before: they are written only if we have sent none, and have none of that name."""
        found = read_message(message, self._token, self.address.name)
        if found is None:
            if not self._warned:
                print(
                    f"{self.address}: a message with a wrong token is ignored. DECENT_TOKEN has to "
                    "be the same on all machines of the run, and the version of decent, too"
                )
            self._warned = True
            return
        self._heard = True
        for worker, files in found.items():
            for path in self._folder.worker(worker).published:
                if path.name not in files:
                    continue
                if worker not in self._workers or not (self._link.sent or path.exists()):
                    write_atomic(path, files[path.name].encode())


def location_of(folder: Path) -> str:
    """Return how this machine and a run folder are called at a rendezvous server.

    Host names need not be unique, so there is more of the machine after a `#`.
    """
    return f"{socket.gethostname()}:{folder.resolve()}#{machine_tag()}"


def seal(text: str, token: str, name: str) -> str:
    """Return a message of the run `name` that only those who know its token can read or write."""
    return _cipher(token, name).encrypt(text.encode()).decode()


def read_message(message: str, token: str, name: str) -> dict[int, dict[str, str]] | None:
    """Return the published files in a message of the run `name`, by worker and file name. None if
    it was written with another token."""
    from cryptography.fernet import InvalidToken

    try:
        text = _cipher(token, name).decrypt(message)
    except InvalidToken:
        return None
    return msgspec.json.decode(text, type=dict[int, dict[str, str]])


def _cipher(token: str, name: str) -> Fernet:
    from cryptography.fernet import Fernet  # late, as runs on one machine do not need it

    digest = hashlib.sha256(f"{name}\n{token}".encode()).digest()
    return Fernet(base64.urlsafe_b64encode(digest))


def route(host: str) -> str:
    """Return this machine's address on its route to `host`, at which others can reach it.

    If `host` is this machine's own name, many systems resolve it to a loopback address, which
    others cannot reach. Then this is the address of the interface to the default gateway. Raises
    ConfigError if `host` is unknown.
    """
    host = host.strip("[]")
    try:
        family = _address_family(host)
    except socket.gaierror as error:
        raise ConfigError(
            f"host {host!r} cannot be found: {error.strerror}",
            remedy="check its name, or give its IP address",
        ) from None
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))  # sends nothing
        address = str(probe.getsockname()[0])
    if is_loopback(address) and not is_loopback(host):
        return outer_address() or address
    return address


def outer_address() -> str | None:
    """Return the address of the interface to the default gateway; None if there is none."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((OTHER_MACHINE, 1))  # sends nothing
        return str(probe.getsockname()[0])
    return None


def own_address(host: str) -> str:
    """Return `host` if it is an address of this machine, or the address of the network interface
    with this name. Raises ConfigError if it is neither."""
    interfaces = sockets.interfaces()
    if interfaces.get(host):
        return interfaces[host]
    try:
        with socket.create_server((host.strip("[]"), 0), family=_address_family(host)):
            return host
    except OSError:
        raise ConfigError(
            f"--interface {host}: this machine has no such address or network interface",
            remedy=f"choose one of its interfaces: {', '.join(sorted(interfaces))}",
        ) from None


def _address_family(host: str) -> socket.AddressFamily:
    return socket.getaddrinfo(host.strip("[]"), 1, type=socket.SOCK_DGRAM)[0][0]
