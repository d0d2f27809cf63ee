"""Workers behind real routers that accept no incoming connections."""

import subprocess
import sys
import time
from pathlib import Path

import pytest
from system.machines import PORTABLE

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from launcher.averaging import (
    Probe,
    check_one_model,
    hears,
    options_for,
    until,
    with_the_default,
)
from launcher.homes import PUBLIC, Homes, router_address
from launcher.jobs import PATIENCE_S

pytestmark = [pytest.mark.real, pytest.mark.long]
DECENT = [sys.executable, "-m", "decent"]
ENVIRONMENT = {"DECENT_TOKEN": "for these tests", "OMP_NUM_THREADS": "1"}
PORT = 29400
DEAD_S = 8.0
SETTINGS = ["topology.name=complete", "runtime.start_s=150"]
Process = subprocess.Popen[bytes]


class Run:
    """Three workers in `homes` that train a `Probe`. Each has a run folder of its own."""

    def __init__(self, homes: Homes, folder: Path, averaging: str, *settings: str) -> None:
        self._homes = homes
        self._folder = folder
        self._averaging = averaging
        self._settings = [word for each in (*SETTINGS, *settings) for word in ("--set", each)]
        self._probe = Probe(folder, 3)
        self._workers: list[Process] = []

    def start_worker(self, host: str, *options: str) -> None:
        """Start the next worker on a host."""
        place = len(self._workers)
        command = [*DECENT, "worker", "--rendezvous", f"{PUBLIC}:{PORT}", "--place", f"{place}"]
        command += ["-n", "3", "-o", f"run{place}", *options_for(self._averaging)]
        command += [*self._settings, *options, *self._probe.command]
        self._workers.append(self._homes.start(host, command, self._folder, **ENVIRONMENT))

    def start_relay(self) -> Process:
        return self._homes.start("pub", [*DECENT, "relay"], self._folder, **ENVIRONMENT)

    def learn_from_each_other(self) -> None:
        self._probe.learn_from_each_other(*self._workers)

    def merge(self) -> None:
        """End the training, and check that all workers were merged into the same model."""
        self._probe.stop()
        for process in self._workers:
            assert process.wait(PATIENCE_S) == 0, (self._folder / "pub.log").read_text()
        check_one_model(self._averaging, self._folder.glob("run[0-2]"), 3)

    def relayed(self) -> list[list[int]]:
        """Return for each worker the peers that it has reached through a relay."""
        files = [RunFolder(self._folder / f"run{me}").worker(me).result for me in range(3)]
        return [read_json(file)["stats"]["relayed"] for file in files]

    def trace(self, me: int) -> str:
        return RunFolder(self._folder / f"run{me}").worker(me).trace.read_text()


def test_two_homes_and_a_public_host(
    three: Homes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In pairs, and without the fast paths of Linux. The other tests here have the defaults."""
    for name, value in PORTABLE.items():
        monkeypatch.setenv(name, value)
    run = Run(three, tmp_path, "pairs")
    for host in ("pub", "1", "2"):
        run.start_worker(host)
    run.learn_from_each_other()
    run.merge()
    assert run.relayed() == [[], [2], [1]]


@with_the_default
def test_a_relay_that_restarts_loses_nobody(three: Homes, tmp_path: Path, averaging: str) -> None:
    """All are at home, and the public host does not train."""
    run = Run(three, tmp_path, averaging, f"runtime.dead_s={DEAD_S}")
    relay = run.start_relay()
    for host in ("1", "2", "3"):
        run.start_worker(host)
    run.learn_from_each_other()
    relay.kill()
    relay.wait()
    time.sleep(1.5 * DEAD_S)  # no event marks the time after which silent peers would be dead
    run.start_relay()
    run.learn_from_each_other()
    run.merge()
    assert run.relayed() == [[1, 2], [0, 2], [0, 1]]
    assert not any("peer dead" in run.trace(me) for me in range(3))


@with_the_default
def test_a_forwarded_port_makes_relays_unnecessary(
    three: Homes, tmp_path: Path, averaging: str
) -> None:
    three.forward(1, 29500)
    run = Run(three, tmp_path, averaging)
    run.start_worker("1", "--announce", f"{router_address(1)}:29500")
    run.start_worker("2")
    run.start_worker("pub")
    run.start_relay()
    run.learn_from_each_other()
    run.merge()
    assert run.relayed() == [[], [], []]


@with_the_default
def test_two_that_slept_and_moved_are_merged(three: Homes, tmp_path: Path, averaging: str) -> None:
    """Neither can be reached at its former address, which the other one knows."""
    run = Run(three, tmp_path, averaging, f"runtime.dead_s={DEAD_S}")
    for host in ("pub", "1", "2"):
        run.start_worker(host)
    run.learn_from_each_other()
    for home in (1, 2):
        three.sleep(home)
    until(lambda: run.trace(0).count("peer dead") >= 2, "both count as dead")
    for home in (1, 2):
        three.wake(home)
    until(lambda: hears(tmp_path / "run1", 1, 2, again=True), "1 hears 2 again")
    until(lambda: hears(tmp_path / "run2", 2, 1, again=True), "2 hears 1 again")
    run.learn_from_each_other()
    run.merge()
    assert 2 in run.relayed()[1]
