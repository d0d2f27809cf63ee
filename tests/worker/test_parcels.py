"""Parcels arrive whole and in order on bad links, in bounded memory, or the worker fails."""

import math
from collections.abc import Iterator, Mapping, Sequence
from random import Random

import pytest

from decent.dynamics import PlainGossip
from decent.schedule import Never
from decent.testing import Cluster, Limits, Network, cluster
from decent.topology import Link, family
from decent.worker.parcels import LAST_LABEL, LEAST_ROOM

Exchange = tuple[Mapping[int, bytes], Sequence[int], int]


def connected(n: int, network: Mapping[str, float] = {}, **limits: float) -> Cluster:
    graph = family("complete", n)
    given = {"chunk": 10, "window": 4, "dead_s": 1e9, "silent_s": 1e9} | limits
    made = cluster(
        graph,
        PlainGossip(),
        Never(),
        network=Network(graph, Link(0.05, jitter=0.5), seed=1, **network),
        limits=Limits(**given),
        merge=False,
    )
    return made.run(until=lambda run: all(worker.ready for worker in run.workers.values()))


def trade(
    run: Cluster, plans: Mapping[int, Sequence[Exchange]], for_s: float = 1e4
) -> dict[int, list[dict[int, bytes]]]:
    """Let each worker make its exchanges one after another, and return what it has received."""
    received: dict[int, list[dict[int, bytes]]] = {me: [] for me in plans}

    def train(me: int) -> Iterator[bool]:
        worker = run.workers[me]
        for exchange in plans[me]:
            worker.poll(run.now_s)
            worker.parcels.begin(*exchange)
            while (parcels := worker.parcels.result()) is None:
                if worker.context.fatal is not None:
                    return
                run._after_event(worker)
                yield True
            received[me].append(parcels)
        run._after_event(worker)

    loops = [train(me) for me in plans]
    run.run(run.now_s + for_s, until=lambda _: not sum(next(loop, False) for loop in loops))
    return received


def test_parcels_of_any_length_arrive_in_order_over_bad_links() -> None:
    run = connected(3, {"loss": 0.2, "duplicate": 0.2, "corrupt": 0.1})
    random = Random(0)
    others = {me: [peer for peer in range(3) if peer != me] for me in range(3)}
    sent = [
        {
            me: {peer: random.randbytes(random.choice([0, 1, 80, 81, 900])) for peer in peers}
            for me, peers in others.items()
        }
        for _ in range(20)
    ]
    plans = {me: [(each[me], others[me], 1 + k) for k, each in enumerate(sent)] for me in others}
    received = trade(run, plans)
    for me, peers in others.items():
        assert received[me] == [{peer: each[peer][me] for peer in peers} for each in sent]
        stats = run.workers[me].context.stats
        assert stats.repeated
        assert stats.duplicates


@pytest.mark.parametrize("rate", [math.inf, 400.0])
def test_bytes_are_counted_and_wait_for_the_bandwidth(rate: float) -> None:
    run = connected(2, bandwidth=rate, retry_least_s=5.0)
    start_s = run.now_s
    trade(run, {0: [({1: bytes(4000)}, [], 1)], 1: [({}, [0], 1)]})
    assert run.workers[0].context.stats.bytes_sent == 4000
    assert run.workers[1].context.stats.bytes_received == 4000
    assert (run.now_s - start_s > 9) == (rate == 400)


def test_a_sender_cannot_run_far_ahead_of_its_receiver() -> None:
    run = connected(2, chunk=1 << 14)
    parcel = bytes(1 << 17)
    ahead = trade(run, {0: [({1: parcel}, [], 1)] * 100}, for_s=60)
    assert len(ahead[0]) * len(parcel) < 3 * LEAST_ROOM
    assert run.workers[0].parcels.awaited == [1]
    count = len(ahead[0]) + 1
    assert trade(run, {1: [({}, [0], 1)] * count})[1] == [{0: parcel}] * count


def test_parcels_larger_than_the_room_cross_each_other() -> None:
    run = connected(2, chunk=1 << 14)
    parcel = Random(0).randbytes(3 * LEAST_ROOM)
    received = trade(run, {me: [({1 - me: parcel}, [1 - me], 1)] * 3 for me in (0, 1)})
    assert received == {me: [{1 - me: parcel}] * 3 for me in (0, 1)}


def test_a_worker_that_has_begun_the_merge_still_delivers() -> None:
    run = connected(2, {"loss": 0.3})
    trade(run, {0: [({1: bytes(900)}, [], LAST_LABEL)]})
    first = run.workers[0]
    first.reduce(0, first.slots.array[0], 1.0, run.now_s)
    assert trade(run, {1: [({}, [0], LAST_LABEL)]})[1] == [{0: bytes(900)}]


def test_a_dead_peer_is_named_even_if_another_is_awaited() -> None:
    run = connected(3, silent_s=3.0, dead_s=15.0)
    run.kill(2)
    trade(run, {0: [({}, [1], 1)]}, for_s=20)
    assert "worker 2 does not answer, and a round-based method needs every worker" in run.down[0]


@pytest.mark.parametrize(
    ("label", "words"), [(LAST_LABEL, "has ended its rounds early"), (2, "the same matrices")]
)
def test_a_parcel_of_another_round_is_an_error(label: int, words: str) -> None:
    run = connected(2)
    received = trade(run, {0: [({}, [1], 1)], 1: [({0: b"x"}, [], label)]}, for_s=5)
    assert not received[0]
    assert words in str(run.workers[0].context.fatal)
