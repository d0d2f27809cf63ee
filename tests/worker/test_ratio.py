"""DADAO's steps wait for their contacts, but not for ever."""

import pytest

from decent.testing import Limits

from .linked import LinkedRun

DADAO = "dynamics=dadao", "dynamics.mu=1", "dynamics.L=2", "topology.rate=5"
FAST_STEPS_S = 0.001, 0.001, 0.001, 0.02


def skipped_share(*words: str, latency_s: float) -> float:
    run = LinkedRun(
        *DADAO, *words, steps_s=FAST_STEPS_S, bits=1e6, latency_s=latency_s, chunk=16384
    ).run()
    skipped = sum(each.skipped.total() for each in run.stats)
    assert max(max(each) for each in run.waits_s.values()) < Limits().silent_s + 0.01
    return skipped / (skipped + sum(each.completed for each in run.stats))


def test_short_steps_lose_no_contacts_unless_the_links_are_far_too_slow() -> None:
    assert skipped_share(latency_s=0.002) < 0.05
    assert skipped_share("exchange.wait=0", latency_s=0.002) > 0.5
    assert skipped_share(latency_s=0.1) < 0.05
    assert skipped_share(latency_s=1.2) > 0.5


@pytest.mark.parametrize("stall_s", [0.7, 2.0])
def test_a_neighbour_on_a_busy_machine_costs_no_contacts(stall_s: float) -> None:
    run = LinkedRun(*DADAO, steps_s=[0.1] * 4, bits=1e6, chunk=16384, beat_s=0.25)
    run.cluster.at(1, lambda: run.cluster.pause(3))
    run.cluster.at(1 + stall_s, lambda: run.cluster.resume(3))
    assert sum(each.skipped.total() for each in run.run().stats) == 0


def test_a_dead_neighbour_is_not_awaited() -> None:
    run = LinkedRun(*DADAO, bits=1e6, chunk=16384)
    run.cluster.at(3, lambda: run.cluster.kill(3))
    assert max(run.run().waits_s[0][10:]) < 0.1
