"""How long exchanges take on links that several edges share: the relay's and those of workers."""

from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.testing import graphs
from decent.topology import Link, Topology, family, recommended_rate
from decent.topology.capacity import ENOUGH, IN_USE, VALUE_BITS, exchange_s, exchange_times, merge_s

VALUES = 1e6
ROUNDING = 1 + 1e-6
BANDWIDTHS = st.none() | st.floats(1e6, 1e9)


class Load(NamedTuple):
    """A topology with links, and contacts per second on its edges."""

    topology: Topology
    contacts_per_s: list[float]


@st.composite
def loads(draw: st.DrawFn) -> Load:
    """Draw edges of which some are relayed, from idle ones to overloaded ones."""
    graph = draw(graphs(6).filter(lambda found: found.n > 1))
    size = len(graph.edges)
    link = st.builds(Link, st.floats(0, 0.2), BANDWIDTHS, relayed=st.booleans())
    links = tuple(draw(st.lists(link, min_size=size, max_size=size)))
    contacts_per_s = draw(st.lists(st.floats(0, 10), min_size=size, max_size=size))
    relay_bps = draw(BANDWIDTHS) if any(link.relayed for link in links) else None
    return Load(replace(graph, links=links, relay_bps=relay_bps), contacts_per_s)


def own_times(topology: Topology) -> list[float]:
    """Return the seconds of an exchange on each edge while no other edge is used."""
    return [exchange_s(link, VALUES) for link in topology.links or ()]


@given(loads())
def test_without_shared_links_each_exchange_takes_as_long_as_alone(load: Load) -> None:
    links = tuple(replace(link, relayed=False) for link in load.topology.links or ())
    direct = replace(load.topology, links=links, relay_bps=None)
    assert exchange_times(direct, VALUES, load.contacts_per_s) == own_times(direct)
    assert merge_s(direct, VALUES, dict.fromkeys(direct.edges, 1.0)) == max(own_times(direct))


@given(loads(), st.data())
def test_another_relayed_edge_makes_no_exchange_faster(load: Load, data: st.DataObject) -> None:
    topology, contacts_per_s = load
    links = list(topology.links or ())
    k = data.draw(st.integers(0, len(links) - 1))
    links[k] = replace(links[k], relayed=True)
    more = replace(topology, links=tuple(links))
    before_s = exchange_times(topology, VALUES, contacts_per_s)
    after_s = exchange_times(more, VALUES, contacts_per_s)
    assert all(a <= b * ROUNDING for a, b in zip(before_s, after_s, strict=True))
    assert recommended_rate(more, VALUES, 1.0) <= recommended_rate(topology, VALUES, 1.0) * ROUNDING
    everywhere = dict.fromkeys(topology.edges, 0.5)
    assert merge_s(topology, VALUES, everywhere) <= merge_s(more, VALUES, everywhere) * ROUNDING


@given(loads(), BANDWIDTHS)
def test_shared_links_carry_no_more_than_their_bandwidth(
    load: Load, uplink_bps: float | None
) -> None:
    topology, contacts_per_s = load
    times_s = exchange_times(topology, VALUES, contacts_per_s, uplink_bps)
    sent_bps = [
        VALUE_BITS * VALUES * rate / (1 + rate * seconds)
        for rate, seconds in zip(contacts_per_s, times_s, strict=True)
    ]
    if topology.relay_bps:
        relayed = [link.relayed for link in topology.links or ()]
        assert 2 * sum(compress(sent_bps, relayed)) <= topology.relay_bps * ROUNDING
    if uplink_bps:
        for worker in range(topology.n):
            own = [worker in edge for edge in topology.edges]
            assert sum(compress(sent_bps, own)) <= uplink_bps * ROUNDING


@given(loads(), BANDWIDTHS, st.floats(0.01, 10))
def test_at_the_recommended_rate_edges_make_four_of_five_exchanges(
    load: Load, uplink_bps: float | None, step_s: float
) -> None:
    topology = load.topology
    rate = recommended_rate(topology, VALUES, step_s, uplink_bps)
    rates = topology.with_models_per_worker(rate).rates
    contacts_per_s = [each / step_s for each in rates]
    times_s = exchange_times(topology, VALUES, contacts_per_s, uplink_bps)
    busiest = max(a * b for a, b in zip(contacts_per_s, times_s, strict=True))
    assert busiest <= IN_USE * ROUNDING
    assert rate == ENOUGH or busiest == pytest.approx(IN_USE)


def test_a_relay_carries_both_models_of_every_exchange() -> None:
    """At 64 Mbit/s, a model of 32 Mbit needs half a second, and an exchange a second."""
    triangle = family("complete", 3)
    links = (Link(0.0, 1e9, relayed=True),) * 3
    relayed = replace(triangle, links=links, relay_bps=64e6)
    assert exchange_times(relayed, VALUES, [1.0, 0.0, 0.0]) == pytest.approx([1.0, 1.5, 1.5])
    assert merge_s(relayed, VALUES, {(0, 1): 1.0, (0, 2): 1.0}) == pytest.approx(2.0)
