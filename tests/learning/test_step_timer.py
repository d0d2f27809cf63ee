"""A task's least step time keeps workers on one schedule."""

from types import SimpleNamespace

import pytest

from decent.learning import step_timer


@pytest.mark.parametrize(
    ("least_s", "work_s", "ends_s"),
    [
        (10, {1: 1, 2: 1, 3: 1}, [10, 20, 30]),
        (10, {1: 25, 2: 1, 3: 1}, [25, 26, 30]),
        (10, {1: 1, 500: 1, 501: 1}, [10, 21, 31]),
        (10, {980: 1, 981: 1}, [11, 111]),
        (0, {1: 1, 2: 1}, [1, 2]),
    ],
    ids=["quick steps", "a delay", "skipped steps", "the end", "turned off"],
)
def test_steps_end_on_time(
    monkeypatch: pytest.MonkeyPatch, least_s: int, work_s: dict[int, int], ends_s: list[int]
) -> None:
    passed_s: list[float] = []
    clock = SimpleNamespace(perf_counter=lambda: sum(passed_s), sleep=passed_s.append)
    monkeypatch.setattr(step_timer, "time", clock)
    timer = step_timer.StepTimer(SimpleNamespace(least_step_s=least_s), 0, 1000)
    for step, end_s in zip(work_s, ends_s, strict=True):
        clock.sleep(work_s[step])
        timer.wait_after(step)
        assert clock.perf_counter() == end_s
