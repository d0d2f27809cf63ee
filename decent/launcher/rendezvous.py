"""Lets workers find each other at an address that all machines are given, the *rendezvous*.

The machine that has the address serves it, unless a server runs there already. There the machines
claim their workers, and agree on the id of the run. Every other machine runs a server too, so the
run does not depend on the first, and machines can join at any of them (see `servers`).
"""

from __future__ import annotations

import re
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import MembershipRecord
from decent.files.text_files import make_printable
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import Roster
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.servers import SYNC_S
from decent.system import sockets
from decent.transport.rendezvous_server import ALIVE_S, RendezvousServer, Response, is_loopback

LEAVE_S = 10.0
"""how long our server waits for other machines to leave before it closes"""
REJOIN_S = 1.5
"""how long a restarted server waits for clients that know the run's id"""
OTHER_MACHINE = "198.51.100.1"
"""an address that no machine has (RFC 5737). The route to it is the one to other machines."""


class RendezvousAddress(NamedTuple):
    """The address of a rendezvous server and the name of a run on it: `host:port/name`."""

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


class Rendezvous:
    """A context manager that registers `workers` at a rendezvous server, and syncs the run folder.

    `run` is the run's unique id; if it is empty, the server chooses one. `own` describes this
    machine, and another one is lost after a silence of `lost_s`.

    Raises RuntimeFault if no server answers within `patience_s`, and ConfigError if one of
    `workers` runs on another machine already, or if the run has another token.
    """

    def __init__(
        self,
        address: RendezvousAddress,
        workers: Sequence[int],
        folder: Path,
        token: str = "",
        patience_s: float = 60.0,
        run: str = "",
        own: OwnMachine | None = None,
        lost_s: float = 15.0,
    ) -> None:
        self.address = address
        self.run = run
        self.finished = False
        """whether these workers have ended for good; if not, another machine may run them"""
        self._workers = tuple(workers)
        self._token = token
        self._warned = False
        self._server: RendezvousServer | None = None
        own = own or OwnMachine(
            MembershipRecord(name=socket.gethostname(), id=secrets.token_hex(6))
        )
        own.member.workers = [*workers]
        roster = Roster(time.perf_counter(), lost_s=lost_s)
        self.mirror = RunFolderMirror(address.name, token, folder, own, roster)
        self.mirror.servers.workers = self._workers
        self.mirror.servers.run = run
        self._first = self.mirror.servers.link_to((address.host, address.port))
        try:
            self._register_workers(patience_s)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Rendezvous:
        self.mirror.start()
        self.mirror.servers.start_sync_thread(self._first.place)
        return self

    def __exit__(self, *_: object) -> None:
        self.mirror.close("ended" if self.finished else "free")
        if self._server is not None:
            self._server.close(LEAVE_S)

    def close(self) -> None:
        """Stop at once, without telling the other machines."""
        self.mirror.close()
        if self._server is not None:
            self._server.close()

    def sync(self) -> Response | None:
        """Exchange files with the first server now. Returns None if it does not answer."""
        self.mirror.publish()
        return self.mirror.servers.exchange(self._first)

    def _register_workers(self, patience_s: float) -> None:
        """Register the workers of this machine."""
        if 0 in self._workers:  # other commands on its machine ask first, so they leave it to this
            self._serve_address()
        start_s = time.perf_counter()
        occupied_until_s = start_s + 2 * ALIVE_S  # a process that has just died still counts
        while True:
            response = self.sync()
            now_s = time.perf_counter()
            if response is None:
                if self._server is None and is_own_address(self.address.host):
                    self._serve_address()
                    if self._server is not None:
                        continue
                if now_s > start_s + patience_s:
                    raise self._no_answer_error(patience_s)
            elif response.occupied_by and now_s < occupied_until_s:
                time.sleep(SYNC_S)
            else:
                break
        if response.refused:
            raise wrong_token_error(self.address)
        if response.occupied_by:
            workers = " or ".join(map(str, self._workers))
            place = make_printable(response.occupied_by.partition("#")[0])
            raise ConfigError(
                f"worker {workers} of {self.address} already runs at {place}",
                remedy="give each machine other workers; if this is another run, name it: "
                f"{self.address.host}:{self.address.port}/ANOTHER",
            )
        self.run = response.run
        self.mirror.servers.run = response.run
        self._serve()
        self.sync()

    def _serve_address(self) -> None:
        """Start the main rendezvous server, unless another one has its port."""
        with suppress(OSError):
            self._server = RendezvousServer(self.address.host, self.address.port, self._token)
            time.sleep(REJOIN_S)  # if it was restarted, others know the run's id

    def _serve(self) -> None:
        """Start a backup rendezvous server, unless this machine runs the main one."""
        member = self.mirror.own.member
        if self._server is None:
            host = own_address_towards(self.address.host)
            self._server = RendezvousServer(host, 0, self._token)
            member.addresses = [f"{host}:{self._server.port}"]
            self.mirror.servers.start_sync_thread((host, self._server.port))
        member.server = self._server.id
        self.mirror.publish(now=True)

    def check_token(self) -> None:
        """Raise ConfigError if our secret token differs from that of all other machines.

        The machines that the others need, those of worker 0 and of the address, never leave.
        """
        mirror = self.mirror
        if mirror.heard_others and not self._warned:
            self._warned = True
            print(
                f"{self.address}: a message with a wrong token is ignored. DECENT_TOKEN has to be "
                "the same on all machines of the run, and the version of decent, too"
            )
        is_needed = 0 in self._workers or self._first.server == mirror.own.member.server
        is_alone = mirror.heard_others and not mirror.heard_ours
        if (is_alone and not is_needed) or self._first.refused:
            raise wrong_token_error(self.address)

    def _no_answer_error(self, patience_s: float) -> RuntimeFault:
        return RuntimeFault(
            f"the rendezvous server {self.address} has not answered for {patience_s:.0f} s. Start "
            "the machine or relay that has this address, and check that no firewall blocks the port"
        )


def wrong_token_error(address: RendezvousAddress) -> ConfigError:
    return ConfigError(
        f"the machines at {address} have another token than this one",
        remedy="set DECENT_TOKEN to the same text on all machines of the run",
    )


def own_address_towards(host: str) -> str:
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
    if not is_own_address(host):
        raise ConfigError(
            f"--interface {host}: this machine has no such address or network interface",
            remedy=f"choose one of its interfaces: {', '.join(sorted(interfaces))}",
        )
    return host


def is_own_address(host: str) -> bool:
    """Return whether `host` is, or names, the address of one of this machine's interfaces."""
    try:
        socket.create_server((host.strip("[]"), 0), family=_address_family(host)).close()
    except OSError:
        return False
    return True


def _address_family(host: str) -> socket.AddressFamily:
    return socket.getaddrinfo(host.strip("[]"), 1, type=socket.SOCK_DGRAM)[0][0]
