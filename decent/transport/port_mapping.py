"""Lets the router of a home forward a port to this machine, for as long as a run needs it.

The lease is short and is renewed. So the port closes by itself if this process is killed, and opens
again after the router has restarted. Some routers grant no lease: their port stays open then.
"""

import threading
from contextlib import suppress

from decent.transport.routers import (
    ForwardingDeclined,
    HomeRouter,
    NatPmpRouter,
    NoAnswer,
    UpnpRouter,
)

LEASE_S = 300
RENEW_S = 60.0


class PortMapping:
    """A port forwarding from the router's public address `outer` to `port`, renewed until `close`.

    Raises NoAnswer and ForwardingDeclined.
    """

    def __init__(self, router: HomeRouter, port: int, outer_port: int) -> None:
        self.outer = router.forward(port, outer_port, LEASE_S)
        self.protocol = router.protocol
        self.is_permanent = not router.lease_s
        self._router = router
        self._port = port
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._renew, name="port mapping", daemon=True)
        self._thread.start()

    def _renew(self) -> None:
        while not self._closing.wait(min(RENEW_S, (self._router.lease_s or LEASE_S) / 2)):
            with suppress(NoAnswer, ForwardingDeclined):
                self.outer = self._router.forward(self._port, self.outer[1], LEASE_S)

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        with suppress(NoAnswer, ForwardingDeclined):
            self._router.remove(self._port, self.outer[1])


def map_port(gateway: str, own: str, port: int) -> PortMapping:
    """Ask the router at `gateway` to forward a public port to this machine's `own`:`port`.

    The public port has the same number, if possible. Raises ForwardingDeclined if the router
    refuses, and NoAnswer if it speaks neither protocol.
    """
    problem: NoAnswer | ForwardingDeclined = NoAnswer()
    for router in (NatPmpRouter(gateway), UpnpRouter(gateway, own)):
        try:
            return PortMapping(router, port, port)
        except ForwardingDeclined as error:
            problem = error
        except NoAnswer:
            continue
    raise problem
