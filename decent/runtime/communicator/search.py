"""Finds an address at which a peer answers.

A worker may be reachable at its own address only within its network, from outside at another one,
or only through a relay. Nobody knows this beforehand, so while a peer is silent, its addresses are
tried in turn. Of two neighbours, the one with the higher number begins; the other one tries as
well if that does not succeed. The relay comes last, because a direct connection is faster.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

TRY_S = 1.5
"""how long an address is tried that accepts no connection. Doubles after each round"""
CONNECTED_S = 10.0
"""how long an address is tried that accepts connections: a busy peer may be slow to answer"""
ANSWERED_S = 6.0
"""A peer's route is kept for this long after its last answer, because a link's queue may fill."""
ROUND_TRIPS = 5
"""A new connection needs so many round trips, which take seconds on a full link."""
AGAIN_S = 300.0
"""how long a peer is reached through a relay before the other routes are tried again. Doubles each
time"""
ROUNDS = 5
"""rounds after which the time does not double any more"""


class Route(NamedTuple):
    """A way to a peer: its ZeroMQ address, and its public key if the run encrypts. Without an
    address the peer is expected to connect. A `relayed` one has the relay's HOST:PORT."""

    address: str
    key: str | None = None
    relayed: bool = False


@dataclass
class RouteSearch:
    """Tries the possible addresses of one peer in turn, until the peer answers."""

    route: Route | None = None
    """the latest one that was tried"""
    _since_s: float = -math.inf
    _answered_s: float = -math.inf
    _rounds: int = 0
    _again_at_s: float = math.inf
    _relays: int = 0

    def on_answer(self, now_s: float) -> None:
        """Note that the peer answers."""
        self._since_s = now_s
        self._answered_s = now_s
        self._rounds = 0

    def next_relayed_route(self, now_s: float, routes: Sequence[Route]) -> Route | None:
        """Switch to the next route through a relay server and return it; None if there is none."""
        position = routes.index(self.route) + 1 if self.route in routes else 0
        for route in (*routes[position:], *routes[:position]):
            if route.relayed:
                self._since_s = now_s
                self._again_at_s = math.inf
                self.route = route
                return route
        return None

    def start_again(self, now_s: float) -> bool:
        """Restart the search for a direct route to a relayed peer if due; return True if so."""
        if now_s < self._again_at_s:
            return False
        self._again_at_s = math.inf
        self.route = None
        return True

    def next_route(
        self, now_s: float, routes: Sequence[Route], connected: bool, round_trip_s: float = 0.0
    ) -> Route | None:
        """Return the route to try now, or None while the present one needs more time.

        `connected` tells whether the present one has accepted a connection. `round_trip_s` is that
        of the latest heartbeats.
        """
        if not routes:
            return None
        position = 0
        if self.route in routes:
            least_s = CONNECTED_S if connected else min(CONNECTED_S, ROUND_TRIPS * round_trip_s)
            patience_s = max(least_s, TRY_S * 2 ** min(self._rounds, ROUNDS))
            if now_s < max(self._since_s + patience_s, self._answered_s + ANSWERED_S):
                return None
            position = (routes.index(self.route) + 1) % len(routes)
            if position == 0:
                self._rounds += 1
        self._since_s = now_s
        self.route = routes[position]
        self._again_at_s = math.inf
        if self.route.relayed:
            self._again_at_s = now_s + AGAIN_S * 2**self._relays
            self._relays += 1
        return self.route
