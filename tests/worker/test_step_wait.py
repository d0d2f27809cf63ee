"""Steps wait for their exchanges where that is cheap, and never for long."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from .linked import LinkedRun

both_methods = pytest.mark.parametrize("method", ["averaging=all", "averaging=gossip"])


@both_methods
@pytest.mark.parametrize("dense_from", [0, math.inf])
def test_on_fast_links_steps_begin_with_closer_models(method: str, dense_from: float) -> None:
    waiting = LinkedRun(method, bits=1000, dense_from=dense_from).run()
    late = LinkedRun(method, "exchange.wait=0", bits=1000, dense_from=dense_from).run()
    assert min(each.prompt_steps for each in waiting.stats) >= 24
    assert np.std(waiting.models[25], 0).mean() < 0.8 * np.std(late.models[25], 0).mean()
    assert waiting.cluster.now_s < 1.1 * late.cluster.now_s
    assert not any(late.waits_s[0])


@both_methods
@pytest.mark.parametrize("link", [{"bits": 1}, {"bits": 8}, {"latency_s": 0.3}])
def test_slow_and_distant_links_are_never_waited_for(method: str, link: dict[str, float]) -> None:
    assert not any(map(any, LinkedRun(method, "exchange.wait=0.15", **link).run().waits_s.values()))


@both_methods
def test_the_key_allows_a_longer_wait(method: str) -> None:
    run = LinkedRun(method, "exchange.wait=1", bits=8).run()
    assert min(each.prompt_steps for each in run.stats) >= 20


@pytest.mark.parametrize("own", ["schedule=poisson", "topology.rate=2"])
def test_a_users_schedule_keeps_its_times(own: str) -> None:
    assert not any(LinkedRun("averaging=gossip", "exchange.wait=1", own).run().waits_s[0])


@both_methods
def test_the_others_go_on_waiting_for_each_other_without_a_slow_or_lost_peer(method: str) -> None:
    run = LinkedRun(method, "exchange.wait=0.15", steps_s=(1, 1, 1, 1, 3), bits=200)
    run.cluster.at(12, lambda: run.cluster.kill(3))
    run.run()
    assert run.stats[0].prompt_steps >= 20
    assert max(run.waits_s[0][-10:]) < 0.1


@both_methods
@settings(max_examples=4)
@given(
    steps_s=st.lists(st.floats(1, 1.4), min_size=2, max_size=5),
    bits=st.floats(20, 200),
    loss=st.sampled_from([0, 0.05]),
    pause_s=st.floats(0, 6),
)
def test_waits_stay_within_their_share(
    method: str, steps_s: list[float], bits: float, loss: float, pause_s: float
) -> None:
    run = LinkedRun(method, "exchange.wait=0.1", steps_s=steps_s, bits=bits, jitter=0)
    run.network.loss = loss
    run.cluster.at(10, lambda: run.cluster.pause(1))
    run.cluster.at(10 + pause_s, lambda: run.cluster.resume(1))
    waits = np.array(run.run().waits_s[0]) / steps_s[0]
    assert waits.max() < 0.2 + 1e-6
    assert waits.sum() < 1 + 0.1 * (len(waits) + len(steps_s))
