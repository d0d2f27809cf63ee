"""Scripts behave under `decent launch` as under plain Python: their models, ends, threads, helper
processes, and what they prepare for each other."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from decent.errors import ConfigError
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.launcher import prepare_resume
from decent.model.model_file import load_state
from launcher.jobs import SCRIPT, Job, KillAt, Statuses, config

TRAINING = """
for _ in range(gossip.steps, 40):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    gossip.step()
"""

OWN_MODEL = (
    SCRIPT
    + """
import copy, pickle
from torch.func import functional_call, vmap

compiled = torch.compile(model, fullgraph=True, backend="eager")
x = torch.randn(8, 4)
for _ in range(3):
    optimizer.zero_grad()
    compiled(x).square().mean().backward()
    optimizer.step()
    gossip.step()
copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model)), torch.jit.script(model)]
parameters = dict(model.named_parameters())
copies.append(vmap(lambda row: functional_call(model, parameters, row)))
copies.append(torch.export.export(model, (x,)).module())
assert all(torch.allclose(each(x), model(x), atol=1e-6) for each in copies)
print("merged", gossip.merge())
"""
)


def test_nothing_is_attached_to_the_model(job: Job) -> None:
    """It can be copied, pickled, compiled and traced from the first step on."""
    outcome = job.run(config(2), OWN_MODEL)
    assert outcome["faults"] == []
    assert job.said(0)[-1] == "merged [0, 1]"


PROGRAM = """
import atexit, multiprocessing, os, sys, tempfile, threading, time
import torch, decent

class Net(torch.nn.Linear):
    pass

def double(x):
    return 2 * x

def train():
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    gossip = decent.Gossip(model, optimizer)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
    gossip.merge()
    model.ended = True

if __name__ == "__main__":
    assert multiprocessing.current_process().name == "MainProcess"
    assert multiprocessing.parent_process() is None
    me = decent.world().me
    folder = tempfile.TemporaryDirectory()
    model = Net(4, 1)
    model.folder = folder.name
    atexit.register(lambda: torch.save(model, f"{os.environ['DECENT_RUN']}/whole-{me}.pt"))
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.map(double, [1, 2]) == [2, 4]
    threading.Thread(target=train).start()
    if me == 1:
        sys.excepthook = lambda kind, error, trace: print("hook:", error, flush=True)
        raise ValueError("after the training was started")
"""


def test_a_script_ends_like_a_program(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python waits for its threads, and only then calls the functions of atexit, which may pickle
    classes of the script. An error in the main thread does not change that."""
    outcome = job.run(config(2), PROGRAM)
    assert [fault["worker"] for fault in outcome["faults"]] == [1]
    assert outcome["merged_among"] == [0, 1]
    assert "hook: after the training was started" in job.said(1)
    monkeypatch.setattr("__main__.Net", torch.nn.Linear, raising=False)
    for me in range(2):
        model = torch.load(job.folder / f"run/whole-{me}.pt", weights_only=False)
        assert model.ended
        assert not Path(model.folder).exists()


HELPERS = """
import os, signal, subprocess, time
from pathlib import Path
helper = subprocess.Popen(["sleep", "100"])
fork = os.fork()
if fork == 0:
    time.sleep(100)
    os._exit(0)
with open("helpers", "a") as file:
    print(helper.pid, fork, file=file)
"""
DIES_ONCE = """
    time.sleep(0.05)
    if me == 1 and gossip.steps == 20 and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_helper_processes_may_outlive_a_worker(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker's next process can begin nevertheless."""
    monkeypatch.chdir(job.folder)
    settings = {"runtime__restarts": 1, "runtime__checkpoint_every": 10}
    script = HELPERS + SCRIPT + TRAINING.replace("40", "200") + DIES_ONCE + "gossip.merge()"
    try:
        outcome = job.run(config(2, **settings), script)
    finally:
        for pid in Path("helpers").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    assert len(outcome["restarts"]) == 1
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1]


def test_a_script_that_takes_the_run_for_one_of_torchrun(job: Job) -> None:
    script = """
import os, torch
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
"""
    with pytest.raises(ConfigError, match=r"--set runtime\.ranks=false"):
        job.run(config(2), script)


def test_a_mean_needs_all_workers(job: Job) -> None:
    """One that a single worker asks for is an error, and not this worker's own value."""
    script = SCRIPT + TRAINING + "gossip.merge()\nif me != 2: print(gossip.mean(torch.ones(1)))"
    outcome = job.run(config(3, runtime__dead_s=4.0), script)
    assert {fault["worker"] for fault in outcome["faults"]} == {0, 1}
    for fault in outcome["faults"]:
        assert "worker 2 ended without calling gossip.mean()" in fault["what"]


PREPARED = """
import os, time
from pathlib import Path
import decent

me = decent.world().me
file = Path("numbers")
with {first}:
    if not file.exists():
        with file.open("w") as out:
            print(me, file=out, flush=True)
            if me == 0:
                file.unlink()
                os._exit(3)
            time.sleep(0.5)
            print("end", file=out)
print("read", file.read_text().split())
"""


@pytest.mark.parametrize(
    "first",
    ["decent.first()", "__import__('accelerate').PartialState().main_process_first()"],
)
def test_one_worker_prepares_and_the_others_wait(
    job: Job, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    """The next one takes the place of a worker that dies meanwhile."""
    if "accelerate" in first:
        pytest.importorskip("accelerate")
    monkeypatch.chdir(job.folder)
    outcome = job.run(config(3), PREPARED.replace("{first}", first))
    assert [fault["worker"] for fault in outcome["faults"]] == [0]
    assert job.said(1)[-1] == job.said(2)[-1] == "read ['1', 'end']"


IN_TURN = """
import sys, time, torch, decent

def train(model, steps):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with decent.Gossip(model, optimizer, steps=steps) as gossip:
        for _ in range(steps):
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            gossip.step(loss=1.0)
            time.sleep(0.02)
    print("merged", gossip.merged_among, gossip.merge(), flush=True)
    gossip.log(size=float(len(model.weight)))

train(torch.nn.Linear(4, 1), 20)
if decent.world().me == 2:
    time.sleep(float(sys.argv[1]))
train(torch.nn.Linear(4, 3), 40)
"""


def test_several_models_are_trained_in_turn(job: Job) -> None:
    """Workers that are ahead wait for a slow one. The run folder has the last training, and a
    folder of its own has the first."""
    states: list[str] = []

    def act(statuses: Statuses) -> None:
        states.extend(status["state"] for status in statuses)

    outcome = job.run(config(3), IN_TURN, ["5"], act=act)
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1, 2]
    assert outcome["merged"] == {"size": 3.0}
    assert "dead" not in states
    first = states.index("done")
    assert "training" not in states[first + 3 :]
    run = job.folder / "run"
    before = run / "phases/1"
    assert load_state(run / "merged.safetensors")["weight"].shape == (3, 4)
    assert load_state(before / "merged.safetensors")["weight"].shape == (1, 4)
    for me, result in enumerate(outcome["results"]):
        assert [line for line in job.said(me) if line.startswith("merged")] == [
            "merged [0, 1, 2] [0, 1, 2]"
        ] * 2
        assert result["steps"] == 40
        assert result["stats"]["refused"] == 0
        for folder, rows in ((run, 3), (before, 1)):
            files = RunFolder(folder).worker(me)
            assert load_state(files.model)["weight"].shape == (rows, 4)
            assert read_json(files.result)["merged_among"] == [0, 1, 2]
            assert files.metrics.exists()
            assert files.trace.exists()


def test_a_worker_that_ends_after_the_first_of_several_trainings(job: Job) -> None:
    """It is a fault, and the others do not wait for it."""
    script = IN_TURN.replace("time.sleep(float(sys.argv[1]))", "sys.exit()")
    outcome = job.run(config(3), script)
    [fault] = outcome["faults"]
    assert fault["worker"] == 2
    assert "ended after training 1" in fault["what"]
    assert outcome["merged_among"] == [0, 1]
    assert outcome["wall_s"] < 40  # nothing has waited for `runtime.start_s`


def test_only_the_first_training_can_be_restarted_and_resumed(job: Job) -> None:
    """In a later one, the other workers are merged without a worker that dies."""
    kill = KillAt(1, step=30)
    settings = {"runtime__restarts": 1, "runtime__checkpoint_every": 5}
    outcome = job.run(config(3, **settings), IN_TURN, ["0"], act=kill)
    assert outcome["restarts"] == []
    [fault] = outcome["faults"]
    assert "only possible in the first training of a script" in fault["what"]
    assert outcome["merged_among"] == [0, 2]
    (job.folder / "run/merged.safetensors").unlink()  # as if the run had been interrupted before
    with pytest.raises(ConfigError, match="interrupted in training 2 of its script"):
        prepare_resume(job.folder / "run")
