"""Which workers the supervisor ends, releases and restarts; tested without processes."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decent.files.writing import folder_lock
from decent.launcher.resume import RunRecord
from decent.launcher.supervisor import KEEP_S, Supervisor
from decent.system.fork_server import UNKNOWN
from launcher.jobs import config, locked_elsewhere


class Process(SimpleNamespace):
    """Replaces a worker's child process: it is alive, and may be suspended."""

    stopped = False

    def kill(self) -> None:
        self.killed = True

    def interrupt(self) -> None:
        self.interrupted = True


def supervisor(folder: Path, workers: int = 2, **settings: Any) -> Supervisor:
    """Return a supervisor of workers that train."""
    given = config(workers, **settings)
    made = Supervisor(given, folder, RunRecord.new(given, folder), 0.0)
    for each in made.processes:
        each.folder.path.mkdir(parents=True)
        each.status["state"] = "training"
        each.child = Process(pipe=Mock(closed=True))  # type: ignore[assignment]
    return made


@pytest.mark.parametrize(
    ("silent_s", "suspended", "merged", "ended"),
    [
        (1000, False, False, True),  # it missed the merge
        (1000, True, True, True),  # merged, and suspended since
        (1000, False, True, False),  # merged, and still busy
        (1, False, False, False),  # it has just reported
        (1, True, False, False),
    ],
)
@pytest.mark.parametrize("others", ["done", "dead"])
def test_a_silent_worker_is_ended_after_the_merge(
    tmp_path: Path, silent_s: float, suspended: bool, merged: bool, ended: bool, others: str
) -> None:
    """After all others have died, only a suspended worker is ended."""
    made = supervisor(tmp_path, runtime__dead_s=5)
    other, one = made.processes
    made._merged = {0, 1} if merged else {0}
    one.child.stopped = suspended  # type: ignore[misc]
    one.reported_s = time.perf_counter() - silent_s
    made._end_workers_that_missed_the_merge()
    assert not one.ended_because  # all others still run
    other.status["state"] = others
    made._end_workers_that_missed_the_merge()
    ended = ended and (suspended or others == "done")
    assert hasattr(one.child, "killed") == ended
    assert bool(one.ended_because) == ended


def test_a_worker_that_alone_was_asked_to_stop_is_released(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has saved its state; the supervisor waits in case the signal was meant for the run."""
    made, now_s = supervisor(tmp_path), 100.0
    monkeypatch.setattr(time, "perf_counter", lambda: now_s)
    made.processes[1].status["state"] = "kept"
    for later_s, sent in ((0, False), (KEEP_S / 2, False), (KEEP_S, False), (KEEP_S + 1, True)):
        now_s = 100.0 + later_s
        made._release_stopped_workers()
        assert [hasattr(each.child, "interrupted") for each in made.processes] == [False, sent]
    assert "only this worker" in made.processes[1].exit_reason(130).text


def test_a_worker_that_dies_after_the_merge_is_not_restarted(tmp_path: Path) -> None:
    """Its model is in the result, and it would be restarted too late."""
    made = supervisor(tmp_path, runtime__restarts=1)
    (tmp_path / "merged.safetensors").touch()
    made._handle_exit(made.processes[1], -9)
    assert made.processes[1].state == "dead"
    assert [fault["what"] for fault in made.faults] == ["killed by signal 9 (SIGKILL)"]


def test_an_unknown_exit_code(tmp_path: Path) -> None:
    """If the fork server has ended, a worker that has reported its result counts as done."""
    made = supervisor(tmp_path)
    made.processes[0].status["result"] = {"merged_among": [0]}
    for each in made.processes:
        made._handle_exit(each, UNKNOWN)
    assert [each.state for each in made.processes] == ["done", "dead"]
    assert [fault["worker"] for fault in made.faults] == [1]


def test_a_folder_belongs_to_one_run(tmp_path: Path) -> None:
    from decent.errors import ConfigError
    from decent.files.outputs import new_folder

    new = pytest.raises(ConfigError, match="still running")
    with locked_elsewhere(tmp_path), new, new_folder(tmp_path, "x"):
        pass
    with folder_lock(tmp_path), folder_lock(tmp_path):
        pass
    with folder_lock(tmp_path):
        (tmp_path / "config.toml").write_text("somebody was faster")
    with pytest.raises(ConfigError, match="not empty"), new_folder(tmp_path, "x"):
        pass
    assert (tmp_path / "config.toml").exists()
