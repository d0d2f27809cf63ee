"""The shared memory, used by two real processes."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from decent.runtime.shared.ring import pack
from decent.runtime.shared.shared_state import SharedState

PATIENCE_S = 60
PRELUDE = """
import sys, time
from decent.runtime.shared.shared_state import SharedState
def say(word):
    print(word, flush=True)
"""


@contextmanager
def other(shared: SharedState, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run `code` in another process with the same memory; kill it at the end if necessary."""
    process = subprocess.Popen(
        [sys.executable, "-c", PRELUDE + code, str(shared.fd)],
        pass_fds=(shared.fd,), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        with process:
            yield process
            process.wait(PATIENCE_S)
    finally:
        process.kill()


def heard(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_memory_is_shared_through_its_descriptor() -> None:
    shared = SharedState(2, 1000, "float32")
    shared.state[:] = np.arange(2000).reshape(2, 1000)
    code = """
shared = SharedState(2, 1000, "float32", int(sys.argv[1]))
assert shared.state[1, 7] == 1007 and shared.steps == 3 and shared.stepped_s == 2.5
shared.state[1, 7] = -1
from decent.runtime.shared.ring import pack
assert shared.results.put(pack(shared.jobs.take() + 1))
shared.wake_step = 5.2
from decent.worker.context import Stats
shared.publish_counters(Stats(completed=1, skipped={"a": 1, "b": 2}).as_dict())
"""
    assert shared.jobs.put(pack(7))
    woken = [shared.count_step(at_s) for at_s in (0.5, 1.5, 2.5)]
    assert woken == [True, True, True]  # the communicator has not set wake_step
    with other(shared, code) as process:
        pass
    assert process.returncode == 0
    assert shared.state[1, 7] == -1
    assert shared.results.take() == 8
    assert shared.counters()["skipped"] == 3
    assert shared.counters()["completed"] == 1
    assert [shared.count_step(3.0) for _ in range(3)] == [False, False, True]


def test_a_communicator_that_is_never_woken() -> None:
    shared = SharedState(1, 1, "float64")
    shared.wake_step = float("inf")
    assert not shared.count_step(0.0)
    assert shared.wake_step > 2**61


def test_the_memory_disappears_with_its_last_process() -> None:
    shared = SharedState(1, 4, "float64")
    code = """
shared = SharedState(1, 4, "float64", int(sys.argv[1]))
say("here")
time.sleep(600)
"""
    with other(shared, code) as process:
        assert heard(process) == "here"
        process.send_signal(signal.SIGKILL)
    shared.state[0, 0] = 3.0  # ours is still there
    assert os.fstat(shared.fd).st_nlink == 0  # and it has no name that could remain
