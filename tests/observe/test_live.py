"""The progress of a run: plain lines without a terminal, and a table with one."""

import io
import sys

import pytest
from rich.console import Console

from decent.observe.live import (
    SPARE_LINES,
    LiveView,
    SpeedMeter,
    describe_statuses,
    format_duration,
)
from observe.outcomes import statuses

NAMES = [str(i) for i in range(8)]


def console(terminal: bool = False, height: int = 30) -> Console:
    return Console(
        file=io.StringIO(), width=80, height=height, force_terminal=terminal, color_system=None
    )


def written(on: Console) -> str:
    text: str = on.file.getvalue()  # type: ignore[attr-defined]
    return text


def test_a_status_is_described() -> None:
    state, _, figures = describe_statuses(statuses()).partition(": ")
    assert state == "training"
    assert figures.split(", ") == [
        "8 workers",
        "steps 300–370 of 1000",
        "loss 0.41",
        "14 exchanges per worker",
        "3.2 MB sent",
    ]


def test_the_state_is_that_of_the_slowest_living_worker() -> None:
    now = statuses(state="done")
    now[0]["state"], now[1]["state"] = "dead", "merging"
    assert describe_statuses(now).startswith("merging: 8 workers, 1 dead, steps 310–370")
    assert describe_statuses(statuses(3, state="dead")) == "dead: 3 workers, 3 dead"


@pytest.mark.parametrize("given", [[], [{"worker": 0}], [{"worker": 0, "loss": float("nan")}]])
def test_a_status_may_be_incomplete(given: list[dict[str, float]]) -> None:
    assert describe_statuses(given).startswith("starting: ")
    with LiveView(console(True), "a run", NAMES) as live:
        live(given)


def test_plain_lines_come_when_due_and_when_the_state_changes() -> None:
    now_s = 0.0
    on = console()
    with LiveView(on, "digits", NAMES, clock=lambda: now_s) as plain:
        for tenth in range(70):
            now_s = tenth / 10
            plain(statuses(step=tenth, state="training" if tenth < 65 else "merging"))
    states = [line.split(":")[0] for line in written(on).splitlines()]
    assert states == ["training", "training", "merging", "merging"]


def test_a_log_gets_a_line_every_few_minutes() -> None:
    now_s = 0
    on = console()
    with LiveView(on, "digits", NAMES, clock=lambda: now_s) as plain:
        for now_s in range(0, 3600, 3):
            plain(statuses(1, step=now_s))
    assert 12 <= len(written(on).splitlines()) <= 20


def test_without_a_status_there_is_no_line() -> None:
    on = console()
    with LiveView(on, "digits", NAMES):
        pass
    assert written(on) == ""


def test_the_table_has_a_bar_for_each_worker() -> None:
    on = console(True)
    on.print(LiveView(on, "digits", NAMES).render(statuses()))
    text = written(on)
    assert text.count("━") > 8 * 3
    assert "370/1000" in text
    assert max(map(len, text.splitlines())) <= 80


def test_only_workers_with_a_status_have_a_row() -> None:
    on = console(True, height=40)
    with LiveView(on, "digits", [f"place-{i}" for i in range(128)]) as live:
        pass
    assert "starting" in written(on)
    assert "place-" not in written(on)
    on.print(live.render([{"worker": 7}]))
    assert "place-7" in written(on)
    assert written(on).count("place-") == 1


def test_more_workers_than_lines_are_counted() -> None:
    on = console(True, height=24)
    names = [str(i) for i in range(40)]
    on.print(LiveView(on, "digits", names).render(statuses(40)))
    assert f"… and {40 - (24 - SPARE_LINES)} more" in written(on)
    assert len(written(on).splitlines()) < 24


def test_a_long_invitation_stays_one_line() -> None:
    on = console(True)
    line = f"  decent join {'x' * 100}\n"
    with LiveView(on, "digits", NAMES):
        print(line, file=sys.stderr)
    assert line in written(on)


def interrupted(live: LiveView) -> None:
    with live:
        live(statuses())
        raise KeyboardInterrupt


def test_the_cursor_comes_back_however_it_ends() -> None:
    on = console(True)
    with pytest.raises(KeyboardInterrupt):
        interrupted(LiveView(on, "digits", NAMES))
    hidden, shown = (written(on).rfind(code) for code in ("\x1b[?25l", "\x1b[?25h"))
    assert 0 <= hidden < shown


def test_speed_and_remaining_time() -> None:
    """The mean of all who train; the slowest says when it is over."""
    now_s = 0.0
    speed = SpeedMeter(lambda: now_s)
    for second in range(30):
        now_s = float(second)
        told = speed(
            [
                {"worker": 0, "state": "training", "step": 20 * second, "steps": 1000},
                {"worker": 1, "state": "training", "step": 10 * second, "steps": 1000},
                {"worker": 2, "state": "dead", "step": 5, "steps": 1000},
            ]
        )
        assert second or told == ""
    assert told == "15 steps/s per worker, 0:01:11 left"
    assert speed(statuses(state="merging")) == ""


@pytest.mark.parametrize("step_s", [3, 25, 80])
def test_the_speed_of_slow_steps(step_s: int) -> None:
    """It is known after two steps, and stays the same between steps."""
    now_s = 0.0
    speed = SpeedMeter(lambda: now_s)
    for second in range(6 * step_s):
        now_s = float(second)
        step = second // step_s
        told = speed([{"worker": 0, "state": "training", "step": step, "steps": 100}])
        if second >= 2 * step_s:
            rate, _, left = told.partition(" steps/s per worker, ")
            assert float(rate) == pytest.approx(1 / step_s, rel=0.01)
            assert left == f"{format_duration((100 - step) * step_s)} left"


def test_speed_with_little_information() -> None:
    now_s = 0.0
    speed = SpeedMeter(lambda: now_s)
    assert speed([]) == ""
    for second in range(5):
        now_s = float(second)
        told = speed([{"worker": 0, "state": "training", "step": 2 * second}, {"worker": 1}])
    assert told == "2 steps/s per worker"
    now_s = 1000.0
    assert speed([{"worker": 7, "state": "training"}]) == ""


def test_steps_of_a_neighbour_are_not_speed() -> None:
    """A worker that joins later begins at the step of a neighbour."""
    now_s = 0.0
    speed = SpeedMeter(lambda: now_s)
    for second in range(8):
        now_s = float(second)
        step = 500 + 3 * second if second > 1 else 0
        told = speed([{"worker": 1, "state": "training", "step": step}])
    assert told == "3 steps/s per worker"


@pytest.mark.parametrize("resumed_at", [5, 10, 20])
def test_the_speed_is_measured_again_after_a_restart(resumed_at: int) -> None:
    now_s = 0.0
    speed = SpeedMeter(lambda: now_s)
    for step in [10, 20, 30, resumed_at, resumed_at + 2, resumed_at + 4]:
        now_s += 1
        told = speed([{"worker": 0, "state": "training", "step": step}])
    assert told == "2 steps/s per worker"


@pytest.mark.parametrize("terminal", [False, True])
def test_an_error_in_the_view_is_reported_once_and_not_raised(terminal: bool) -> None:
    on = console(terminal)
    with LiveView(on, "digits", NAMES) as live:
        live(statuses(loss="not a number"))
        live(statuses(loss="not a number"))
        live(statuses(state="merging"))
    assert written(on).count("warning: the progress cannot be shown (TypeError") == 1
    assert "merging: 8 workers" in written(on)


def test_the_distance_between_peers_is_shown() -> None:
    assert describe_statuses(statuses(2, last_distance=0.25)).endswith(
        "MB sent, distance between peers 0.25"
    )
    assert "distance" not in describe_statuses(statuses(2, last_distance=0.0))


def test_the_time_is_shown_before_the_first_status() -> None:
    on = console(True)
    live = LiveView(on, "digits", NAMES)
    live._start_s -= 3661.0
    on.print(live._live.get_renderable())
    assert "· 1:01:01" in written(on)
    assert "starting" in written(on)


def test_a_simulation_in_events_has_a_line_of_its_own() -> None:
    now = {"worker": 0, "state": "training", "time": 12.0, "end": 400, "step": 12}
    now |= {"events": 1_234_567, "events_per_s": 340_000.0, "loss": 0.314, "measures": {"far": 0.2}}
    told = "time 12 of 400: 1.23 M events, 340 k/s, loss 0.314, far 0.2"
    assert describe_statuses([now]) == told
    on = console(True)
    on.print(LiveView(on, "ridge").render([now]))
    assert "12/400" in written(on)


def test_a_long_mean_shows_its_progress() -> None:
    statuses = [
        {"worker": 0, "state": "merging", "mean_share": 0.6, "mean_left_s": 40.0},
        {"worker": 1, "state": "merging", "mean_share": 0.5, "mean_left_s": 75.0},
    ]
    assert describe_statuses(statuses, 2).endswith("mean of all models: 50 %, 0:01:15 left")
