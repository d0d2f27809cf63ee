"""Two workers look for a way to each other, in virtual time."""

import itertools
from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from decent.runtime.communicator.search import (
    AGAIN_S,
    ANSWERED_S,
    CONNECTED_S,
    ROUNDS,
    TRY_S,
    Route,
    RouteSearch,
)

WAIT = Route("")
TICK_S = 0.5
NEVER_S = 120.0


@dataclass
class World:
    """Which of two workers can be reached, and where: 0 is the lower one."""

    reachable: tuple[frozenset[str], frozenset[str]]
    relay: bool

    def routes(self, me: int) -> list[Route]:
        """The routes that `Network` gives worker `me`."""
        direct = [Route("own"), Route("outside")]
        return [*direct, WAIT, Route("relay", relayed=True)] if me else [WAIT, *direct]

    def works(self, me: int, route: Route) -> bool:
        """Return whether worker `me` reaches the other one on this route."""
        return self.relay if route.relayed else route.address in self.reachable[1 - me]


def meet(world: World, offset_s: float) -> tuple[float, Route] | None:
    """Return when and how the workers meet; the higher one starts `offset_s` before the other."""
    searches = RouteSearch(), RouteSearch()
    for tick in range(int(NEVER_S / TICK_S)):
        now_s = tick * TICK_S
        for me, search in enumerate(searches):
            since_s = now_s if me else now_s - offset_s
            if since_s < 0:
                continue
            route = search.next_route(now_s, world.routes(me), connected=False)
            if route is not None and route.address and world.works(me, route):
                return now_s, route
    return None


addresses = st.frozensets(st.sampled_from(["own", "outside"]))


@given(st.builds(World, st.tuples(addresses, addresses), st.booleans()), st.floats(0, 10))
def test_two_workers_meet_if_there_is_any_way(world: World, offset_s: float) -> None:
    found = meet(world, offset_s)
    if not any(world.reachable) and not world.relay:
        assert found is None
        return
    assert found is not None
    when_s, _ = found
    assert when_s <= offset_s + 6 * TRY_S


@given(addresses, addresses)
def test_the_relay_is_the_last_resort(low: frozenset[str], high: frozenset[str]) -> None:
    """If both start at the same time."""
    found = meet(World((low, high), relay=True), 0.0)
    assert found is not None
    assert found[1].relayed == (not low and not high)


@given(st.lists(st.floats(0, 3 * CONNECTED_S), max_size=30))
def test_a_peer_that_answers_is_left_alone(silences_s: list[float]) -> None:
    """Whatever it takes to answer, as long as that is less than the patience."""
    search = RouteSearch()
    routes = [Route("own"), Route("outside")]
    now_s = 0.0
    assert search.next_route(now_s, routes, connected=False) == routes[0]
    for silence_s in silences_s:
        search.on_answer(now_s)
        again = search.next_route(now_s + silence_s, routes, connected=True)
        assert (again is None) == (silence_s < CONNECTED_S)
        if again is not None:
            return
        now_s += silence_s


@given(st.lists(st.floats(0, ANSWERED_S - 0.01), min_size=1, max_size=30))
def test_a_peer_that_has_connected_to_us_is_left_alone_while_a_queue_fills(
    silences_s: list[float],
) -> None:
    search = RouteSearch()
    routes = [WAIT, Route("own"), Route("relay", relayed=True)]
    search.next_route(0.0, routes, connected=False)
    for now_s, silence_s in zip(itertools.accumulate([0.0, *silences_s]), silences_s, strict=False):
        search.on_answer(now_s)
        assert search.next_route(now_s + silence_s, routes, connected=False) is None


@given(st.floats(0, 100))
def test_a_direct_route_gets_the_time_for_its_handshake(round_trip_s: float) -> None:
    search = RouteSearch()
    routes = [Route("own"), Route("relay", relayed=True)]
    search.next_route(0.0, routes, connected=False)
    handshake_s = min(4 * round_trip_s, CONNECTED_S - TICK_S)
    assert search.next_route(handshake_s, routes, False, round_trip_s) is None
    assert search.next_route(CONNECTED_S, routes, False, round_trip_s) == routes[1]


def test_the_search_slows_down() -> None:
    search = RouteSearch()
    routes = [Route("own"), Route("outside")]
    tried = [
        tick for tick in range(100_000) if search.next_route(tick / 10, routes, connected=False)
    ]
    gaps = [later - earlier for earlier, later in itertools.pairwise(tried)]
    assert gaps == sorted(gaps)
    assert max(gaps) == 10 * TRY_S * 2**ROUNDS


def test_a_new_address_is_tried_at_once() -> None:
    """The peer has restarted elsewhere."""
    search = RouteSearch()
    search.next_route(0.0, [Route("own")], connected=False)
    search.on_answer(5.0)
    assert search.next_route(5.1, [Route("new")], connected=True) == Route("new")


def test_a_relay_is_left_when_a_direct_route_works() -> None:
    """It may have been chosen because the peer was busy. Each further attempt takes longer."""
    search = RouteSearch()
    direct, relay = Route("own"), Route("relay", relayed=True)
    again_s = []
    now_s = 0.0
    while len(again_s) < 4:
        now_s += TICK_S
        if search.route == relay:
            search.on_answer(now_s)
            if search.start_again(now_s):
                again_s.append(now_s)
        search.next_route(now_s, [direct, relay], connected=False)
    waits_s = [later - earlier for earlier, later in itertools.pairwise([0.0, *again_s])]
    assert all(later > 1.9 * earlier for earlier, later in itertools.pairwise(waits_s))
    assert waits_s[0] > AGAIN_S


def test_a_link_without_payloads_is_not_tried_again() -> None:
    search = RouteSearch()
    routes = [Route("own"), Route("relay", relayed=True)]
    search.next_route(0.0, routes, connected=True)
    assert search.next_relayed_route(1.0, routes) == routes[1]
    assert not search.start_again(1e9)
