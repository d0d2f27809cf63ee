"""Sites with private data keep in step, weigh by their samples, and wait for a missing one."""

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decent.worker import Worker
from decent.worker.lockstep import Lockstep
from decent.worker.progress import SLACK_TICKS
from decent.worker.wire import messages as m

from .linked import VALUES, LinkedRun

TICKS = 30
STRIDE = 1e-3
METHODS = ["all", "gossip", "local-sgd", "pairs"]


class Sites(LinkedRun):
    """Each site moves its own part of the model, in so many steps as `lengths` says."""

    def __init__(
        self, method: str, *words: str, lengths: Sequence[int], samples: Sequence[int] = (), **link
    ) -> None:
        link.setdefault("steps_s", [1] * len(lengths))
        super().__init__(f"averaging={method}", "work.data=private", *words, **link)
        self.start = self.workers[0].slots.array[0].copy()
        self.widest_gap = 0
        self.strides = [STRIDE] * len(lengths)
        self._lengths = lengths
        self._parts = np.array_split(np.arange(VALUES), len(lengths))
        for worker, length, size in zip(self.workers, lengths, samples or lengths, strict=True):
            site = m.Site(length, size, TICKS)
            worker.run_progress.training = m.Training(TICKS, data=1 + worker.me, site=site)

    def _step(self, worker: Worker) -> None:
        self._stepped_s[worker.me] = self.cluster.now_s
        tick = worker.run_progress.step
        if tick * self._lengths[worker.me] % TICKS < self._lengths[worker.me]:
            worker.slots.array[0, self._parts[worker.me]] += self.strides[worker.me]
        slowest = min(self.workers[each].run_progress.step for each in self.cluster.alive)
        self.widest_gap = max(self.widest_gap, tick - slowest)

    @property
    def shares(self) -> np.ndarray:
        """Each site's share of the merged model's movement."""
        moved = self.cluster.merges[0].result - self.start
        sums = np.array([moved[part].mean() for part in self._parts])
        return sums / sums.sum()

    @property
    def ticks(self) -> list[int]:
        return [each.run_progress.step for each in self.workers]


@pytest.mark.parametrize("method", METHODS)
@settings(max_examples=3)
@given(
    sites=st.lists(st.tuples(st.integers(5, TICKS), st.floats(0.2, 3)), min_size=2, max_size=3),
    bits=st.sampled_from([2, 200]),
)
def test_a_sites_share_follows_its_samples_and_not_its_speed(
    method: str, sites: list[tuple[int, float]], bits: float
) -> None:
    lengths, steps_s = zip(*sites, strict=True)
    run = Sites(method, lengths=lengths, steps_s=steps_s, bits=bits).run()
    assert run.ticks == [TICKS] * len(sites)
    assert run.widest_gap <= SLACK_TICKS
    assert run.shares == pytest.approx(np.divide(lengths, sum(lengths)), abs=0.05)


@pytest.mark.parametrize("method", ["all", "gossip", "local-sgd"])
def test_with_equal_steps_the_site_with_more_samples_counts_more(method: str) -> None:
    run = Sites(method, lengths=[TICKS, TICKS], samples=[300, 100]).run()
    assert run.shares == pytest.approx([0.75, 0.25], abs=0.05)


@pytest.mark.parametrize("method", METHODS)
def test_a_site_is_not_left_out_for_its_larger_steps(method: str) -> None:
    run = Sites(method, lengths=[TICKS] * 3)
    run.strides[2] *= 98
    assert run.run().shares == pytest.approx([0.01, 0.01, 0.98], abs=0.01)
    assert not any(each.left_out or each.suspect for each in run.stats)


@pytest.mark.parametrize("method", ["all", "gossip"])
@pytest.mark.parametrize(("bits", "waits"), [(100, True), (0.5, False)])
def test_a_tick_waits_only_for_short_exchanges(method: str, bits: float, waits: bool) -> None:
    run = Sites(method, lengths=[TICKS] * 3, bits=bits).run()
    assert (min(each.prompt_steps for each in run.stats) > 20) == waits


def test_ticks_stop_waiting_for_exchanges_that_take_longer_than_expected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Lockstep, "transfer_s", lambda *_: 0.0)
    run = Sites("gossip", lengths=[TICKS] * 2, bits=0.5).run()
    assert max(run.waits_s[0][:8]) > 1
    assert sum(run.waits_s[0][-15:]) < 2


@pytest.mark.parametrize("method", METHODS)
def test_the_others_wait_for_a_site_that_sleeps(method: str) -> None:
    run = Sites(method, lengths=[TICKS] * 3)
    run.cluster.at(10, lambda: run.cluster.pause(2))
    run.cluster.at(200, lambda: run.cluster.resume(2))
    run.run()
    assert run.widest_gap <= SLACK_TICKS
    assert run.shares == pytest.approx([1 / 3] * 3, abs=0.05)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("sites", [2, 6])
def test_the_run_fails_if_a_site_stays_away(method: str, sites: int) -> None:
    run = Sites(method, "work.missing_s=30", lengths=[TICKS] * sites)
    run.cluster.at(10, lambda: run.cluster.kill(1))
    run.cluster.run(500)
    assert not run.cluster.alive
    causes = {cause.partition(",")[0] for cause in run.cluster.down.values()}
    assert causes == {"killed", "worker 1 has been missing for 30 s"}
    assert max(run.ticks) <= run.ticks[1] + SLACK_TICKS * sites


def test_the_time_for_a_missing_site_begins_with_the_first_step() -> None:
    run = Sites("all", "work.missing_s=30", lengths=[TICKS] * 2, steps_s=[200, 200])
    run.workers[0].run_progress.training = m.Training(TICKS)  # as while its launcher waits
    run.cluster.at(10, lambda: run.cluster.kill(1))
    assert run.cluster.run(150).alive == [0]
    assert run.cluster.run(300).alive == []


@pytest.mark.parametrize("method", ["all", "gossip"])
@pytest.mark.parametrize("allowed", ["min_sites", "removed"])
def test_the_user_can_allow_fewer_sites(method: str, allowed: str) -> None:
    run = Sites(method, f"work.min_sites={2 if allowed == 'min_sites' else 0}", lengths=[TICKS] * 3)
    run.cluster.at(10, lambda: run.cluster.kill(2))
    if allowed == "removed":
        run.cluster.at(60, lambda: [each.peers.removed.add(2) for each in run.workers])
    assert run.run().ticks[:2] == [TICKS, TICKS]
