"""One worker's tunnels to the relays of its run, and the peers that it hears through them."""

import time

from decent.runtime.communicator.search import Route
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.endpoints import Relays
from decent.transport.tunnels import Tunnels
from decent.transport.zeromq import ZeroMQ

RELAY_S = 300.0
"""how long a relay may be gone before silent peers behind it count as dead"""

type Place = tuple[str, int]
"""a host and a port"""


class RelayTunnels:
    """The `tunnels` of the worker that `spec` describes, by the place of their relay."""

    def __init__(self, spec: CommunicatorSpec, sockets: ZeroMQ) -> None:
        self.tunnels: dict[Place, Tunnels] = {}
        self.relayed: set[int] = set()  # peers that were last heard through a relay
        self._spec = spec
        self._sockets = sockets
        self._owners: dict[Place, tuple[int, ...]] = {}  # workers next to each relay
        self._local: Place | None = None  # where our tunnels connect to our sockets

    def use(self, relays: Relays) -> None:
        """Connect to these `relays`, and leave all others."""
        spec = self._spec
        for place in self.tunnels.keys() - relays.places:
            self.tunnels.pop(place).close()
            del self._owners[place]
        for place, owners in zip(relays.places, relays.owners, strict=False):
            self._owners[place] = owners
            if place not in self.tunnels:
                if self._local is None:
                    self._local = self._sockets.listen_locally()
                run = spec.settings.run
                self.tunnels[place] = Tunnels(place, relays.token, run, spec.me, self._local)

    @property
    def outside(self) -> str:
        """This worker's address as a relay on another machine sees it; empty if none has said."""
        others = (each for place, each in self.tunnels.items() if not self._is_own(place))
        return next((each.outside for each in others if each.outside), "")

    def _is_own(self, place: Place) -> bool:
        return self._spec.me in self._owners[place]

    def routes_to(self, peer: int, key: str | None) -> list[Route]:
        """Return a route through each relay, first that which is most likely to reach `peer`.

        A peer always listens at its own relay, but it may not reach ours.
        """

        def rank(place: Place) -> tuple[bool, ...]:
            is_gone = bool(self.tunnels[place].gone_s)
            return is_gone, peer not in self._owners[place], self._is_own(place)

        places = sorted(self.tunnels, key=rank)
        return [Route(f"{host}:{port}", key, relayed=True) for host, port in places]

    def forget(self, peer: int) -> None:
        for tunnels in self.tunnels.values():
            tunnels.forget(peer)

    def explains_silence(self, peer: int) -> bool:
        """Return whether a recent outage of the relay servers may explain a peer's silence.

        Relays on the two machines themselves do not count: if the peer's is gone, so is the peer.
        """
        ends = {self._spec.me, peer}
        gone_s = [
            each.gone_s
            for place, each in self.tunnels.items()
            if ends.isdisjoint(self._owners[place])
        ]
        if peer not in self.relayed or not gone_s or not all(gone_s):
            return False
        return time.perf_counter() < max(gone_s) + RELAY_S
