"""The progress of networks that are trained a few at a time."""

import io
import re
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from rich.console import Console

from decent.experts.launch.live import TrainingSpeedMeter, TrainingsView, describe_trainings
from decent.observe.live import progress_line


def trainings(second: float, count: int, places: int, steps: int, rate: float) -> list[Any]:
    """The statuses of `count` networks at this time, if `places` are trained at a time."""
    needed_s = steps / rate
    statuses = []
    for k in range(count):
        step = int(rate * (second - k // places * needed_s))
        state = "waiting" if step < 0 else "done" if step >= steps else "training"
        status = {"name": f"expert_{k}", "state": state, "step": min(max(step, 0), steps)}
        statuses.append(status | {"steps": steps})
    return statuses


@given(
    count=st.integers(1, 9), places=st.integers(1, 4), rate=st.floats(20, 900), part=st.floats(0, 1)
)
def test_the_remaining_time_includes_networks_that_wait(
    count: int, places: int, rate: float, part: float
) -> None:
    steps = 20_000
    rounds = -(-count // places)
    end_s = rounds * steps / rate
    now_s = 2 + part * (end_s - 5)
    assume(now_s % (steps / rate) > 3)  # the present networks have trained for a while
    pace = TrainingSpeedMeter(lambda: now_s)
    last_s = now_s
    for back_s in (2.0, 1.0, 0.0):
        now_s = last_s - back_s
        text = pace(trainings(now_s, count, places, steps, rate))
    found = re.search(r"(\d+):(\d+):(\d+) left", text)
    assert found is not None
    hours, minutes, seconds = map(int, found.groups())
    assert 3600 * hours + 60 * minutes + seconds == pytest.approx(end_s - now_s, rel=0.1, abs=3)


def test_the_speed_of_the_common_model_is_not_taken_for_that_of_the_experts() -> None:
    now_s = 0
    pace = TrainingSpeedMeter(lambda: now_s)
    common: Any = {"name": "common", "state": "training", "steps": 100}
    for now_s in range(1, 11):
        text = pace([common | {"step": 2 * now_s}, *trainings(-1, 4, 2, 1000, 50)])
    assert text.endswith("0:00:40 left for the common model")
    for now_s in range(51, 61):
        text = pace([common | {"state": "done"}, *trainings(now_s - 50, 4, 2, 1000, 50)])
    assert text.endswith("0:00:30 left")


def test_trainings_are_described() -> None:
    now = [
        {"name": "expert_0", "state": "done", "step": 900, "steps": 900, "loss": 0.5},
        {"name": "expert_1", "state": "training", "step": 300, "steps": 900, "loss": 0.7},
        {"name": "expert_2", "state": "waiting", "step": 0, "steps": 900},
    ]
    assert describe_trainings(now) == (
        "training: 3 networks, 1 waiting, 1 done, steps 0–300 of 900, loss 0.7"
    )
    assert describe_trainings(now[1:2]) == "training: expert_1, step 300 of 900, loss 0.7"
    assert describe_trainings(now[:1]) == "done: expert_0"
    assert describe_trainings([]) == "starting"
    on = Console(file=io.StringIO(), width=80, force_terminal=True, color_system=None)
    on.print(TrainingsView(on, "experts").render(now))
    assert "300/900" in on.file.getvalue()  # type: ignore[attr-defined]


def test_a_log_of_a_long_training_stays_short() -> None:
    now_s = 0.0
    on = Console(file=io.StringIO(), width=80)
    with TrainingsView(on, "experts", clock=lambda: now_s) as view:
        for second in range(0, 36_000, 2):
            now_s = float(second)
            view(trainings(now_s, 3, 1, 1_200_000, 100))
    lines = on.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert 100 < len(lines) < 150


def test_progress_in_a_log_comes_now_and_then_and_other_texts_at_once() -> None:
    now_s = 0.0
    on = Console(file=io.StringIO(), width=80)
    with progress_line(on, clock=lambda: now_s) as tell:
        for done in range(10_000):
            now_s = done / 10
            tell(f"reading photos: {done * 64:,} of 640,000 images")
        tell("clustering")
        tell("skipped 3 of 640,000 images", lasting=True)
        tell("skipped 4 of 640,000 images", lasting=True)
    lines = on.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert lines[0] == "reading photos: 0 of 640,000 images"
    assert lines[-3:] == [
        "clustering", "skipped 3 of 640,000 images", "skipped 4 of 640,000 images"
    ]  # fmt: skip
    assert 5 < len(lines) < 25
