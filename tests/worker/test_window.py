"""The window of chunks in flight fills any link, and is not much larger."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.dynamics import PlainGossip
from decent.runtime.shared.network_model import HEADER_BYTES
from decent.schedule import Never
from decent.testing import Cluster, Limits, Network, cluster
from decent.topology import Link, family
from decent.worker.flow import GAIN, MORE, SendWindow
from tests.worker.common import examples

LINE = family("line", 2)
CHUNK = 32  # values of 8 bytes
MESSAGE = 8 * CHUNK + HEADER_BYTES
LIMITS = Limits(chunk=CHUNK)


def pair(link: Link, chunks: int, limits: Limits = LIMITS, jitter: float = 0.0) -> Cluster:
    network = Network(LINE, link, seed=1, jitter=jitter)
    c = cluster(
        LINE, PlainGossip(), Never(), chunks * CHUNK, network=network, limits=limits, merge=False
    )
    c.run(
        until=lambda c: all(
            peer.is_handshake_complete for w in c.workers.values() for peer in w.peers.values()
        )
    )
    return c


def exchange(c: Cluster) -> tuple[float, int]:
    """Run one exchange of worker 0. Return the seconds per chunk and the most chunks in flight, in
    its second half."""
    initiator = c.workers[0]
    peer, count = initiator.peers[1], initiator.slots.chunks
    initiator.context.now_s = c.now_s
    initiator.exchanges.start(peer)
    c.at(c.now_s, lambda: c._after_event(initiator))
    begin_s, most = 0.0, 0

    def done(c: Cluster) -> bool:
        nonlocal begin_s, most
        current = initiator.exchanges.open.get(1)
        if current is not None and current.answered <= count // 2:
            begin_s = c.now_s
        elif current is not None:
            most = max(most, len(current.in_flight))
        return current is None

    c.run(c.now_s + 10_000, until=done)
    return (c.now_s - begin_s) / (count - count // 2), most


def on_the_way(link: Link) -> float:
    """Return the number of chunks that fill the link: bandwidth × delay, and one at each end."""
    assert link.bandwidth_bps is not None
    return 2 + 2 * link.latency_s / (8 * MESSAGE / link.bandwidth_bps)


@examples(4)
@given(
    chunk_s=st.floats(-4, 0).map(lambda e: 10**e),
    delay=st.floats(0, 25),
    jitter=st.sampled_from([0.0, 0.05, 0.2]),
)
def test_it_finds_what_the_link_carries(chunk_s: float, delay: float, jitter: float) -> None:
    """Links where a chunk takes from 0.1 ms to 1 s, and up to 25 times that on its way."""
    link = Link(min(5.0, delay * chunk_s), 8 * MESSAGE / chunk_s)
    c = pair(link, 500, jitter=jitter)
    exchange(c)
    took_s, most = exchange(c)
    assert took_s <= chunk_s / (0.9 if jitter < 0.1 else 0.8)
    assert most <= GAIN * on_the_way(link) * (1 + 2 * jitter) + MORE + 2
    assert c.workers[0].context.stats.repeated <= 1000 * jitter / 20


@pytest.mark.xfail(strict=True, reason="strong jitter keeps the window too small on a long link")
def test_strong_jitter_does_not_slow_a_long_link() -> None:
    """A link that the property above allows, and on which a chunk takes 1.5 times too long."""
    chunk_s = 0.00755
    c = pair(Link(24 * chunk_s, 8 * MESSAGE / chunk_s), 500, jitter=0.2)
    exchange(c)
    took_s, _ = exchange(c)
    assert took_s <= chunk_s / 0.8


@given(
    chunk_s=st.floats(-4, 0).map(lambda e: 10**e), delay=st.floats(0, 1000), most=st.integers(1, 64)
)
@examples(6)
def test_the_window_stays_within_its_limits(chunk_s: float, delay: float, most: int) -> None:
    c = pair(
        Link(min(5.0, delay * chunk_s), 8 * MESSAGE / chunk_s),
        100,
        Limits(chunk=CHUNK, window=most),
    )
    kept: list[int] = []
    c.workers[1].context.record = lambda _: kept.append(len(c.workers[1].peers[0].answers.replies))
    _, flying = exchange(c)
    assert flying <= most
    assert max(kept) <= most


def test_the_window_opens_up_to_its_limit() -> None:
    c = pair(Link(0.05), 1000)
    _, most = exchange(c)
    assert most == LIMITS.window


def test_the_next_exchange_begins_with_half_a_window() -> None:
    window = SendWindow(size=20.0)
    window.begin()
    assert window.open(0, LIMITS) == 10
    assert window.open(7, LIMITS) == 17
    assert window.open(99, LIMITS) == 20


def test_occasional_delays_cost_little() -> None:
    link = Link(0.04, 8 * MESSAGE / 0.02)
    steady = on_the_way(link)
    window = SendWindow(size=steady)
    for k in range(400):
        held_s = 0.2 if k % 10 == 0 else 0.0
        took_s = 0.12 * max(1.0, window.size / steady) + held_s
        window.on_round_trip(round(window.size), True, took_s, 0.0, LIMITS)
    assert window.size > 0.95 * steady


def test_a_longer_route_is_learnt_after_two_exchanges() -> None:
    link = Link(0.01, 8 * MESSAGE / 0.01)
    c = pair(link, 300)
    exchange(c)
    c.network.default = longer = Link(0.1, link.bandwidth_bps)
    for _ in range(2):
        exchange(c)
    took_s, most = exchange(c)
    assert took_s <= 0.01 / 0.9
    assert most >= on_the_way(longer)


@pytest.mark.parametrize("latency_s", [0.0, 0.02])
def test_the_result_does_not_depend_on_the_window(latency_s: float) -> None:
    c = pair(Link(latency_s, 1e6), 50)
    before = c.total()
    exchange(c)
    np.testing.assert_allclose(c.total(), before, rtol=1e-13)
    first, second = (worker.slots.array for worker in c.workers.values())
    np.testing.assert_allclose(first, second, rtol=1e-13)
