"""A silent peer whose process runs on this machine is busy, and not dead. Time is virtual."""

import math
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decent.runtime.communicator.connections import BUSY_S, Connections
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.worker import Limits
from tests.worker.test_exchanges import acquainted

LIMITS = Limits()
AT_ONCE = pytest.approx(LIMITS.silent_s, abs=1.0)


@pytest.fixture
def pid() -> Iterator[int]:
    """A process that stands for the communicator of worker 1."""
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process.pid
        process.kill()


def silent_after_s(folder: Path, pid: int, here: tuple[int, ...] = ()) -> float:
    """Return the time when worker 0 takes worker 1 for silent, of which it hears nothing."""
    worker, _ = acquainted(limits=LIMITS)
    endpoints = Endpoints(folder)
    endpoints.publish(1, Endpoint(pid=pid))
    settings = SimpleNamespace(limits=LIMITS)
    spec: Any = SimpleNamespace(settings=settings, me=0, here=here, announced="")
    spec.encrypt = False
    connections = Connections(spec, Mock(), endpoints, Endpoint("tcp://127.0.0.1:5555"))
    for beat in range(1, 1000):
        now_s = beat * LIMITS.beat_s
        worker.poll(now_s)
        if worker.peers[1].state != "alive":
            return now_s
        for finding in connections.check(worker, now_s):
            finding.deliver_to(worker)
    return math.inf


def test_a_peer_that_runs_here_is_waited_for_but_not_for_ever(tmp_path: Path, pid: int) -> None:
    assert BUSY_S < silent_after_s(tmp_path, pid) < BUSY_S + 2 * LIMITS.silent_s


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_a_stopped_or_killed_peer_is_not_busy(tmp_path: Path, pid: int, number: int) -> None:
    os.kill(pid, number)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    assert silent_after_s(tmp_path, pid) == AT_ONCE


def test_the_process_number_of_another_machine_means_nothing(tmp_path: Path, pid: int) -> None:
    assert silent_after_s(tmp_path, pid, here=(0,)) == AT_ONCE


def test_a_link_through_a_proxy_may_be_cut(tmp_path: Path, pid: int) -> None:
    Endpoints(tmp_path).publish_proxy("tcp://127.0.0.1:5556")
    assert silent_after_s(tmp_path, pid) == AT_ONCE
