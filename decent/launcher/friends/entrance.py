"""Makes this machine reachable: starts its rendezvous server, and finds the server's addresses."""

import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Literal, NamedTuple

from decent.config import RuntimeTable
from decent.errors import ConfigError
from decent.launcher.rendezvous import outer_address
from decent.system import WINDOWS, sockets
from decent.transport.configured import split_announced
from decent.transport.local_network import NO_DISCOVERY, discovery_is_allowed
from decent.transport.nat import PORT
from decent.transport.port_mapping import PortMapping, map_port
from decent.transport.rendezvous_server import RendezvousServer
from decent.transport.routers import NO_ADDRESS, ForwardingDeclined, NoAnswer

PORTS = 100
"""how many ports are tried for the rendezvous server, from PORT on"""
LEAVE_S = 3.0
"""how long the server waits for other machines to leave before it closes"""
BRIDGES = "docker", "br-", "veth", "virbr", "lxc"
"""how the interfaces are called that only lead to containers on this machine"""
VPNS = "tailscale", "wg", "tun", "utun", "tap", "zt", "zerotier", "wireguard"
TAILSCALE = ip_network("100.64.0.0/10")
MOST = {"public": 2, "local": 3, "vpn": 2, "ipv6": 1}
"""the most addresses of each kind in an invitation, in the order in which they appear"""
Kind = Literal["public", "local", "vpn", "ipv6"]
FIREWALL = (
    "On Windows, the firewall blocks other machines until python.exe is allowed: agree if it asks, "
    'or choose "Allow an app through firewall" in Windows Security'
)
HIDDEN_IN_WSL = (
    "this address exists only inside WSL. Set networkingMode=mirrored in .wslconfig and restart "
    "WSL, or run decent in Windows itself"
)


class Address(NamedTuple):
    """An address of this machine."""

    kind: Kind
    host: str
    """an IPv6 address is in brackets"""


def own_addresses() -> list[Address]:
    """Return the addresses of this machine that others may reach, the most likely ones first."""
    default = outer_address()
    found: list[Address] = []
    for interface, host in sorted(sockets.all_addresses(), key=lambda each: each[1] != default):
        kind = _address_kind(interface.lower(), host, host == default)
        if kind is not None:
            found.append(Address(kind, f"[{host}]" if kind == "ipv6" else host))
    return [
        address
        for kind, most in MOST.items()
        for address in [each for each in found if each.kind == kind][:most]
    ]


def _address_kind(interface: str, host: str, is_default: bool) -> Kind | None:
    """Return the kind of an address; None if other machines cannot use it."""
    address = ip_address(host)
    if address.is_loopback or address.is_link_local:
        return None
    if interface.startswith(BRIDGES) and not is_default:
        return None
    if address.version == 6:
        return "ipv6" if address.is_global else None
    if address.is_global:
        return "public"
    is_vpn = interface.startswith(VPNS) or (address in TAILSCALE and not is_default)
    return "vpn" if is_vpn else "local"


def local_hosts() -> list[str]:
    """Return this machine's IPv4 addresses in its local networks."""
    return [each.host for each in own_addresses() if each.kind in ("public", "local")]


def free_port(preferred: int | None = None) -> int:
    """Return a free port of this machine for the rendezvous server, if possible always the same."""
    for port in (preferred or PORT, *range(PORT, PORT + PORTS)):
        with suppress(OSError), socket.create_server(("", port)):
            return port
    raise ConfigError(
        f"no port from {PORT} to {PORT + PORTS - 1} is free", remedy="end another run first"
    )


class ReachableRendezvous:
    """This machine's rendezvous server and port forwarding. It listens on `port` if that is free.

    `announced` is its public HOST or HOST:PORT. With `maps_port`, the router is asked to forward
    the port, unless this machine has a public address.
    """

    def __init__(
        self, token: str, port: int | None = None, announced: str = "", maps_port: bool = False
    ) -> None:
        self.server = _open_server(token, port)
        self.own = own_addresses()
        self.mapping: PortMapping | None = None
        self._announced, self.outer_port = split_announced(announced)
        self._is_public = bool(announced) or any(each.kind == "public" for each in self.own)
        self._is_behind_provider = False
        self._why_unmapped = "" if discovery_is_allowed() else f"{NO_DISCOVERY} is set"
        self._is_port_wanted = maps_port
        if maps_port and not self._is_public and discovery_is_allowed():
            self._map_port()

    @classmethod
    def open(
        cls, token: str, port: int | None, runtime: RuntimeTable, maps_port: bool
    ) -> ReachableRendezvous:
        """Start the server. The port in runtime.announce is its own, unless runtime.port is set.

        A router may lead that port to the same one or to the usual one, so it listens on both.
        """
        announced = split_announced(runtime.announce)[0] if runtime.port else runtime.announce
        entrance = cls(token, port, announced, maps_port)
        if entrance.outer_port:
            entrance.server.listen_also(entrance.outer_port)
        return entrance

    def _map_port(self) -> None:
        gateway = sockets.default_gateway()
        own = outer_address()
        if gateway is None or own is None:
            self._why_unmapped = "this machine has no router to the internet"
            return
        try:
            self.mapping = map_port(gateway, own, port=self.server.port)
        except NoAnswer:
            self._why_unmapped = f"your router ({gateway}) answers neither UPnP nor NAT-PMP"
        except ForwardingDeclined as error:
            self._why_unmapped = f"your router ({gateway}) declines to forward a port ({error})"
            self._is_behind_provider = str(error) == NO_ADDRESS

    @property
    def _has_public_router(self) -> bool:
        return self.mapping is not None and ip_address(self.mapping.outer[0]).is_global

    def close(self) -> None:
        self.server.close(LEAVE_S)
        if self.mapping is not None:
            self.mapping.close()

    @property
    def addresses(self) -> list[str]:
        """All HOST:PORT at which the server may be reached."""
        found = [f"{each.host}:{self.server.port}" for each in self.own]
        if self.mapping is not None:
            host, port = self.mapping.outer
            found.insert(0, f"{host}:{port}")
        if self._announced:
            found.insert(0, f"{self._announced}:{self.server.port}")
        if self.outer_port:
            found.insert(0, f"{self._announced}:{self.outer_port}")
        return [*dict.fromkeys(found)] or [f"127.0.0.1:{self.server.port}"]

    def describe_mapping(self) -> str:
        """Return a sentence about the port that the router forwards; empty if there is none."""
        if self.mapping is None:
            return ""
        host, port = self.mapping.outer
        text = (
            f"Your router forwards {host}:{port} to this machine while it trains "
            f"({self.mapping.protocol})."
        )
        if self.mapping.is_permanent:
            text += " If decent is killed, remove that in the router's settings."
        return text

    def describe_who_can_join(self) -> str:
        """Return a message about the networks from which others can join; it may be empty."""
        sentences = [self.describe_mapping()]
        if not (self._is_public or self._has_public_router or self.describe_problem()):
            sentences.append(self._describe_limit())
        if WINDOWS:
            sentences.append(f"{FIREWALL}.")
        return "\n".join(filter(None, sentences))

    def _describe_limit(self) -> str:
        """Say who can join without a forwarded port. Within one home, that is all one needs."""
        if not self.own:
            return "This machine has no network, so only its other terminals can join."
        remedy = "for others, use --port-mapping"
        if self._why_unmapped:
            remedy = "others need a VPN or `decent relay`"
        return f"Only machines {self._who_can_join} can join; {remedy}."

    def describe_problem(self) -> str:
        """Return a warning with advice if the port that the user wants is not forwarded, or if not
        even this network can reach this machine; otherwise an empty text."""
        if self._is_public or self._has_public_router:
            return ""
        if not (self._is_port_wanted or sockets.is_hidden_in_wsl()):
            return ""
        why = self._why_unmapped
        is_behind_provider = self._is_behind_provider or self.mapping is not None
        if sockets.is_hidden_in_wsl():
            why = HIDDEN_IN_WSL
        elif is_behind_provider:
            why = "your router is itself behind another one, probably your provider's"
        if not why:
            return ""
        own = self.own[0].host if self.own else "this machine"
        advice = nat_advice(self.server.port, own, not is_behind_provider)
        return f"only machines {self._who_can_join} can join: {why}.\n{advice}"

    @property
    def _who_can_join(self) -> str:
        kinds = {each.kind for each in self.own}
        who = "in this network or in your VPN" if "vpn" in kinds else "in this network"
        if "ipv6" in kinds:
            who += " (and by IPv6, if your router lets them in)"
        return who


def _open_server(token: str, port: int | None) -> RendezvousServer:
    """Start a rendezvous server on a free port; retry if another process takes the port first."""
    for _ in range(3):
        with suppress(OSError):
            return RendezvousServer("", free_port(port), token, private=True)
    return RendezvousServer("", 0, token, private=True)


def nat_advice(port: int, own: str, router_can_help: bool = True) -> str:
    """Return advice on making the inviting machine, at the address `own`, reachable through NAT."""
    at_router = ""
    if router_can_help:
        at_router = (
            "  - add --port-mapping, with UPnP turned on in the router\n"
            f"  - forward TCP port {port} to {own} there, and add --announce\n"
            "    with the router's public address\n"
        )
    return (
        "For friends elsewhere, whoever invites does one of these, and starts again:\n"
        f"{at_router}"
        "  - install Tailscale, on all machines\n"
        "  - run `decent relay` where all can reach it, and add --rendezvous HOST:29400"
    )
