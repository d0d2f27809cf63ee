"""Lets workers find each other at an address that all machines are given, the *rendezvous*.

The machine that has the address serves it, unless a server runs there already. There the machines
claim their workers, and agree on the id of the run. Every other machine runs a server too, so the
run does not depend on the first, and machines can join at any of them (see `servers`).
"""

import re
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decent.config import RuntimeTable
from decent.errors import ConfigError, RuntimeFault
from decent.files.machines import MembershipRecord
from decent.files.text_files import make_printable
from decent.launcher.machine.own import OwnMachine
from decent.launcher.machine.roster import Roster
from decent.launcher.mirror import RunFolderMirror
from decent.launcher.servers import SYNC_S, accepts_connections
from decent.system import sockets
from decent.transport import nat
from decent.transport.configured import split_announced
from decent.transport.relay import address_seen_by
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
        return f"{self.host_and_port}/{self.name}"

    @property
    def host_and_port(self) -> str:
        return f"{self.host}:{self.port}"

    def inner_ports(self, announced: str) -> list[int]:
        """Return the free ports of this machine to which a router leads this address, if any.

        Where it cannot find that out, a machine says so by the setting `announced`.
        """
        candidates = [self.port, nat.PORT]
        port = nat.port_behind(self.host, self.port, candidates)
        if port is not None:
            return [port]
        is_said = announced == self.host_and_port
        return candidates if is_said and not accepts_connections((self.host, self.port)) else []

    def describe_silence(self, patience_s: float) -> str:
        """Return the message, with its remedy, for a server that has never answered."""
        text = (
            f"nothing has answered at {self} for {patience_s:.0f} s. Start the machine or relay "
            "that has this address, and check that no firewall blocks the port"
        )
        if is_own_address(self.host):
            return text
        return (
            f"{text}. If it is this machine's public address, have it lead to the same port or to "
            f"{nat.PORT} here, and add --announce {self.host_and_port} on this machine only"
        )


class Rendezvous:
    """A context manager that registers `workers` at a rendezvous server, and syncs the run folder.

    `run` is the run's unique id; if it is empty, the server chooses one. `own` describes this
    machine, and another one is lost after a silence of `lost_s`. `runtime` has the settings of
    this machine's ports.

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
        runtime: RuntimeTable | None = None,
    ) -> None:
        self._runtime = runtime or RuntimeTable()
        self.announced = self._runtime.announce
        """the public address of the workers: without its port, if that leads to the server"""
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
        if 0 in self._workers:  # other commands on its machine ask first, so they leave it to this
            self._serve_address()
        start_s = time.perf_counter()
        occupied_until_s = start_s + 2 * ALIVE_S  # a process that has just died still counts
        while True:
            response = self.sync()
            now_s = time.perf_counter()
            if response is None:
                if self._server is None:
                    self._serve_address()
                    if self._server is not None:
                        continue
                if now_s > start_s + patience_s:
                    raise RuntimeFault(self.address.describe_silence(patience_s))
            elif response.occupied_by and now_s < occupied_until_s:
                time.sleep(SYNC_S)
            else:
                break
        if response.refused:
            raise wrong_token_error(self.address)
        if response.occupied_by:
            workers = " or ".join(map(str, self._workers))
            location = self.mirror.servers.read_location(response.occupied_by)
            place = make_printable(location.partition("#")[0]) or "another machine"
            raise ConfigError(
                f"worker {workers} of {self.address} already runs at {place}",
                remedy="give each machine other workers; if this is another run, name it: "
                f"{self.address.host_and_port}/ANOTHER",
            )
        self.run = response.run
        self.mirror.servers.run = response.run
        self._serve()
        self.sync()

    def _serve_address(self) -> None:
        """Start the main rendezvous server if the address is this machine's, and free."""
        host, port, _ = self.address
        is_own = is_own_address(host)
        inner_ports = [] if is_own else self.address.inner_ports(self.announced)
        if inner_ports:
            self._server = RendezvousServer("", 0, self._token)
            for inner_port in inner_ports:
                self._server.listen_also(inner_port)
            self._first = self.mirror.servers.link_to((sockets.LOOPBACK, self._server.port))
        elif is_own or 0 in self._workers:  # a load balancer leads here only once a server listens
            with suppress(OSError):
                self._server = RendezvousServer(host, port, self._token)
        if self._server is not None:  # if it was restarted, others know the run's id
            time.sleep(REJOIN_S)

    def _serve(self) -> None:
        """Publish the addresses of this machine's server. Start a backup if it runs none yet."""
        member = self.mirror.own.member
        if self._server is not None and self._server.id == self._first.server:
            member.addresses = [self.address.host_and_port]
        else:
            host = own_address_towards(self.address.host)
            outer = None if is_loopback(host) else self._outer_address(host)
            if self._server is None:
                self._server = RendezvousServer("" if outer else host, 0, self._token)
            member.addresses = [f"{host}:{self._server.port}"]
            if outer and (outer[1] == self._server.port or self._server.listen_also(outer[1])):
                member.addresses.append(outer[0])
            self.mirror.servers.start_sync_thread((host, self._server.port))
        if self.announced in member.addresses:
            self.announced, _ = split_announced(self.announced)
        member.server = self._server.id
        self.mirror.publish(now=True)

    def _outer_address(self, own_host: str) -> tuple[str, int] | None:
        """Return the HOST:PORT of a backup server behind a router, and its inner port.

        Rented machines tend to have the same open port, so that is the port of the rendezvous.
        None if there is no router, or if the user's ports are meant for the workers.
        """
        host, port = split_announced(self.announced)
        if self._runtime.port or port == nat.PORT:
            return None
        if port is not None:
            return (self.announced, nat.PORT) if nat.port_behind(host, port, [nat.PORT]) else None
        host = host or address_seen_by(self._first.place)
        return (
            None if host in ("", own_host) else (f"{host}:{self.address.port}", self.address.port)
        )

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
