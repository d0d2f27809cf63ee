"""Runs on several machines, each with a run folder of its own; here all are this machine."""

import json
import os
import signal
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from decent.errors import ConfigError
from decent.files.run_folder import MERGED, RunFolder
from decent.inputs.script import Script
from decent.launcher.assigned import AssignedWorkers, default_rendezvous
from decent.launcher.rendezvous import RendezvousAddress
from decent.launcher.supervisor import combine_results
from launcher.averaging import both_ways, check_outcome, config_with
from launcher.jobs import KillAt, Statuses

SCRIPT = """
import os, sys, time, torch, decent
me = decent.world().me
torch.manual_seed(me)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    print("BEGAN", gossip.steps, model.weight.tolist())
    for _ in range(int(sys.argv[1])):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
        if os.path.exists(sys.argv[2]):
            break
    gossip.merge()
"""


LONG = 100_000
"""steps of workers that train until the test stops them"""


def have_averaged(statuses: Statuses, times: float = 3) -> bool:
    """Return whether these workers train, and have each made so many means or exchanges."""
    return all(
        each["state"] == "training" and each.get("exchanges", 0) >= times for each in statuses
    )


def leaving_soon() -> AbstractContextManager[object]:
    """Shorten the time for which a machine's server waits for others that will not leave."""
    return patch("decent.launcher.rendezvous.LEAVE_S", 2.0)


class Machines:
    """What is carried out at the same time, in folders of their own. They train for so many steps,
    or until it is `enough`."""

    def __init__(
        self,
        home: Path,
        place: RendezvousAddress,
        steps: int,
        workers: int = 3,
        averaging: str = "all",
        **settings: Any,
    ) -> None:
        self.home, self._place, self._threads = home, place, ThreadPoolExecutor()
        (home / "script.py").write_text(SCRIPT)
        self._enough = home / "enough"
        self._first_times: dict[tuple[int, str], float] = {}
        words = str(steps), str(self._enough)
        script = Script(file=str(home / "script.py"), arguments=words)
        self._config = config_with(averaging, workers, **settings).running(script)

    def start(
        self, name: str, workers: tuple[int, ...], act: Callable[[Statuses], None] = lambda s: None
    ) -> Future[dict[str, Any]]:
        share = AssignedWorkers(workers, self._place, may_start_over=True)
        return self._threads.submit(share.launch, self._config, self.home / name, on_status=act)

    def enough(self, statuses: Statuses) -> None:
        """End the training of all machines once these workers have averaged with each neighbour.

        One that has not heard of a new worker yet would begin the merge without it.
        """
        times = {
            (each["worker"], peer): at
            for each in statuses
            for peer, at in each.get("exchanged_at", {}).items()
        }
        if have_averaged(statuses):
            self._first_times = times | self._first_times
            if all(at > self._first_times[edge] + 0.1 for edge, at in times.items()):
                self._enough.touch()

    def merged(self, name: str) -> bytes:
        return (self.home / name / "merged.safetensors").read_bytes()

    def log(self, name: str, worker: int) -> str:
        return (self.home / name / "workers" / str(worker) / "log.txt").read_text()


@pytest.mark.real
def test_all_machines_begin_and_end_with_the_same_model(
    tmp_path: Path, place: RendezvousAddress
) -> None:
    averaging = "pairs"
    machines = Machines(tmp_path, place, 60, averaging=averaging)
    one, other = machines.start("a", (0,)), machines.start("b", (1, 2))
    for outcome in (one.result(), other.result()):
        assert outcome["faults"] == []
        assert outcome["merged_among"] == [0, 1, 2]
        assert [each["steps"] for each in outcome["results"]] == [60] * 3
        check_outcome(averaging, outcome)
    assert machines.merged("a") == machines.merged("b")
    began = [machines.log("ab"[me > 0], me).split("BEGAN 0 ")[1].split("\n")[0] for me in range(3)]
    for weights in map(json.loads, began):  # the common model is rounded to 2⁻²⁸
        assert weights[0] == pytest.approx(json.loads(began[0])[0], abs=2**-28)


@pytest.mark.long(unless=["pairs"])
@pytest.mark.real
@both_ways
def test_another_machine_replaces_one_that_has_died(
    tmp_path: Path, place: RendezvousAddress, averaging: str
) -> None:
    machines = Machines(tmp_path, place, LONG, averaging=averaging)
    kill = KillAt(0, step=6)
    with leaving_soon():
        rest, first = machines.start("a", (0, 2)), machines.start("b", (1,), kill)
        assert [fault["worker"] for fault in first.result()["faults"]] == [1]
    second = machines.start("c", (1,), machines.enough)
    assert second.result()["merged_among"] == rest.result()["merged_among"] == [0, 1, 2]
    assert machines.merged("a") == machines.merged("c")
    check_outcome(averaging, rest.result())


@pytest.mark.real
def test_a_machine_comes_later_and_returns_to_its_folder(
    tmp_path: Path, place: RendezvousAddress
) -> None:
    """The first one trains alone until then, because one worker is enough."""
    averaging = "all"
    machines = Machines(
        tmp_path, place, LONG, workers=2, averaging=averaging, runtime__min_workers=1
    )
    later = Future[Future[dict[str, Any]]]()

    def join(statuses: Statuses) -> None:
        if statuses[0]["step"] > 50 and not later.done():
            later.set_result(machines.start("b", (1,), KillAt(0, step=61)))

    with leaving_soon():
        first = machines.start("a", (0,), join)
        assert [fault["worker"] for fault in later.result().result()["faults"]] == [1]
    again = machines.start("b", (1,), machines.enough)
    assert again.result()["merged_among"] == first.result()["merged_among"] == [0, 1]
    assert machines.merged("a") == machines.merged("b")
    check_outcome(averaging, first.result())


@pytest.mark.long
@pytest.mark.real
def test_a_run_without_checkpoints_starts_over(tmp_path: Path, place: RendezvousAddress) -> None:
    machines = Machines(tmp_path, place, 40, workers=2)

    def kill(statuses: Statuses) -> None:
        for each in statuses:
            if each["state"] == "training":
                with suppress(ProcessLookupError):
                    os.kill(each["pid"], signal.SIGKILL)

    shares = {"a": (0,), "b": (1,)}
    for broken in [machines.start(name, workers, kill) for name, workers in shares.items()]:
        assert broken.result()["faults"]
    for again in [machines.start(name, workers) for name, workers in shares.items()]:
        assert [each["steps"] for each in again.result()["results"]] == [40, 40]
    assert machines.merged("a") == machines.merged("b")


class StopAt:
    """Presses Ctrl-C once, when the first worker has made so many steps."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.has_pressed = False

    def __call__(self, statuses: Statuses) -> None:
        if not self.has_pressed and statuses[0]["step"] >= self.step:
            self.has_pressed = True
            raise KeyboardInterrupt


@pytest.mark.long
@pytest.mark.real
def test_a_machine_that_stopped_early_does_not_set_the_run_back(
    tmp_path: Path, place: RendezvousAddress
) -> None:
    """Both have a consistent checkpoint of that moment, and only one has the later steps."""
    machines = Machines(tmp_path, place, LONG, workers=2)
    early = machines.start("b", (1,), StopAt(30))
    stop = StopAt(LONG)

    def go_on_and_stop(statuses: Statuses) -> None:
        nonlocal stop
        if early.done() and stop.step == LONG:
            stop = StopAt(statuses[0]["step"] + 300)
        stop(statuses)

    assert machines.start("a", (0,), go_on_and_stop).result()["interrupted"]
    again = [machines.start("b", (1,), machines.enough), machines.start("a", (0,))]
    for outcome in again:
        assert outcome.result()["merged_among"] == [0, 1]
    for worker, name in enumerate("ab"):
        assert int(machines.log(name, worker).rpartition("BEGAN ")[2].split()[0]) >= stop.step
    assert [*tmp_path.glob("b/earlier/step-*/workers/1/checkpoints/*.npz")]


def test_the_merged_model_of_other_machines_is_not_missing(tmp_path: Path) -> None:
    results: list[Any] = [{"id": 0, "merged_among": [0]}, {"id": 1, "merged_among": []}]
    assert combine_results(results, tmp_path)["unwritten"] == []
    log = RunFolder(tmp_path).worker(0).log
    log.parent.mkdir(parents=True)
    log.touch()
    assert combine_results(results, tmp_path)["unwritten"] == [MERGED]


def test_a_worker_that_does_not_exist(tmp_path: Path, place: RendezvousAddress) -> None:
    with pytest.raises(ConfigError, match="no worker 3"):
        Machines(tmp_path, place, 1).start("a", (1, 3)).result()


def test_a_secret_is_needed_off_this_machine(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="DECENT_TOKEN"):
        Machines(tmp_path, RendezvousAddress("192.0.2.1", 29400), 1).start("a", (1,)).result()


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, None),
        ({"MASTER_ADDR": "a", "MASTER_PORT": "29400"}, "a:29401/run.0"),
        ({"SLURM_JOB_ID": "17", "SLURM_STEP_NODELIST": "gpu[003-007,9]"}, "gpu003:20017/17.0"),
        ({"SLURM_JOB_ID": "17", "SLURM_STEP_NODELIST": "a-1,a-2"}, "a-1:20017/17.0"),
    ],
)
def test_the_default_rendezvous_of_other_launchers(
    environment: dict[str, str], expected: str | None
) -> None:
    assert default_rendezvous(environment) == expected
