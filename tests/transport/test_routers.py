"""Routers that depart from the usual answers of UPnP. They are objects here, and nothing is sent;
tests/launcher/test_port_mapping.py has a real one."""

from contextlib import closing
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError

from decent.transport.port_mapping import PortMapping
from decent.transport.routers import ForwardingDeclined, UpnpRouter

OWN, OUTER, PORT = "192.168.1.2", "203.0.113.7", 29400


class Connection:
    """A service of a router. It answers `conflict` for a port in use, also to its owner."""

    def __init__(self, address: str = OUTER, conflict: int = 718, has_leases: bool = True) -> None:
        self.ports: dict[int, tuple[str, int]] = {}
        self._address = address
        self._conflict = conflict
        self._has_leases = has_leases

    def has_action(self, name: str) -> bool:
        return True

    def action(self, name: str) -> Any:
        return SimpleNamespace(async_call=partial(self._call, name))

    async def _call(self, name: str, **given: Any) -> dict[str, Any]:
        port = given.get("NewExternalPort", 0)
        if name == "GetExternalIPAddress":
            return {"NewExternalIPAddress": self._address}
        if name == "GetSpecificPortMappingEntry":
            return {"NewInternalClient": self.ports[port][0], "NewInternalPort": PORT}
        if name == "DeletePortMapping":
            del self.ports[port]
        elif port in self.ports:
            raise UpnpActionError(error_code=self._conflict)
        elif given["NewLeaseDuration"] and not self._has_leases:
            raise UpnpActionError(error_code=725)
        else:
            self.ports[port] = given["NewInternalClient"], given["NewLeaseDuration"]
        return {}


def router_with(monkeypatch: pytest.MonkeyPatch, *services: Connection) -> UpnpRouter:
    device = SimpleNamespace(all_services=services)
    monkeypatch.setattr(UpnpRouter, "_search", AsyncMock())
    monkeypatch.setattr(UpnpFactory, "async_create_device", AsyncMock(return_value=device))
    return UpnpRouter("192.168.1.1", OWN)


def test_a_router_without_leases_forwards_until_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Connection(has_leases=False)
    with closing(PortMapping(router_with(monkeypatch, service), PORT, PORT)) as mapping:
        assert mapping.is_permanent
        assert service.ports == {PORT: (OWN, 0)}
    assert not service.ports


@pytest.mark.parametrize("unconnected", ["", "0.0.0.0"])
def test_the_connected_service_is_used(monkeypatch: pytest.MonkeyPatch, unconnected: str) -> None:
    first, second = Connection(unconnected), Connection()
    assert router_with(monkeypatch, first, second).forward(PORT, PORT, 300) == (OUTER, PORT)
    assert (first.ports, second.ports) == ({}, {PORT: (OWN, 300)})
    with pytest.raises(ForwardingDeclined, match="no public address"):
        router_with(monkeypatch, first).forward(PORT, PORT, 300)


@pytest.mark.parametrize("conflict", [718, 729])
def test_a_port_stays_the_same_and_that_of_others_is_left_alone(
    monkeypatch: pytest.MonkeyPatch, conflict: int
) -> None:
    service = Connection(conflict=conflict)
    service.ports[PORT] = "192.168.1.9", 0
    router = router_with(monkeypatch, service)
    _, outer = router.forward(PORT, PORT, 300)
    assert router.forward(PORT, outer, 300) == (OUTER, PORT + 1)
    assert service.ports == {PORT: ("192.168.1.9", 0), PORT + 1: (OWN, 300)}
