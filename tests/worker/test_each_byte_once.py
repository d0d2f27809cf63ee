"""No method repeats what is only queued, and a merge spares the link between two sites."""

from collections import Counter

import numpy as np
import pytest

from decent.testing import SameMachine
from decent.topology import Link
from decent.worker.wire import messages as m

from .linked import VALUES, LinkedRun

every_method = pytest.mark.parametrize(
    "method", ["all", "gossip", "local-sgd", "diloco", "once", "pairs"]
)


def repeats(run: LinkedRun) -> int:
    return len(run.network.packets) - len({each.key for each in run.network.packets})


@every_method
def test_nothing_is_repeated_when_a_shared_link_becomes_slow(method: str) -> None:
    run = LinkedRun(f"averaging={method}")
    run.network.bottlenecks = lambda *_: [("shared", VALUES)] if run.cluster.now_s > 8 else []
    assert repeats(run.run()) == 0
    assert not any(each.repeated for each in run.stats)


@every_method
def test_nothing_is_repeated_if_the_connection_for_receipts_lags(method: str) -> None:
    run = LinkedRun(f"averaging={method}")
    arrivals = run.network.arrivals
    run.network.arrivals = lambda packet, now_s: [
        each + 2 * m.uses_side_channel(packet.message) for each in arrivals(packet, now_s)
    ]
    assert repeats(run.run()) == 0


@every_method
def test_what_was_lost_is_repeated_and_counted(method: str) -> None:
    run = LinkedRun(f"averaging={method}")
    run.network.loss = 0.05
    run.run()
    # A repeated request may bring a repeated answer, or be lost itself.
    assert 0 < repeats(run) / 2 <= sum(each.repeated for each in run.stats) <= 2 * repeats(run)


@pytest.mark.parametrize("method", ["gossip", "diloco"])
@pytest.mark.parametrize("is_distant", [False, True])
def test_a_merge_crosses_between_two_sites_twice(method: str, is_distant: bool) -> None:
    run = LinkedRun(f"averaging={method}", steps_s=[1] * 8, bits=200)
    if is_distant:
        run.network.link = lambda pair: Link(0.001 if pair[0] // 4 == pair[1] // 4 else 0.03)
    else:
        run.network.bottlenecks = lambda a, b: [] if a // 4 == b // 4 else [(a // 4, 5 * VALUES)]
    crossings = Counter(
        message.chunk
        for message, *_ in run.run().network.packets
        if isinstance(message, m.ReduceMessage)
        and message.round == 0
        and message.src // 4 != message.dst // 4
    )
    assert {*crossings.values()} == {2}


def test_a_merge_before_the_first_mean_has_16_bits() -> None:
    run = LinkedRun("averaging=diloco", "schedule.every=1000").run()
    assert sum(each.nbytes for each in run.network.packets) == 2 * 3 * 2 * VALUES


def test_slow_means_of_a_single_chunk_do_not_overshoot() -> None:
    run = LinkedRun("averaging=local-sgd", "schedule.every=1", latency_s=1.0, chunk=VALUES)
    run.workers[0].slots.array[0] += 0.005
    run.run()
    gaps = [float(np.ptp(np.mean(run.models[step], axis=1))) for step in range(15, 30)]
    assert max(gaps) < 0.0005


@pytest.mark.parametrize("method", ["local-sgd", "diloco"])
@pytest.mark.parametrize("every", [10, 1000])
@pytest.mark.parametrize("odd", [0, 2])
def test_workers_that_would_round_differently_merge(method: str, every: int, odd: int) -> None:
    """One has only neighbours on its own machine, so it rounds nothing and keeps no mean."""
    run = LinkedRun(f"averaging={method}", f"schedule.every={every}")
    run.workers[odd].context.local_peers = SameMachine()
    run.run()
    mean = np.mean([run.cluster.merges[me].vector for me in range(4)], axis=0)
    np.testing.assert_allclose(run.cluster.merges[odd].result, mean, rtol=2**-9, atol=1e-4)
