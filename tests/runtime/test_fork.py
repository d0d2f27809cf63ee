"""Copies of a process: what they inherit, how they end, and communicators that run in them."""

import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from decent.files import streams
from decent.process import communicator_main
from decent.system import helper
from decent.system.helper import Fork
from decent.topology import family
from tests.runtime.nodes import Node, ready, settle, train, until

PATIENCE_S = 60.0


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.fixture
def pipe() -> tuple[int, int]:
    return os.pipe()


def test_a_fork_has_only_the_descriptor_that_it_was_given(pipe: tuple[int, int]) -> None:
    reader, writer = pipe

    def list_descriptors() -> None:
        os.write(writer, " ".join(os.listdir("/proc/self/fd")).encode())

    fork = Fork(list_descriptors, writer)
    assert fork.wait(PATIENCE_S) == 0
    found = {int(each) for each in os.read(reader, 1 << 16).split()}
    assert found - {writer} <= {0, 1, 2, 3}  # 3 is the listed folder itself
    os.close(reader)
    os.close(writer)


def test_a_fork_has_an_exit_code(capfd: pytest.CaptureFixture[str]) -> None:
    def fail() -> None:
        sys.stderr = streams.open_text(2)  # as in a worker; pytest has replaced it
        raise ValueError("for this test")

    assert Fork(fail, 2).wait(PATIENCE_S) == 1
    assert "ValueError: for this test" in capfd.readouterr().err


def test_a_fork_can_be_killed() -> None:
    fork = Fork(partial(time.sleep, PATIENCE_S), 2)
    assert fork.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        fork.wait(0.05)
    fork.kill()
    assert fork.wait(PATIENCE_S) == -signal.SIGKILL
    fork.kill()  # has no effect any more


def test_communicators_in_forks_exchange_like_others(tmp_path: Path) -> None:
    """One of them is a fork, and the other one a new interpreter."""
    topology = family("line", 2)
    helper.fork_early(communicator_main.main)
    nodes = []
    try:
        for me in range(2):
            nodes.append(Node(me, topology, np.full(1000, float(me), np.float32), tmp_path))
        assert [type(node.process) for node in nodes] == [Fork, subprocess.Popen]
        ready(nodes)
        train(nodes, 50, 0.01)
        settle(nodes)
        assert nodes[0].x.mean() + nodes[1].x.mean() == pytest.approx(1.0)
        assert nodes[0].close()["completed"]
        assert nodes[0].process.wait(PATIENCE_S) == 0
    finally:
        for node in nodes:
            node.discard()


TRAINING = """
import os, subprocess, sys, time
from decent.process import communicator_main
from decent.system import helper
helper.fork_early(communicator_main.main)
subprocess.Popen(["sleep", "60"], close_fds=False)  # may hold the channel open
print(helper._forks[os.getpid()][0].pid, flush=True)
time.sleep(60)
"""


def test_a_waiting_fork_ends_when_its_training_process_is_killed() -> None:
    with subprocess.Popen([sys.executable, "-c", TRAINING], stdout=subprocess.PIPE) as training:
        assert training.stdout is not None
        fork = int(training.stdout.readline())
        assert alive(fork)
        training.kill()
        until(lambda: not alive(fork), "the fork ends")
