"""How other machines reach this one: its rendezvous server, and the addresses of that."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Literal, NamedTuple

from decent.errors import ConfigError
from decent.launcher.rendezvous import outer_address
from decent.system import sockets
from decent.transport.configured import announced_port
from decent.transport.local_network import NO_DISCOVERY, discovery_is_allowed
from decent.transport.port_mapping import PortMapping, map_port
from decent.transport.rendezvous_server import RendezvousServer
from decent.transport.routers import Declined, NoAnswer

PORT = 29_400
"""the first port that is tried for the rendezvous server"""
PORTS = 100
"""how many are tried"""
LEAVE_S = 3.0
"""how long the server waits for other machines to leave before it closes"""
BRIDGES = "docker", "br-", "veth", "virbr", "lxc"
"""how the interfaces are called that only lead to containers on this machine"""
VPNS = "tailscale", "wg", "tun", "utun", "tap", "zt", "zerotier", "wireguard"
TAILSCALE = ip_network("100.64.0.0/10")
MOST = {"public": 2, "local": 3, "vpn": 2, "ipv6": 1}
"""addresses of each kind in a code, in their order"""
Kind = Literal["public", "local", "vpn", "ipv6"]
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
        kind = _kind_of(interface.lower(), host, host == default)
        if kind is not None:
            found.append(Address(kind, f"[{host}]" if kind == "ipv6" else host))
    return [
        address
        for kind, most in MOST.items()
        for address in [each for each in found if each.kind == kind][:most]
    ]


def _kind_of(interface: str, host: str, is_default: bool) -> Kind | None:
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


class Entrance:
    """Serves the run with this `token` until `close`, if possible at the `port` that it had before.

    `announced` is the setting runtime.announce. With `maps_port`, the router is asked to forward
    the port, unless this machine has a public address.
    """

    def __init__(
        self, token: str, port: int | None = None, announced: str = "", maps_port: bool = False
    ) -> None:
        self.server = _open_server(token, port)
        self.own = own_addresses()
        self.mapping: PortMapping | None = None
        self._announced = announced.removesuffix(f":{announced_port(announced)}")
        self._is_public = bool(announced) or any(each.kind == "public" for each in self.own)
        self._why_unmapped = "--no-port-mapping was given"
        if not discovery_is_allowed():
            self._why_unmapped = f"{NO_DISCOVERY} is set"
        elif maps_port and not self._is_public:
            self._ask_router()

    def _ask_router(self) -> None:
        gateway = sockets.default_gateway()
        own = outer_address()
        if gateway is None or own is None:
            self._why_unmapped = "this machine has no router to the internet"
            return
        try:
            self.mapping = map_port(gateway, own, self.server.port)
        except NoAnswer:
            self._why_unmapped = f"your router ({gateway}) answers neither UPnP nor NAT-PMP"
        except Declined as error:
            self._why_unmapped = f"your router ({gateway}) declines to forward a port ({error})"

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
        return [*dict.fromkeys(found)]

    def describe_mapping(self) -> str:
        """Return a sentence about the port that the router forwards; empty if there is none."""
        if self.mapping is None:
            return ""
        host, port = self.mapping.outer
        return (
            f"Your router forwards {host}:{port} to this machine while it trains "
            f"({self.mapping.protocol}; --no-port-mapping turns that off)."
        )

    def describe_problem(self) -> str:
        """Return why machines in other networks may not reach this one, and what to do; empty if
        they can."""
        is_mapped = self.mapping is not None
        if self._is_public or (self.mapping and ip_address(self.mapping.outer[0]).is_global):
            return ""
        why = self._why_unmapped
        if sockets.is_hidden_in_wsl():
            why = HIDDEN_IN_WSL
        elif is_mapped:
            why = "your router is itself behind another one, probably your provider's"
        kinds = {each.kind for each in self.own}
        who = "in this network or in your VPN" if "vpn" in kinds else "in this network"
        if "ipv6" in kinds:
            who += " (and by IPv6, if your router lets them in)"
        own = self.own[0].host if self.own else "this machine"
        return f"only machines {who} can join: {why}.\n{how_to_be_reached(self.server.port, own)}"


def _open_server(token: str, port: int | None) -> RendezvousServer:
    """Return a server at a free port, which another process may take at the same moment."""
    for _ in range(3):
        with suppress(OSError):
            return RendezvousServer("", free_port(port), token, private=True)
    return RendezvousServer("", 0, token, private=True)


def how_to_be_reached(port: int, own: str) -> str:
    """Return what the person can do who invites at the address `own`, behind a router."""
    return (
        "For friends elsewhere, the person who invites does one of these, and starts again:\n"
        f"  - turn on UPnP in the router; or forward TCP port {port} to {own} there, and add\n"
        "    --announce with the router's public address\n"
        "  - install Tailscale, on all machines\n"
        "  - run `decent relay` on a machine that all can reach, and add --rendezvous HOST:29400"
    )
