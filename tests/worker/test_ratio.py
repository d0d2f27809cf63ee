"""DADAO's steps wait for their contacts, but not for ever."""

from .linked import LinkedRun

DADAO = "dynamics=dadao", "dynamics.mu=1", "dynamics.L=2", "topology.rate=5"
FAST_STEPS_S = 0.001, 0.001, 0.001, 0.02


def skipped_share(*words: str, latency_s: float) -> float:
    run = LinkedRun(
        *DADAO, *words, steps_s=FAST_STEPS_S, bits=1e6, latency_s=latency_s, chunk=16384
    ).run()
    skipped = sum(each.skipped.total() for each in run.stats)
    assert max(max(each) for each in run.waits_s.values()) < 0.51
    return skipped / (skipped + sum(each.completed for each in run.stats))


def test_short_steps_lose_no_contacts_unless_the_links_are_far_too_slow() -> None:
    assert skipped_share(latency_s=0.002) < 0.05
    assert skipped_share("exchange.wait=0", latency_s=0.002) > 0.5
    assert skipped_share(latency_s=0.3) > 0.5


def test_a_dead_neighbour_is_not_awaited() -> None:
    run = LinkedRun(*DADAO, bits=1e6, chunk=16384)
    run.cluster.at(3, lambda: run.cluster.kill(3))
    assert max(run.run().waits_s[0][10:]) < 0.1
