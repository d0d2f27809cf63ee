"""How the scripts of real workers end: an early end is a fault, and so is a hang."""

import math
from pathlib import Path
from typing import Any

import pytest

from decent.launcher.resume import RunRecord
from decent.launcher.supervisor import Supervisor
from decent.observe import summarise
from decent.observe.summary import describe_faults
from launcher.jobs import SCRIPT, Job, alive, config

ENDS = (
    SCRIPT.replace("(model, optimizer)", "(model, optimizer, steps=30)")
    + """
import os
try:
    for step in range(30):
        gossip.step()
        time.sleep(0.01)
        if me == 1 and step == 9: sys.exit(0)
        if me == 2 and step == 9: os._exit(0)
        if me == 3 and step == 9: raise ValueError("swallowed")
except ValueError:
    pass
if me in (0, 4):
    gossip.merge()
"""
)
STOPS_COMMUNICATOR = (
    """
import decent
from decent.runtime.shared import communicator_process
if decent.world().me == 1:
    communicator_process.STILL_S = 2.0
"""
    + SCRIPT
    + """
import psutil
for step in range(10):
    if (me, step) == (1, 5):
        communicator = psutil.Process(gossip._session.communicator.pid)
        communicator.suspend()
    gossip.step()
gossip.merge()
"""
)
NO_GOSSIP = "import os\nprint(sorted(os.environ)[:0], 'done')\n"


def told(workers: int, outcome: dict[str, Any]) -> list[str]:
    settings = config(workers)
    return describe_faults(summarise(settings, settings.make_topology(), outcome))


@pytest.mark.real
def test_every_early_end_is_a_fault(job: Job) -> None:
    outcome = job.run(config(5, topology__name="complete", topology__rate=1.0), ENDS)
    assert outcome["faults"] == []  # nobody has failed, as far as exit codes say
    assert outcome["merged_among"] == [0, 4]
    found = {each.split()[1]: each for each in told(5, outcome)}
    assert sorted(found) == ["1", "2", "3"]
    assert "after 10 of 30 steps" in found["1"]
    assert "os._exit()" in found["2"]
    assert "after 10 of 30 steps" in found["3"]
    assert outcome["saved"] == [0, 1, 3, 4]  # all but that of os._exit()


@pytest.mark.real
def test_a_script_without_gossip_is_a_fault_of_each(job: Job) -> None:
    outcome = job.run(config(2), NO_GOSSIP)
    assert job.said(1) == ["[] done"]
    assert outcome["merged_among"] == []
    for me, fault in enumerate(told(2, outcome)):
        assert fault.startswith(f"worker {me} ")
        assert "decent.Gossip" in fault


@pytest.mark.parametrize(("workers", "why"), [(2, "neighbours had failed"), (3, "hears from none")])
def test_a_lonely_worker_blames_no_link_if_its_neighbours_have_failed(
    tmp_path: Path, workers: int, why: str
) -> None:
    settings = config(workers)
    supervisor = Supervisor(settings, tmp_path, RunRecord.new(settings, tmp_path), 0.0)
    errors = ("", "OSError: no data"), ("NoOtherWorker", "it hears from none")
    for process, error in zip(supervisor.processes, errors, strict=False):
        process.receive = lambda: None  # type: ignore[method-assign]
        process.status["error"] = error
        supervisor._handle_exit(process, 1)
    assert why in supervisor.faults[1]["what"]


class Silent:
    """Replaces a worker's process: it lives, and reports nothing."""

    exitcode = None
    stopped = False

    def __init__(self) -> None:
        self.killed = False

    def kill(self) -> None:
        self.killed = True


@pytest.mark.parametrize(("state", "killed"), [("keeping", False), ("training", True)])
def test_a_worker_that_saves_its_model_is_not_ended(
    tmp_path: Path, state: str, killed: bool
) -> None:
    """However long that takes, even if the others are merged without it."""
    settings = config(2)
    supervisor = Supervisor(settings, tmp_path, RunRecord.new(settings, tmp_path), 0.0)
    for process in supervisor.processes:
        process.child = Silent()  # type: ignore[assignment]
        process.reported_s = -math.inf
    supervisor._merged = {0}
    supervisor.processes[0].status["state"] = "done"
    supervisor.processes[1].status["state"] = state
    supervisor._end_workers_that_missed_the_merge()
    assert supervisor.processes[1].child.killed == killed  # type: ignore[attr-defined]


@pytest.mark.real
def test_a_suspended_communicator_is_killed(job: Job) -> None:
    """Otherwise its training process would wait for ever, and report to the supervisor."""
    outcome = job.run(config(2, runtime__dead_s=2.0, runtime__silent_s=1.0), STOPS_COMMUNICATOR)
    faults = {fault["worker"]: fault["what"] for fault in outcome["faults"]}
    assert "made no progress for 4 s" in faults[1]
    assert not alive(job.seen[1]["communicator"])
