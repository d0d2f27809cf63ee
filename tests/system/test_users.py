"""What users do works without the fast paths of Linux, and on Windows, for which Wine stands in.

Each test also checks that no process is left behind.
"""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from system.machines import WINE, Machine, until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]
MISSING = [f"{each} is not installed" for each in ("wine", "micromamba") if not shutil.which(each)]
needs_wine = pytest.mark.skipif(
    not WINE.exists(), reason=MISSING[0] if MISSING else "run `make .wine/python`"
)
on_both = pytest.mark.parametrize(
    "system", ["portable", pytest.param("wine", marks=[needs_wine, pytest.mark.long])]
)

SCRIPT = """
import os, pathlib, signal, sys, time
import torch
import decent

what = sys.argv[1]
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
model[1].num_batches_tracked = None  # of such counters, each machine keeps its own
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
with decent.Gossip(model, optimizer) as gossip:
    first = gossip.steps
    while gossip.steps < first + 60 or (what == "wait" and not os.path.exists("enough")):
        x = torch.randn(16, 8)
        loss = (model(x) - x[:, :1]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        gossip.step(loss=loss)
        time.sleep(0.02)
        if gossip.steps == first + 30:
            pathlib.Path(f"training-{gossip.world.me}").touch()
            if what == "die" and gossip.world.me == 1:
                os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))
    gossip.merge()
    print(f"χ² from step {first}")
"""
Make = Callable[[str], Machine]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    """Makes machines that have the script, with Windows' line endings, in a folder whose name a
    legacy code page cannot show."""
    made: list[Machine] = []

    def make(system: str) -> Machine:
        machine = Machine(system, tmp_path / f"мои 実験 {len(made)}")
        ending = "\n" if system == "own" else "\r\n"
        (machine.folder / "train.py").write_text(SCRIPT, "utf-8", newline=ending)
        made.append(machine)
        return machine

    yield make
    try:
        until(lambda: not any(each.processes() for each in made), "all processes end", 30)
    finally:
        for each in made:
            each.switch_off()


def summary(machine: Machine, run: str = "run") -> Any:
    return json.loads((machine.folder / run / "summary.json").read_bytes())


def merged(machine: Machine) -> bytes:
    return (machine.folder / "run" / "merged.safetensors").read_bytes()


def log(machine: Machine, worker: int) -> str:
    return (machine.folder / "run" / "workers" / str(worker) / "log.txt").read_text("utf-8")


def has_trained(machine: Machine, *workers: int) -> Callable[[], bool]:
    return lambda: all((machine.folder / f"training-{each}").exists() for each in workers)


@on_both
def test_the_demo(make: Make, system: str) -> None:
    """Both workers get all digits. If they had different ones, the worker that ends a tenth of a
    second later would pull the model towards its own, by up to six points of accuracy."""
    machine = make(system)
    machine.run("launch -n 2 -o пуск --set task.alpha=100")
    assert summary(machine, "пуск")["merged_among"] == [0, 1]
    assert summary(machine, "пуск")["merged"]["accuracy"] > 0.9


@pytest.mark.long
def test_a_killed_worker_is_left_out(make: Make) -> None:
    machine = make("portable")
    assert "worker 1 died" in machine.run("launch -n 3 -o run train.py die", code=1)
    assert summary(machine)["merged_among"] == [0, 2]
    assert "χ² from step 0" in log(machine, 2)


@pytest.mark.long
@on_both
def test_ctrl_c_and_resume_on_either_system(make: Make, system: str) -> None:
    machine, other = make(system), make("own")
    run = machine.start("launch -n 2 -o run --set runtime.checkpoint_every=9999 train.py wait")
    run.wait_until(has_trained(machine, 0, 1), "both train")
    assert len(machine.processes()) >= 5
    run.press_ctrl_c()
    run.finish(130)
    shutil.copytree(machine.folder / "run", other.folder / "run")
    for each in (machine, other):
        (each.folder / "enough").touch()
        each.run("launch --resume run" + (" --trust train.py" if each is other else ""))
        (each.folder / "train.py").unlink()  # another machine could not read it
        assert int(log(each, 0).rpartition("χ² from step ")[2].split()[0]) >= 30
        assert summary(each)["merged_among"] == [0, 1]


@pytest.mark.long
def test_workers_end_when_their_command_is_killed(make: Make) -> None:
    machine = make("portable")
    run = machine.start("launch -n 2 -o run train.py wait")
    run.wait_until(has_trained(machine, 0, 1), "both train")
    run.process.kill()
    run.process.wait()
    until(lambda: not machine.processes(), "its workers end", 60)


@pytest.mark.long
@on_both
def test_another_system_joins_and_gets_the_same_model(make: Make, system: str) -> None:
    host, friend = make("own"), make(system)
    run = host.start("launch --invite 1 -o run train.py wait")
    code = run.wait_for(r"decent join (\w+)\s")
    joined = friend.start(f"join -y -o run {code}")
    joined.wait_until(lambda: [*friend.folder.rglob("training-1")], "the friend trains")
    for each in (host, friend):
        (each.folder / "enough").touch()
    joined.finish()
    run.finish()
    assert summary(host)["merged_among"] == [0, 1]
    assert merged(friend) == merged(host)


@pytest.mark.long
def test_the_other_commands(make: Make) -> None:
    machine = make("portable")
    machine.run("simulate digits -n 3 --set steps=50 -o run")
    machine.run("report run -o report.html")
    machine.run("merge run/merged.safetensors run/merged.safetensors -o both.safetensors")
    machine.run("plan --check")
    assert "needs Linux" in machine.run("dev chaos", code=2)
