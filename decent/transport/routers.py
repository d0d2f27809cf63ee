"""The two protocols by which a home's router forwards a TCP port on request: UPnP and NAT-PMP."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from ipaddress import IPv4Address
from typing import Any, Protocol
from urllib.parse import urlsplit

from decent.errors import DecentError

DELAY_S = 1
"""how long a router may delay its answer to a search by UPnP"""
SEARCH_S = 2
"""how long that answer is waited for"""
REQUEST_S = 2
"""the same for a request"""
PORT_IN_USE, ONLY_PERMANENT = 718, 725
"""error codes of UPnP"""
OTHER_PORTS = 10
"""how many outer ports are tried if they are in use"""
NAT_PMP_PORT = 5351
NAT_PMP_WAITS_S = 0.25, 0.5
"""how long to wait for the answer to each attempt"""


class NoAnswer(DecentError):
    """The router does not speak this protocol, or it is turned off."""


class Declined(DecentError):
    """The router has answered, but forwards no port. The text says why."""


class Router(Protocol):
    """A router that forwards a `port` of this machine. Its methods raise NoAnswer and Declined."""

    protocol: str

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        """Forward `outer_port` if possible, for `lease_s`. Return the outer address and port."""

    def remove(self, port: int, outer_port: int) -> None:
        """End the forwarding."""


class NatPmpRouter:
    """The router at the address `gateway`, by RFC 6886."""

    protocol = "NAT-PMP"

    def __init__(self, gateway: str) -> None:
        self._gateway = gateway

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        [address] = self._ask(0, b"", "4s")
        return socket.inet_ntoa(address), self._map(port, outer_port, lease_s)

    def remove(self, port: int, outer_port: int) -> None:
        self._map(port, 0, 0)

    def _map(self, port: int, outer_port: int, lease_s: int) -> int:
        _, granted, _ = self._ask(2, struct.pack("!2xHHI", port, outer_port, lease_s), "HHI")
        return int(granted)

    def _ask(self, operation: int, arguments: bytes, answer_format: str) -> tuple[Any, ...]:
        """Send a request, and return the fields of the answer that follow its header."""
        with suppress(OSError, struct.error), socket.socket(type=socket.SOCK_DGRAM) as connection:
            connection.connect((self._gateway, NAT_PMP_PORT))
            for wait_s in NAT_PMP_WAITS_S:
                connection.settimeout(wait_s)
                connection.send(bytes([0, operation]) + arguments)
                with suppress(TimeoutError):
                    answer = connection.recv(64)
                    version, answered, result = struct.unpack_from("!BBH", answer)
                    if (version, answered) != (0, 128 + operation):
                        continue
                    if result:
                        raise Declined(f"NAT-PMP error {result}")
                    return struct.unpack_from(f"!8x{answer_format}", answer)
        raise NoAnswer


class UpnpRouter:
    """The router at the address `gateway`, as an Internet Gateway Device. `own` is the address of
    this machine in its network."""

    protocol = "UPnP"

    def __init__(self, gateway: str, own: str) -> None:
        self._gateway = gateway
        self._own = own

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        with _upnp_errors():
            return asyncio.run(self._forward(port, outer_port, lease_s))

    def remove(self, port: int, outer_port: int) -> None:
        async def delete() -> None:
            device = await self._find_device()
            await device.async_delete_port_mapping(_AnyHost(0), outer_port, "TCP")

        with _upnp_errors():
            asyncio.run(delete())

    async def _forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        from async_upnp_client.exceptions import UpnpActionError

        device = await self._find_device()
        address = await device.async_get_external_ip_address()
        if not address or address == "0.0.0.0":
            raise Declined("it has no public address")
        for outer in range(outer_port, outer_port + OTHER_PORTS):
            try:
                await device.async_add_port_mapping(
                    remote_host=_AnyHost(0),
                    external_port=outer,
                    protocol="TCP",
                    internal_port=port,
                    internal_client=IPv4Address(self._own),
                    enabled=True,
                    description="decent",
                    lease_duration=timedelta(seconds=lease_s),
                )
            except UpnpActionError as error:
                if error.error_code != PORT_IN_USE:
                    raise
            else:
                return str(IPv4Address(address)), outer
        raise Declined("its ports are in use")

    async def _find_device(self) -> Any:
        """Search for the router each time: after a restart, it may serve at another port."""
        from async_upnp_client.aiohttp import AiohttpRequester
        from async_upnp_client.client_factory import UpnpFactory
        from async_upnp_client.profiles.igd import IgdDevice

        location = await self._search(IgdDevice.DEVICE_TYPES)
        factory = UpnpFactory(AiohttpRequester(REQUEST_S), non_strict=True)
        return IgdDevice(await factory.async_create_device(location), None)

    async def _search(self, kinds: Sequence[str]) -> str:
        """Return the URL of the router's description, if it is a device of one of these kinds."""
        from async_upnp_client.search import SsdpSearchListener

        locations: asyncio.Queue[str] = asyncio.Queue()

        def on_answer(headers: Any) -> None:
            location = headers.get("location", "")
            if urlsplit(location).hostname == self._gateway:  # other devices get no request
                locations.put_nowait(location)

        with ExitStack() as stack:
            for kind in kinds:
                listener = SsdpSearchListener(
                    callback=on_answer, source=(self._own, 0), timeout=DELAY_S, search_target=kind
                )
                await listener.async_start()
                stack.callback(listener.async_stop)
                for _ in range(2):  # a datagram may be lost
                    listener.async_search()
            return await asyncio.wait_for(locations.get(), SEARCH_S)


class _AnyHost(IPv4Address):
    """The remote host of a mapping that is open to all. UPnP writes it as an empty text, and some
    routers refuse 0.0.0.0."""

    @property
    def exploded(self) -> str:
        return ""


@contextmanager
def _upnp_errors() -> Iterator[None]:
    """Turn the errors of the library into NoAnswer and Declined."""
    from async_upnp_client.exceptions import UpnpActionError, UpnpError

    try:
        yield
    except UpnpActionError as error:
        if error.error_code == ONLY_PERMANENT:
            raise Declined("it would keep the port open for ever") from None
        raise Declined(f"UPnP error {error.error_code}") from None
    except (UpnpError, OSError, ValueError):
        raise NoAnswer from None
