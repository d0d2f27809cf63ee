"""What links do to packets, and links as text. Times are virtual."""

from itertools import pairwise

import networkx as nx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.errors import ConfigError
from decent.schedule import stream
from decent.topology import Link, Topology, family, load, to_networkx
from decent.topology.links import DEFAULT_LINK, update_link
from experiments.tools.testbed.links import MAX_QUEUE_S, OneWayLink, all_links

PACKETS = st.lists(st.tuples(st.floats(0, 0.01), st.integers(40, 65_000)), min_size=1, max_size=50)
"""for each packet, the seconds since the previous one, and its bytes"""
LINKS = st.builds(
    Link,
    st.floats(0, 0.3),
    st.none() | st.floats(1e5, 1e10),
    jitter=st.floats(0, 1),
    loss=st.floats(0, 1),
)


def arrivals(link: Link, packets: list[tuple[float, int]]) -> list[tuple[float, float | None]]:
    """Return for each packet when it was sent, and when it arrived."""
    one_way = OneWayLink(link, stream(0, "test"))
    now_s = 0.0
    found = []
    for gap_s, size in packets:
        now_s += gap_s
        found.append((now_s, one_way.send(size, now_s)))
    assert one_way.carried + one_way.dropped == len(packets)
    return found


@given(LINKS, PACKETS)
def test_packets_keep_their_order(link: Link, packets: list[tuple[float, int]]) -> None:
    arrived = [at_s for _, at_s in arrivals(link, packets) if at_s is not None]
    assert all(a <= b for a, b in pairwise(arrived))


@given(st.floats(0, 0.3), PACKETS)
def test_packets_on_an_idle_link_take_its_latency(
    latency_s: float, packets: list[tuple[float, int]]
) -> None:
    for sent_s, arrived_s in arrivals(Link(latency_s), packets):
        assert arrived_s == sent_s + latency_s


@given(st.floats(1e5, 1e9), PACKETS)
def test_a_link_carries_no_more_than_its_bandwidth(
    bps: float, packets: list[tuple[float, int]]
) -> None:
    found = arrivals(Link(0.1, bps), packets)
    arrived = [(s, size) for (_, s), (_, size) in zip(found, packets, strict=True) if s is not None]
    bits = 8 * sum(size for _, size in arrived)
    assert arrived[-1][0] - 0.1 >= bits / bps * (1 - 1e-9)
    for (sent_s, arrived_s), (_, size) in zip(found, packets, strict=True):
        assert arrived_s is None or arrived_s - sent_s <= (0.1 + MAX_QUEUE_S + 8 * size / bps) * (
            1 + 1e-9
        )


def test_a_link_loses_the_given_share_of_packets() -> None:
    found = arrivals(Link(0.1, loss=0.1), [(0.001, 100)] * 10_000)
    assert sum(arrived_s is None for _, arrived_s in found) == pytest.approx(1000, abs=150)
    assert all(
        arrived_s is None for _, arrived_s in arrivals(Link(0.1, loss=1), [(0.001, 100)] * 100)
    )


def test_each_pair_of_workers_has_a_link() -> None:
    wan = load("wan8")
    links = all_links(wan, Link(0.01, 1e6, loss=0.1))
    graph = to_networkx(wan)
    shortest = dict(nx.all_pairs_dijkstra_path_length(graph, weight="round_trip_ms"))
    assert len(links) == 28
    for (i, j), link in links.items():
        own = wan.links[wan.edge_index[i, j]] if wan.links and (i, j) in wan.edge_index else None
        assert link.latency_s == pytest.approx(own.latency_s if own else shortest[i][j] / 2000)
        assert link.bandwidth_bps == (own.bandwidth_bps if own else 1e6)
        assert link.loss == 0.1


def test_jitter_and_loss_in_the_topology_override_the_default() -> None:
    pair = Topology.from_edges(2, [(0, 1)], links=[Link(0.02, jitter=0.2, loss=0.3)])
    assert all_links(pair, Link(0.01, jitter=0.1, loss=0.1))[0, 1] == Link(0.02, None, 0.2, 0.3)
    assert all_links(family("ring", 4))[0, 2] == Link(0.02)


def test_settings_change_a_link() -> None:
    settings = ["latency=120ms", "bandwidth=50Mbit", "jitter=0.1", "loss=0.01"]
    assert update_link(DEFAULT_LINK, settings) == Link(0.12, 50e6, 0.1, 0.01)


@pytest.mark.parametrize(
    "setting",
    ["latency=", "latency=-5ms", "bandwidth=5", "loss=2", "loss", "delay=5ms", "loss=nan"],
)
def test_invalid_settings_are_refused(setting: str) -> None:
    with pytest.raises(ConfigError):
        update_link(DEFAULT_LINK, [setting])
