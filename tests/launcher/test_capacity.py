"""Many workers on one machine: refused if they have no room, and started if they have."""

import threading
from multiprocessing import Pipe
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.config import Config, RuntimeTable
from decent.errors import ConfigError
from decent.launcher.capacity import check_capacity, memory_mb, open_files, startup_time_s
from decent.process.reports import send_status
from decent.system import resources
from decent.topology import family
from decent.topology.links import with_links
from decent.transport import configured


def test_memory_and_open_files_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "free_mb", lambda: float(memory_mb(10)))
    check_capacity(10, neighbours=2)
    with pytest.raises(ConfigError, match="GB of memory"):
        check_capacity(11, neighbours=2)
    check_capacity(11, neighbours=0, apart=True)
    monkeypatch.setattr(resources, "free_mb", lambda: 0.0)  # unknown
    check_capacity(11, neighbours=2)
    allowed = open_files(10, neighbours=2)
    monkeypatch.setattr("resource.getrlimit", lambda _: (allowed, allowed))
    check_capacity(10, neighbours=2)
    with pytest.raises(ConfigError, match="ulimit -n"):
        check_capacity(10, neighbours=allowed)


def test_launch_and_plan_refuse_thousands_of_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    monkeypatch.setattr(resources, "free_mb", lambda: 16_000.0)
    for command in (["launch"], ["plan", "--check"]):
        assert decent(*command, "-n", "5000", "train.py").exit_code in (1, 2)
    assert {path.name for path in tmp_path.iterdir()} == {"train.py"}


def test_looking_at_thousands_of_workers_is_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """For each worker, all are asked whether they are on this machine."""
    ring = family("ring", 5000)
    looked_at: list[str] = []
    monkeypatch.setattr(configured, "is_local", lambda address: not looked_at.append(address))
    config = Config(runtime=RuntimeTable(encrypt=False))
    for worker in range(ring.n):
        configured.find_key_file(config, ring, worker)
    assert len(looked_at) == ring.n
    assert len(with_links(ring).links or ()) == len(ring.edges)


def test_the_last_of_many_workers_has_more_time_to_start() -> None:
    assert startup_time_s(1) == 0
    assert startup_time_s(64) > startup_time_s(8) > 0


def test_a_worker_that_is_ready_waits_until_the_supervisor_reads() -> None:
    """The supervisor may start further workers for a minute, and reads nothing meanwhile."""
    ours, theirs = Pipe()
    for step in range(10_000):
        send_status(theirs, {"state": "starting", "step": step})
    sender = threading.Thread(target=send_status, args=(theirs, {"state": "ready"}))
    sender.start()
    states = [ours.recv()["state"]]
    while states[-1] != "ready":
        assert ours.poll(10)
        states.append(ours.recv()["state"])
    sender.join()
    assert len(states) < 10_000
