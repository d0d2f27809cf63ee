"""The two protocols by which a home's router forwards a TCP port on request: UPnP and NAT-PMP."""

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import IPv4Address
from typing import Any, Protocol
from urllib.parse import urlsplit

from decent.errors import DecentError

DELAY_S = 1
"""how long a router may delay its answer to a search by UPnP"""
SEARCH_S = 2
"""timeout of a UPnP search"""
REQUEST_S = 2
"""timeout of a UPnP request"""
PORT_IN_USE = 718, 729
ONLY_PERMANENT = 725
"""error codes of UPnP"""
OTHER_PORTS = 10
"""how many outer ports are tried if they are in use"""
GATEWAYS = tuple(f"urn:schemas-upnp-org:device:InternetGatewayDevice:{each}" for each in (1, 2))
NO_ADDRESS = "it has no public address"
NAT_PMP_PORT = 5351
NAT_PMP_WAITS_S = 0.25, 0.5
"""how long to wait for the answer to each attempt"""


class NoAnswer(DecentError):
    """Raised when a router does not answer a port-mapping protocol (NAT-PMP or UPnP)."""


class ForwardingDeclined(DecentError):
    """The router has answered, but forwards no port. The text says why."""


class HomeRouter(Protocol):
    """A router that forwards a `port`. Its methods raise NoAnswer and ForwardingDeclined."""

    protocol: str
    lease_s: int
    """the duration of the latest lease; 0 if the port is forwarded until it is removed"""

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        """Forward `outer_port` if possible, for `lease_s`. Return the outer address and port."""

    def remove(self, port: int, outer_port: int) -> None:
        """End the forwarding."""


class NatPmpRouter:
    """A NAT-PMP client (RFC 6886) for the router at the address `gateway`."""

    protocol = "NAT-PMP"

    def __init__(self, gateway: str) -> None:
        self.lease_s = 0
        self._gateway = gateway

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        [address] = self._ask(0, b"", "4s")
        return socket.inet_ntoa(address), self._request_mapping(port, outer_port, lease_s)

    def remove(self, port: int, outer_port: int) -> None:
        self._request_mapping(port, 0, 0)

    def _request_mapping(self, port: int, outer_port: int, lease_s: int) -> int:
        request = struct.pack("!2xHHI", port, outer_port, lease_s)
        _, granted, self.lease_s = self._ask(2, request, "HHI")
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
                        raise ForwardingDeclined(f"NAT-PMP error {result}")
                    return struct.unpack_from(f"!8x{answer_format}", answer)
        raise NoAnswer


class UpnpRouter:
    """The router at the address `gateway`, as an Internet Gateway Device. `own` is the address of
    this machine in its network."""

    protocol = "UPnP"

    def __init__(self, gateway: str, own: str) -> None:
        self.lease_s = 0
        self._gateway = gateway
        self._own = own

    def forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        with _upnp_errors():
            return asyncio.run(self._forward(port, outer_port, lease_s))

    def remove(self, port: int, outer_port: int) -> None:
        async def delete() -> None:
            service, _ = await self._find_connection()
            await _call(service, "DeletePortMapping", outer_port)

        with _upnp_errors():
            asyncio.run(delete())

    async def _forward(self, port: int, outer_port: int, lease_s: int) -> tuple[str, int]:
        service, address = await self._find_connection()
        for outer in range(outer_port, outer_port + OTHER_PORTS):
            if await self._add_mapping(service, port, outer, lease_s):
                return address, outer
            if await self._is_our_mapping(service, port, outer):  # some routers renew no lease
                await _call(service, "DeletePortMapping", outer)
                if await self._add_mapping(service, port, outer, lease_s):
                    return address, outer
        raise ForwardingDeclined("all requested public ports are in use")

    async def _add_mapping(self, service: Any, port: int, outer: int, lease_s: int) -> bool:
        """Ask for a mapping. Return False if the outer port is in use."""
        from async_upnp_client.exceptions import UpnpActionError

        try:
            await _call(
                service,
                "AddPortMapping",
                outer,
                NewInternalPort=port,
                NewInternalClient=self._own,
                NewEnabled=True,
                NewPortMappingDescription="decent",
                NewLeaseDuration=lease_s,
            )
        except UpnpActionError as error:
            if error.error_code == ONLY_PERMANENT and lease_s:
                return await self._add_mapping(service, port, outer, 0)
            if error.error_code in PORT_IN_USE:
                return False
            raise
        self.lease_s = lease_s
        return True

    async def _is_our_mapping(self, service: Any, port: int, outer: int) -> bool:
        from async_upnp_client.exceptions import UpnpError

        with suppress(UpnpError, KeyError):
            entry = await _call(service, "GetSpecificPortMappingEntry", outer)
            return (entry["NewInternalClient"], entry["NewInternalPort"]) == (self._own, port)
        return False

    async def _find_connection(self) -> tuple[Any, str]:
        """Return the service of the router's connection to the internet, and its address there. A
        router may list several, of which one is connected."""
        from async_upnp_client.aiohttp import AiohttpRequester
        from async_upnp_client.client_factory import UpnpFactory
        from async_upnp_client.exceptions import UpnpActionError

        location = await self._search()  # after a restart, it may serve at another port
        factory = UpnpFactory(AiohttpRequester(REQUEST_S), non_strict=True)
        device = await factory.async_create_device(location)
        for service in device.all_services:
            if service.has_action("AddPortMapping"):
                with suppress(UpnpActionError, KeyError, ValueError):
                    answer = await service.action("GetExternalIPAddress").async_call()
                    address = IPv4Address(answer["NewExternalIPAddress"])
                    if not address.is_unspecified:
                        return service, str(address)
        raise ForwardingDeclined(NO_ADDRESS)

    async def _search(self) -> str:
        """Return the URL of the router's description, if it is one of the `GATEWAYS`."""
        from async_upnp_client.search import SsdpSearchListener

        locations: asyncio.Queue[str] = asyncio.Queue()

        def on_answer(headers: Any) -> None:
            location = headers.get("location", "")
            if urlsplit(location).hostname == self._gateway:  # other devices get no request
                locations.put_nowait(location)

        with ExitStack() as stack:
            for kind in GATEWAYS:
                listener = SsdpSearchListener(
                    callback=on_answer, source=(self._own, 0), timeout=DELAY_S, search_target=kind
                )
                await listener.async_start()
                stack.callback(listener.async_stop)
                for _ in range(2):  # a datagram may be lost
                    listener.async_search()
            return await asyncio.wait_for(locations.get(), SEARCH_S)


async def _call(service: Any, action: str, outer_port: int, **arguments: Any) -> Any:
    """Call an action of UPnP about the mapping of an outer port, which is open to all hosts."""
    return await service.action(action).async_call(
        NewRemoteHost="", NewExternalPort=outer_port, NewProtocol="TCP", **arguments
    )


@contextmanager
def _upnp_errors() -> Iterator[None]:
    """Turn the errors of the library into NoAnswer and ForwardingDeclined."""
    from async_upnp_client.exceptions import UpnpActionError, UpnpError

    try:
        yield
    except UpnpActionError as error:
        raise ForwardingDeclined(f"UPnP error {error.error_code}") from None
    except UpnpError, OSError, ValueError:
        raise NoAnswer from None
