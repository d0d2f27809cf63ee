"""A wait of a command ends, or says what it waits for. Each test blocks until it has said so."""

import io
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from decent.errors import ConfigError
from decent.files import reminders
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, write_stored
from decent.inputs.host_list import parse_hosts
from decent.launcher import actors, departure, hosts, slurm
from decent.plan import machine
from decent.sweep.pool import Pool
from decent.system.locks import PathLock

PATIENCE_S = 60.0


@pytest.fixture(autouse=True)
def said(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    """The standard error, where reminders now come at once."""
    monkeypatch.setattr(reminders, "REMIND_S", 0.02)
    monkeypatch.setattr(reminders, "AGAIN_S", 0.02)
    stream = io.StringIO()
    monkeypatch.setattr(reminders, "sys", SimpleNamespace(stderr=stream))
    yield stream
    for thread in threading.enumerate():
        if thread.name == "reminder":
            thread.join(PATIENCE_S)
            assert not thread.is_alive()


def wait_for_text(said: io.StringIO, text: str, count: int = 1) -> None:
    end_s = time.perf_counter() + PATIENCE_S
    while said.getvalue().count(text) < count:
        assert time.perf_counter() < end_s, said.getvalue()
        time.sleep(0.01)


@contextmanager
def locked_during(folder: Path, call: Callable[[], object]) -> Iterator[None]:
    """Hold the lock of `folder` as another process does, and check that `call` waits for it."""
    with ThreadPoolExecutor() as threads:
        with closing(PathLock(folder)) as lock:
            assert lock.acquire(wait=False)
            result = threads.submit(call)
            yield
            assert not result.done()
        result.result(PATIENCE_S)


def write_program(file: Path, text: str) -> Path:
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)
    return file


def test_a_reminder_is_repeated_and_an_empty_one_is_left_out(said: io.StringIO) -> None:
    texts = iter(["", "one", "", "two"])
    with reminders.reminding(lambda: next(texts, "")):
        wait_for_text(said, "two")
    assert said.getvalue() == "one\ntwo\n"


def test_a_locked_folder_is_named(tmp_path: Path, said: io.StringIO) -> None:
    def write() -> None:
        with folder_lock(tmp_path, wait=True), closing(PathLock(tmp_path)) as other:
            assert not other.acquire(wait=False)

    with locked_during(tmp_path, write):
        wait_for_text(said, f"waiting for another process of decent that writes to {tmp_path}", 2)


def test_finish_explains_its_wait(tmp_path: Path, said: io.StringIO) -> None:
    with locked_during(tmp_path, lambda: departure.wait_for_end(tmp_path)):
        wait_for_text(said, f"merge and end. {departure.IF_STUCK}")


def test_leave_names_the_workers_that_are_still_there(tmp_path: Path, said: io.StringIO) -> None:
    def leave(worker: int) -> None:
        result = RunFolder(tmp_path).worker(worker).result
        result.parent.mkdir(parents=True)
        write_stored(result, {"ended": "left"})

    with closing(PathLock(tmp_path)) as lock, ThreadPoolExecutor() as threads:
        assert lock.acquire(wait=False)
        leave(1)
        result = threads.submit(departure.wait_until_left, tmp_path, [1, 2])
        try:
            wait_for_text(said, "waiting for worker 2 to complete a step and leave")
        finally:
            leave(2)
        result.result(PATIENCE_S)


def test_ssh_has_a_limit_for_its_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DECENT_SSH", str(write_program(tmp_path / "ssh", "exec sleep 600")))
    monkeypatch.setattr(hosts, "CONFIGURATION_S", 0.1)
    with pytest.raises(ConfigError, match="ssh -G one has not answered"):
        hosts.host_address("one")


SSH = f"""
case "$*" in
    -G*) ;;
    *" stuck "*) exec sleep 600 ;;
    *) echo {hosts.BEGINNING}; read token; read stop ;;
esac"""


@pytest.mark.real
def test_a_stuck_ssh_is_named_and_a_second_ctrl_c_ends_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: io.StringIO
) -> None:
    relay_output = hosts.relay_output

    def press_twice(running: Any, print_line: Any, stop: Any, **options: Any) -> Any:
        try:
            wait_for_text(said, "waiting for ssh to start decent at stuck. Check that `ssh stuck")
            stop(False)
            assert running["good:0"].wait(PATIENCE_S) == 0
            assert running["stuck:1"].poll() is None
        finally:
            stop(True)
        return relay_output(running, print_line, stop, **options)

    monkeypatch.setenv("DECENT_SSH", str(write_program(tmp_path / "ssh", SSH)))
    monkeypatch.setattr(hosts, "relay_output", press_twice)
    assert hosts.launch(parse_hosts("good,stuck"), [], said.write) == hosts.FAILED


def test_a_node_keeps_its_name_if_slurm_does_not_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unknown(*_: object) -> None:
        raise socket.gaierror

    write_program(tmp_path / "scontrol", "exec sleep 600")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    monkeypatch.setattr(slurm, "ANSWER_S", 0.1)
    assert slurm.first_node({"SLURM_STEP_NODELIST": "node[3-4]"}) == "node3"


@pytest.mark.skipif(not machine.FAST_PATHS, reason="no anonymous shared memory")
def test_the_check_of_shared_memory_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "READ_MEMORY", "import time; time.sleep(600)")
    monkeypatch.setattr(machine, "ANSWER_S", 0.1)
    finding = machine._check_shared_memory()
    assert "has not answered" in finding.found
    assert not finding.fails


class StuckTrial:
    cost = 1

    def __str__(self) -> str:
        return "lr=0.1, seed 2"


def wait_for_mark(trial: StuckTrial, out: Path) -> None:
    while not (out / "mark").exists():
        time.sleep(0.01)


@pytest.mark.real
def test_a_sweep_names_a_long_run(tmp_path: Path, said: io.StringIO) -> None:
    def tell(text: str) -> None:
        said.write(text)
        (tmp_path / "mark").touch()

    with closing(Pool(1, tmp_path, tmp_path, tell)) as pool:
        assert len([*pool.carry_out(wait_for_mark, [StuckTrial()])]) == 1
    assert said.getvalue().startswith("waiting for the run lr=0.1, seed 2. Ctrl-C stops")


def test_a_cluster_of_ray_that_does_not_answer_is_named(
    monkeypatch: pytest.MonkeyPatch, said: io.StringIO
) -> None:
    ray = SimpleNamespace(init=lambda **_: wait_for_text(said, "waiting for Ray's cluster"))
    monkeypatch.setitem(sys.modules, "ray", ray)
    assert actors._connect_to_ray() is ray


@pytest.mark.parametrize(("started", "text"), [({0, 1, 2}, ""), ({1}, "room for worker 0, 2. ")])
def test_workers_without_a_node_of_ray_are_named(started: set[int], text: str) -> None:
    def wait(calls: list[int], num_returns: int, timeout: float) -> tuple[list[int], list[int]]:
        return [*started], [each for each in calls if each not in started]

    made = [SimpleNamespace(answer=SimpleNamespace(remote=lambda k=k: k)) for k in range(3)]
    found = actors._describe_wait(SimpleNamespace(wait=wait), made)
    assert text in found
    assert bool(found) == bool(text)
