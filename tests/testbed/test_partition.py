"""A run survives a partition into two halves, over a real network stack."""

import os
import shutil
import sys
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest
from launcher.averaging import Probe, check_one_model, hears, options_for, until
from launcher.jobs import PATIENCE_S

from decent.errors import InputError
from decent.files.run_folder import RunFolder
from decent.observe.audit.balance import audit
from decent.observe.audit.ledgers import read_entries
from decent.topology import Link, family
from experiments.tools.testbed import Testbed

pytestmark = pytest.mark.long


def _gather(home: Path, workers: int) -> Path:
    """Copy the files of all workers from their run folders into `home`/all, and return that."""
    shutil.copytree(home / "0", home / "all")
    for me in range(1, workers):
        own = RunFolder(home / str(me)).worker(me).path
        shutil.copytree(own, RunFolder(home / "all").worker(me).path, dirs_exist_ok=True)
    return home / "all"


def _deaths(home: Path, me: int) -> int:
    """Return how often a worker has taken a peer for dead."""
    return RunFolder(home / str(me)).worker(me).trace.read_text().count("peer dead")


@pytest.mark.real
def test_the_halves_learn_from_each_other_again(tmp_path: Path) -> None:
    """The partition lasts until each half takes the other for dead."""
    probe = Probe(tmp_path, 4)
    command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "4", "-o", "{me}"]
    command += ["--rendezvous", "{first}:29400", *options_for("all")]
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
    check_one_model("all", tmp_path.glob("[0-3]"), 4)
    assert audit(read_entries(_gather(tmp_path, 4))).balanced
