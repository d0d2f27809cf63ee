"""When a watchdog reports a hang. Statuses and times are made up."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from decent.dev.chaos.watchdog import RunStalled, Watchdog, describe_unfinished


def status(worker: int, state: str, step: int = 0) -> dict[str, Any]:
    return {"worker": worker, "state": state, "step": step}


def watch(watchdog: Watchdog, statuses_at: Callable[[int], list[dict[str, Any]]]) -> None:
    """Let it see the statuses of a hundred seconds."""
    for s in range(100):
        watchdog.check(statuses_at(s), float(s))


def test_workers_that_make_steps_do_not_hang() -> None:
    watchdog = Watchdog(10.0, 1000.0)
    watch(watchdog, lambda s: [status(0, "training", s), status(1, "training", s // 9)])


def test_a_worker_that_makes_no_step_hangs() -> None:
    watchdog = Watchdog(10.0, 1000.0)
    with pytest.raises(RunStalled, match="worker 1 has made no step for 11 s"):
        watch(watchdog, lambda s: [status(0, "training", s), status(1, "training", 7)])


def test_a_worker_may_wait_for_others_at_the_merge() -> None:
    watchdog = Watchdog(10.0, 1000.0)
    watch(watchdog, lambda s: [status(0, "training", s), status(1, "merging", 7)])


def test_a_merge_without_progress_hangs() -> None:
    watchdog = Watchdog(10.0, 1000.0)
    with pytest.raises(RunStalled, match="no worker has made progress"):
        watch(
            watchdog,
            lambda s: [status(0, "merging", 9), status(1, "merging", 9), status(2, "dead")],
        )


def test_workers_that_have_ended_do_not_hang() -> None:
    watchdog = Watchdog(10.0, 50.0)
    watch(watchdog, lambda s: [status(0, "done", 9), status(1, "dead")])


def test_a_run_that_takes_too_long_hangs() -> None:
    watchdog = Watchdog(10.0, 50.0)
    with pytest.raises(RunStalled, match="not ended after 51 s"):
        watch(watchdog, lambda s: [status(0, "training", s)])


def test_the_last_actions_of_unfinished_workers_are_described(tmp_path: Path) -> None:
    home = tmp_path / "workers/1"
    home.mkdir(parents=True)
    (home / "trace.jsonl").write_text('{"event": "request"}\n{"event": "skip", "peer": 0}\n')
    descriptions = describe_unfinished(
        tmp_path, [status(0, "done"), status(1, "merging", 9), status(2, "ready")]
    )
    assert descriptions == [
        'worker 1: merging at step 9; last line of its trace: {"event": "skip", "peer": 0}; of its '
        "log: no output",
        "worker 2: ready at step 0; last line of its trace: no output; of its log: no output",
    ]
