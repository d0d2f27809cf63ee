"""Announces a run in the local network, and finds those that others announce, by zeroconf.

An announcement has a random id and two ports. It has no name, and nothing with which a machine
could join.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from decent.files.text_files import make_printable

if TYPE_CHECKING:
    from zeroconf import Zeroconf

SERVICE = "_decent._tcp.local."
NO_DISCOVERY = "DECENT_NO_DISCOVERY"
"""the environment variable that keeps decent from looking for routers and for other runs"""
ANSWER_MS = 2000
TEXT_LENGTH = 48


class Announcement(msgspec.Struct, frozen=True):
    """A machine's zeroconf record, with ports for rendezvous (`server`) and pairing (`door`)."""

    run: str
    """the run's public id"""
    worker: int
    server: int
    door: int
    proof: str
    """shows those who know the run's token that `hosts` and `server` are the run's"""
    hosts: tuple[str, ...] = ()


def discovery_is_allowed() -> bool:
    """Return whether this process may talk to routers, and to the whole local network."""
    return os.environ.get(NO_DISCOVERY, "") in ("", "0")


class LocalNetwork:
    """Discovers other machines by zeroconf, on the interfaces with the IPv4 addresses `hosts`.

    If discovery is not allowed, or not possible, it finds none.
    """

    def __init__(self, hosts: Sequence[str]) -> None:
        self.hosts = [*hosts]
        self._found: dict[str, Announcement] = {}  # by the name of the service
        self._announcer: threading.Thread | None = None
        self._zeroconf: Zeroconf | None = None
        if not (hosts and discovery_is_allowed()):
            return
        import zeroconf

        with suppress(OSError, RuntimeError):  # no interface supports multicast
            self._zeroconf = zeroconf.Zeroconf(interfaces=self.hosts)
            self._zeroconf.add_service_listener(SERVICE, self)  # type: ignore[arg-type]

    @property
    def is_open(self) -> bool:
        """Whether announcements are sent and received."""
        return self._zeroconf is not None

    @property
    def announcements(self) -> list[Announcement]:
        """The announcements that are valid now, by the number of their worker."""
        return sorted(self._found.copy().values(), key=lambda each: each.worker)

    def announce(self, announcement: Announcement) -> None:
        """Announce this machine until `close`. Only the first call has an effect."""
        if self._zeroconf is None or self._announcer is not None:
            return
        from zeroconf import ServiceInfo

        name = f"decent-{secrets.token_hex(4)}"
        fields = msgspec.structs.asdict(announcement)
        del fields["hosts"]
        service = ServiceInfo(
            SERVICE,
            f"{name}.{SERVICE}",
            announcement.server,
            properties={key: str(value)[:TEXT_LENGTH] for key, value in fields.items()},
            server=f"{name}.local.",
            addresses=[socket.inet_aton(host) for host in self.hosts],
        )
        self._announcer = threading.Thread(target=self._register, args=[service], daemon=True)
        self._announcer.start()

    def _register(self, service: Any) -> None:
        import zeroconf

        assert self._zeroconf is not None
        with suppress(zeroconf.Error):
            self._zeroconf.register_service(service, cooperating_responders=True)

    def close(self) -> None:
        if self._announcer is not None:
            self._announcer.join()
        if self._zeroconf is not None:
            self._zeroconf.close()

    # zeroconf calls these

    def add_service(self, network: Zeroconf, kind: str, name: str) -> None:
        import zeroconf

        with suppress(zeroconf.Error, msgspec.ValidationError):
            service = network.get_service_info(kind, name, ANSWER_MS)
            if service is not None:
                texts = service.decoded_properties.items()
                fields = {key: make_printable(text or "")[:TEXT_LENGTH] for key, text in texts}
                hosts = service.parsed_addresses(zeroconf.IPVersion.V4Only)
                found = {**fields, "hosts": hosts}
                self._found[name] = msgspec.convert(found, Announcement, strict=False)

    update_service = add_service

    def remove_service(self, network: Zeroconf, kind: str, name: str) -> None:
        self._found.pop(name, None)
