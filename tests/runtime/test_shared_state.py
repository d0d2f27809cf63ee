"""The shared memory and its locks, used by two real processes."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Thread

import numpy as np
import pytest

from decent.runtime.shared.locks import ChunkLock, TrainingLock
from decent.runtime.shared.shared_state import SharedState
from decent.worker.deferred import ParametersLocked

PATIENCE_S = 60
PRELUDE = """
import sys, time
from decent.runtime.shared.locks import ChunkLock, TrainingLock
from decent.runtime.shared.shared_state import SharedState
from decent.worker.deferred import ParametersLocked
class Patient(ChunkLock):     # tries again until it gets the lock
    def __enter__(self):
        while True:
            try:
                return super().__enter__()
            except ParametersLocked:
                pass
shared = SharedState(1, 4, "float64", int(sys.argv[1]))
count = shared.state[0]
def say(word):
    print(word, flush=True)
"""
BUMP = """
def bump(slot=0):
    seen = count[slot]
    for _ in range(20): pass     # so that the other process can interfere
    count[slot] = seen + 1
"""


@contextmanager
def other(shared: SharedState, code: str) -> Iterator[subprocess.Popen[str]]:
    """Run `code` in another process with the same memory; kill it at the end if necessary."""
    process = subprocess.Popen(
        [sys.executable, "-c", PRELUDE + BUMP + code, str(shared.fd)],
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


def bump(shared: SharedState) -> None:
    seen = shared.state[0, 0]
    for _ in range(20):
        pass
    shared.state[0, 0] = seen + 1


def test_memory_is_shared_through_its_descriptor() -> None:
    shared = SharedState(2, 1000, "float32")
    shared.state[:] = np.arange(2000).reshape(2, 1000)
    code = """
shared = SharedState(2, 1000, "float32", int(sys.argv[1]))
assert shared.state[1, 7] == 1007 and shared.steps == 3 and shared.stepped_s == 2.5
shared.state[1, 7] = -1
shared.residual[:] = 0.5, 0.25
shared.wake_step = 5.2
from decent.worker.context import Stats
shared.publish_counters(Stats(completed=1, skipped={"a": 1, "b": 2}).as_dict())
"""
    woken = [shared.count_step(at_s) for at_s in (0.5, 1.5, 2.5)]
    assert woken == [True, True, True]  # the communicator has not set wake_step
    with other(shared, code) as process:
        pass
    assert process.returncode == 0
    assert shared.state[1, 7] == -1
    assert shared.residual.tolist() == [0.5, 0.25]
    assert shared.counters()["skipped"] == 3
    assert shared.counters()["completed"] == 1
    assert [shared.count_step(3.0) for _ in range(3)] == [False, False, True]


def test_step_sums_are_shared_too() -> None:
    shared = SharedState(1, 3, "float32", measured_chunks=600)
    shared.state[:], shared.step_sums[:] = 7.0, np.arange(1200.0).reshape(600, 2)
    code = """
shared = SharedState(1, 3, "float32", int(sys.argv[1]), 600)
assert shared.state.tolist() == [[7, 7, 7]] and shared.step_sums[599].tolist() == [1198, 1199]
"""
    with other(shared, code) as process:
        pass
    assert process.returncode == 0
    assert SharedState(1, 3, "float32").step_sums.shape == (0, 2)


def test_a_communicator_that_is_never_woken() -> None:
    shared = SharedState(1, 1, "float64")
    shared.wake_step = float("inf")
    assert not shared.count_step(0.0)
    assert shared.wake_step > 2**61


def test_the_memory_disappears_with_its_last_process() -> None:
    shared = SharedState(1, 4, "float64")
    with other(shared, "say('here'); time.sleep(600)") as process:
        assert heard(process) == "here"
        process.send_signal(signal.SIGKILL)
    shared.state[0, 0] = 3.0  # ours is still there
    assert os.fstat(shared.fd).st_nlink == 0  # and it has no name that could remain


@pytest.mark.parametrize("order", ["chunk and optimizer", "optimizer and chunk"])
def test_the_locks_exclude_each_other(order: str) -> None:
    turns = 3000
    shared = SharedState(1, 4, "float64")
    optimizer = f"""
lock = TrainingLock(shared.fd)
say('ready'); sys.stdin.readline()
for _ in range({turns}):
    with lock: bump()
"""
    chunk = f"""
lock = Patient(shared.fd)
say('ready'); sys.stdin.readline()
for _ in range({turns}):
    with lock:
        bump()
"""
    ours_is_chunk = order.startswith("chunk")
    with other(shared, optimizer if ours_is_chunk else chunk) as process:
        assert heard(process) == "ready"
        assert process.stdin is not None
        process.stdin.write("go\n")
        process.stdin.flush()
        if ours_is_chunk:
            lock, had = ChunkLock(shared.fd), 0
            while had < turns:
                with suppress(ParametersLocked), lock, lock:  # it may be nested
                    bump(shared)
                    had += 1
        else:
            training_lock = TrainingLock(shared.fd)
            for _ in range(turns):
                with training_lock:
                    bump(shared)
            assert len(training_lock.waits.latest_s) == turns
    assert process.returncode == 0
    assert shared.state[0, 0] == 2 * turns


def test_without_locks_updates_are_lost() -> None:
    """This shows that the test above can fail."""
    turns = 20_000
    shared = SharedState(1, 4, "float64")
    code = f"say('ready'); sys.stdin.readline()\nfor _ in range({turns}): bump()"
    for _ in range(20):
        shared.state[:] = 0
        with other(shared, code) as process:
            assert heard(process) == "ready"
            assert process.stdin is not None
            process.stdin.write("go\n")
            process.stdin.flush()
            for _ in range(turns):
                bump(shared)
        if shared.state[0, 0] < 2 * turns:
            return
    pytest.fail("two processes without locks lost no update in 20 attempts")


@pytest.mark.parametrize(
    "holds", ["TrainingLock(shared.fd).__enter__()", "Patient(shared.fd).__enter__()"]
)
def test_the_kernel_releases_the_lock_of_a_killed_process(holds: str) -> None:
    shared = SharedState(1, 4, "float64")
    with other(shared, f"{holds}; say('held'); time.sleep(600)") as process:
        assert heard(process) == "held"
        with other(shared, "Patient(shared.fd).__enter__(); say('mine')") as waiting:
            time.sleep(0.2)
            assert waiting.poll() is None  # it has to wait
            process.send_signal(signal.SIGKILL)
            assert heard(waiting) == "mine"
    with TrainingLock(shared.fd):
        pass


def test_training_waits_for_one_or_two_chunks_at_most() -> None:
    """The communicator works on one chunk after another without a break. The test counts the chunks
    that it begins while training waits, and trains until the communicator has done 100 of them."""
    shared = SharedState(1, 4, "float64")
    code = """
lock = Patient(shared.fd)
say('ready')
while count[1] == 0:
    with lock:
        count[0] += 1
        time.sleep(0.002)
"""
    with other(shared, code) as process:
        assert heard(process) == "ready"
        while shared.state[0, 0] < 10:
            time.sleep(0.001)
        lock, passed = TrainingLock(shared.fd), []
        deadline = time.perf_counter() + PATIENCE_S
        while len(passed) < 100 or (shared.state[0, 0] <= 100 and time.perf_counter() < deadline):
            before = shared.state[0, 0]
            with lock:
                passed.append(shared.state[0, 0] - before)
            time.sleep(0.001)
        shared.state[0, 1] = 1
    # one chunk is in progress when training arrives, and one may have passed the turnstile before;
    # on a busy machine, this process may be paused between counting and waiting
    assert sorted(passed)[len(passed) * 4 // 5] <= 2
    assert shared.state[0, 0] > 100  # the communicator could work in between


def test_the_lock_is_released_after_an_error() -> None:
    seen: list[str] = []

    class Turn:
        def __enter__(self) -> None:
            seen.append("in")

        def __exit__(self, *_: object) -> None:
            seen.append("out")

    shared = SharedState(1, 4, "float64")
    with pytest.raises(ArithmeticError), TrainingLock(shared.fd, Turn()):
        raise ArithmeticError
    assert seen == ["in", "out"]
    with other(shared, "Patient(shared.fd).__enter__()") as process:
        pass
    assert process.returncode == 0


def test_an_interrupt_does_not_leave_the_lock_taken() -> None:
    """It may arrive after the lock was taken and before the `with` block begins."""
    lock, seen = TrainingLock(SharedState(1, 4, "float64").fd), list[str]()
    lock.__enter__()

    def other_thread() -> None:
        with lock:
            seen.append("other")

    other = Thread(target=other_thread, daemon=True)
    other.start()
    with lock:
        assert seen == []
    other.join(PATIENCE_S)
    assert seen == ["other"]


def test_a_long_run_keeps_the_latest_waits_and_the_longest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("decent.runtime.shared.locks.MAX_WAITS", 5)
    training_lock = TrainingLock(SharedState(1, 1, "float32").fd)
    for _ in range(20):
        with training_lock:
            pass
    assert len(training_lock.waits.latest_s) == 5
    assert training_lock.waits.longest_s >= max(training_lock.waits.latest_s)
    waits_ms = training_lock.waits.summary_ms()
    assert waits_ms["median"] == pytest.approx(1e3 * sorted(training_lock.waits.latest_s)[2])
    assert waits_ms["max"] == 1e3 * training_lock.waits.longest_s


def test_the_communicator_does_not_wait_for_long() -> None:
    shared = SharedState(1, 4, "float64")
    lock = ChunkLock(shared.fd)
    code = "TrainingLock(shared.fd).__enter__(); say('held'); sys.stdin.readline()"
    with other(shared, code) as process:
        assert heard(process) == "held"
        for _ in range(3):
            with pytest.raises(ParametersLocked), lock:
                pass
        assert process.stdin is not None
        process.stdin.write("go\n")
        process.stdin.flush()
    with lock, lock:
        pass
