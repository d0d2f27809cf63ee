"""Heartbeats measure the round trip, do not wait behind payloads, and keep a slow edge alive."""

from typing import Any

import numpy as np
import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Never, Poisson
from decent.testing import Limits, Network, cluster, cut
from decent.topology import Link, family
from decent.worker.wire import messages as m
from tests.worker.test_exchanges import acquainted, said, talk

LINE = family("line", 2)


def test_a_heartbeat_is_answered_at_once_and_measures_the_round_trip() -> None:
    a, b = acquainted()
    a.poll(1.0)
    (beat,) = said(a, m.Beat)
    b.receive(beat, 1.2)
    (answer,) = said(b, m.Beat)
    assert answer.message == m.Beat(1, 0, 0, asked_s=1.0, answer=False)
    a.receive(answer, 1.5)
    assert not said(a)  # an answer is not answered
    assert a.context.stats.round_trips_s == {"1": 0.5}
    assert a.peers[1].pulse.mean_s == 0.5


@pytest.mark.parametrize("asked_s", [-100.0, 2.0, None])
def test_a_heartbeat_that_is_no_answer_is_not_measured(asked_s: float | None) -> None:
    a, _ = acquainted()
    a.receive(m.Packet(m.Beat(1, 0, 0, asked_s=asked_s)), 1.0)
    assert a.context.stats.round_trips_s == {}


def test_heartbeats_do_not_change_the_round_trip_of_chunks() -> None:
    a, b = acquainted()
    for each in (a, b):
        each.poll(1.0)
    before = a.peers[1].round_trip
    talk(a, b, now_s=1.3)
    assert a.peers[1].pulse.mean_s == pytest.approx(0.3)
    assert a.peers[1].round_trip == before


def test_a_slow_link_stays_alive_during_a_chunk() -> None:
    """A chunk takes 8 s to arrive, and a heartbeat 0.1 s."""
    trace: list[dict[str, Any]] = []
    graph = family("line", 2, rate=0.05)
    c = cluster(
        graph, PlainGossip(), Poisson(), 2000, trace=trace, merge=False,
        network=Network(graph, Link(0.1, 8 * 1000.0)), limits=Limits(chunk=1000),
    )  # fmt: skip
    c.run(600.0)
    assert not [event for event in trace if event["event"] == "fault"]
    assert sum(worker.context.stats.completed for worker in c.workers.values()) > 5
    for worker in c.workers.values():
        (round_trip_s,) = worker.context.stats.round_trips_s.values()
        assert 0.2 <= round_trip_s < 0.5


def test_a_silent_edge_is_suspended_and_used_again() -> None:
    trace: list[dict[str, Any]] = []
    c = cluster(
        LINE, PlainGossip(), Never(), trace=trace, merge=False, network=Network(LINE, Link(0.05)),
        faults=[cut(0, 1, 5.0, 6.0)],
    )  # fmt: skip
    c.run(10.0)
    assert {worker.peers[1 - worker.me].state for worker in c.workers.values()} == {"silent"}
    assert [worker.context.stats.silent for worker in c.workers.values()] == [1, 1]
    c.run(20.0)
    assert {worker.peers[1 - worker.me].state for worker in c.workers.values()} == {"alive"}
    assert [worker.context.stats.silent for worker in c.workers.values()] == [0, 0]
    assert [event["event"] for event in trace if event["s"] > 10] == ["heard again"] * 2
    np.testing.assert_allclose(
        [*c.workers[0].context.stats.round_trips_s.values()], [0.1], rtol=1e-6
    )
