"""A run survives a partition into two halves, over a real network stack."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from contextlib import ExitStack
from itertools import pairwise, product
from pathlib import Path

import pytest
from launcher.averaging import Probe, check_one_model, default_in_ci, hears, options_for, until
from launcher.jobs import PATIENCE_S

from decent.dev.testbed import Testbed
from decent.errors import InputError
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.observe.audit.balance import audit
from decent.observe.audit.ledgers import read_entries
from decent.topology import Link, family

THIRD_S = 20.0
STEP_S = 0.1
N = 8
SETTINGS = {
    "steps": round(3 * THIRD_S / STEP_S),
    "task": f'{{name = "decent.dev.chaos.task:PacedTask", step_s = {STEP_S}}}',
    "topology.name": "exponential",
    "topology.rate": 0.1,
    "runtime.ledger": "true",
}


def train(home: Path, partitioned: bool) -> float:
    """Make a run, and return the accuracy of the merged model.

    Afterwards the folder `home`/all has the files of all workers.
    """
    words = [word for key, value in SETTINGS.items() for word in ("--set", f"{key}={value}")]
    place = ["--place", "{me}", "-n", str(N), "--rendezvous", "{first}:29400", "-o", "{me}"]
    home.mkdir()
    with Testbed(family("exponential", N), Link(0.02, 1e8)) as bed, (home / "log").open("w") as log:
        command = [sys.executable, "-m", "decent", "worker", *place, *words]
        environment = os.environ | {"DECENT_TOKEN": "token", "OMP_NUM_THREADS": "1"}
        workers = [
            bed.start(me, command, cwd=home, env=environment, stdout=log, stderr=log)
            for me in range(N)
        ]
        while not all(_trains(home / str(me), me) for me in range(N)):
            assert all(each.poll() is None for each in workers), (home / "log").read_text()
            time.sleep(0.2)
        halves = [*product(range(N // 2), range(N // 2, N))] if partitioned else []
        time.sleep(THIRD_S)
        for pair in halves:
            bed.cut(*pair)
        time.sleep(THIRD_S)
        for pair in halves:
            bed.heal(*pair)
        codes = [each.wait(timeout=120) for each in workers]
    assert codes == [0] * N, (home / "log").read_text()
    _gather(home, N)
    return float(read_json(home / "0/summary.json")["merged"]["accuracy"])


def _gather(home: Path, workers: int) -> Path:
    """Copy the files of all workers from their run folders into `home`/all, and return that."""
    shutil.copytree(home / "0", home / "all")
    for me in range(1, workers):
        own = RunFolder(home / str(me)).worker(me).path
        shutil.copytree(own, RunFolder(home / "all").worker(me).path, dirs_exist_ok=True)
    return home / "all"


def _trains(run: Path, me: int) -> bool:
    ready = RunFolder(run).worker(me).ready
    return ready.exists() and bool(read_json(ready)["began"])


def _steps(run: Path, me: int) -> list[float]:
    """Return when a worker has reported local steps."""
    lines = RunFolder(run).worker(me).trace.read_text().splitlines()
    return [event["s"] for event in map(json.loads, lines) if event["event"] == "gradient"]


def _deaths(home: Path, me: int) -> int:
    """Return how often a worker has taken a peer for dead."""
    return RunFolder(home / str(me)).worker(me).trace.read_text().count("peer dead")


@pytest.mark.slow
@default_in_ci
def test_the_halves_learn_from_each_other_again(tmp_path: Path, averaging: str) -> None:
    """The partition lasts until each half takes the other for dead."""
    probe = Probe(tmp_path, 4)
    command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "4", "-o", "{me}"]
    command += ["--rendezvous", "{first}:29400", *options_for(averaging)]
    for setting in ("topology.name=complete", "runtime.dead_s=6", "runtime.start_s=150"):
        command += ["--set", setting]
    environment = os.environ | {"DECENT_TOKEN": "token"}
    across = [*product((0, 1), (2, 3))]
    with ExitStack() as stack:
        try:
            bed = stack.enter_context(Testbed(family("complete", 4), Link(0.02, 1e8)))
        except InputError as error:
            pytest.skip(str(error))
        workers = [
            bed.start(me, [*command, *probe.command], cwd=tmp_path, env=environment)
            for me in range(4)
        ]
        probe.learn_from_each_other(*workers)
        for pair in across:
            bed.cut(*pair)
        until(lambda: all(_deaths(tmp_path, me) >= 2 for me in range(4)), "two halves", *workers)
        for pair in across:
            bed.heal(*pair)
        until(
            lambda: all(
                hears(tmp_path / str(a), a, b) and hears(tmp_path / str(b), b, a) for a, b in across
            ),
            "all are connected",
            *workers,
        )
        probe.learn_from_each_other(*workers)
        probe.stop()
        assert [each.wait(PATIENCE_S) for each in workers] == [0] * 4
    check_one_model(averaging, tmp_path.glob("[0-3]"), 4)
    assert audit(read_entries(_gather(tmp_path, 4))).balanced


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
def test_a_partition_costs_no_accuracy(tmp_path: Path) -> None:
    """It lasts for a third of the run."""
    try:
        whole = train(tmp_path / "whole", partitioned=False)
    except InputError as error:
        pytest.skip(str(error))
    partitioned = train(tmp_path / "partitioned", partitioned=True)
    run = tmp_path / "partitioned/all"
    assert read_json(run / "summary.json")["merged_among"] == [*range(N)]
    assert audit(read_entries(run)).balanced
    assert max(b - a for me in range(N) for a, b in pairwise(_steps(run, me))) < 3.0
    assert partitioned > whole - 0.01
