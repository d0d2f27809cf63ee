"""Signals at awkward moments: in the merge, at the start, to loaders, to threads and handlers."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from cli.conftest import decent

from launcher.jobs import PATIENCE_S, SCRIPT, Job, Statuses, alive, below, config

pytestmark = pytest.mark.real

COMMAND = "import sys; from decent.cli import main; main(sys.argv[1:], prog_name='decent')"
ENDLESS = (
    SCRIPT
    + """
while True:
    optimizer.step()
    gossip.step()
    print("step", flush=True)
    time.sleep(0.01)
"""
)
MERGING = SCRIPT + "gossip.step()\nif me == 0: time.sleep(600)\ngossip.merge()\n"


class Run:
    """`decent launch` of a script with 3 workers, and all processes that it has started; `deaf`:
    out of a shell that has SIGINT ignored, as for what runs in the background."""

    def __init__(self, folder: Path, script: str, deaf: bool = False) -> None:
        self.folder, self.pids = folder, set[int]()
        folder.mkdir(parents=True)
        (folder / "script.py").write_text(script)
        line = [sys.executable, "-c", COMMAND, "launch", "-n", "3", "-o", "out", "script.py"]
        self.process = subprocess.Popen(
            line, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            preexec_fn=None if not deaf else partial(signal.signal, signal.SIGINT, signal.SIG_IGN),
        )  # fmt: skip

    def wait_for(self, condition: Callable[[], bool], what: str) -> None:
        end_s = time.perf_counter() + PATIENCE_S
        while not condition():
            assert time.perf_counter() < end_s, f"not in {PATIENCE_S:.0f} s: {what}"
            self.pids |= below(self.process.pid)
            time.sleep(0.1)
        self.pids |= below(self.process.pid)

    def under_way(self, workers: int = 3) -> bool:
        logs = self.folder.glob("out/workers/*/log.txt")
        return sum("step" in log.read_text() for log in logs) >= workers

    def all_gone(self) -> bool:
        return not any(map(alive, self.pids))

    def end(self) -> int:
        """The exit code, once the command has ended."""
        self.process.communicate(timeout=PATIENCE_S)
        return self.process.returncode


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Callable[..., Run]]:
    made: list[Run] = []

    def start(script: str, deaf: bool = False) -> Run:
        made.append(Run(tmp_path / "command", script, deaf))
        return made[-1]

    yield start
    for each in made:
        for pid in {each.process.pid} | each.pids | below(each.process.pid):
            if alive(pid):
                os.kill(pid, signal.SIGKILL)
        each.process.communicate()


@pytest.mark.long
def test_workers_that_wait_in_the_merge_end_with_their_launcher(run: Callable[..., Run]) -> None:
    job = run(ENDLESS.replace("while True", "while me == 0 or gossip.steps < 5") + "gossip.merge()")
    status = job.folder / "out/status.json"
    job.wait_for(lambda: status.exists() and status.read_text().count('"merging"') == 2, "two wait")
    assert len(job.pids) >= 1 + 2 * 3  # fork server, workers and their communicators
    job.process.kill()
    job.wait_for(job.all_gone, "nothing is left")


class Once:
    """Acts when everyone trains, or when all but one merge."""

    def __init__(self, act: Callable[[], None], state: str = "training") -> None:
        self.act, self.state, self.done = act, state, False

    def __call__(self, statuses: Statuses) -> None:
        states = [status["state"] for status in statuses]
        due = states.count(self.state) >= 2 and "starting" not in states and "ready" not in states
        if due and not self.done:
            self.done = True
            self.act()


def test_sigterm_ends_all_in_good_order(job: Job) -> None:
    """Where workers wait in the merge for one that will not come."""
    before = signal.getsignal(signal.SIGTERM)
    once = Once(lambda: signal.raise_signal(signal.SIGTERM), "merging")
    outcome = job.run(config(3), MERGING, act=once)
    assert outcome["interrupted"]
    assert outcome["faults"] == []
    assert outcome["merged_among"] == []  # nothing was answered, so it may be resumed
    assert [result["merged_among"] for result in outcome["results"]] == [[], [], []]
    assert [result["ended"] for result in outcome["results"]][1:] == ["merging"] * 2
    # each has left in good order, with a result: nobody was killed
    assert all("stats" in result for result in outcome["results"])
    assert signal.getsignal(signal.SIGTERM) == before


STEADY = (
    SCRIPT
    + """
import os
loader = torch.utils.data.DataLoader(
    range(60), num_workers=1, multiprocessing_context="fork",
    worker_init_fn=lambda _: print("loader", os.getpid(), flush=True),
)
for _, _ in zip(range(gossip.steps, 60), loader):
    optimizer.step()
    gossip.step()
    print("step", gossip.steps, flush=True)
    while not gossip.resumed and gossip.steps == 20 + me:
        time.sleep(0.05)
        gossip._while_waiting()
print(gossip.merge())
"""
)


@pytest.mark.long
def test_a_run_that_a_scheduler_ends_saves_its_state_and_resumes(run: Callable[..., Run]) -> None:
    """Schedulers send SIGTERM to one process of a job after another. Here the first ones are those
    that load the data, which ends the script."""
    job = run(STEADY)
    logs = [job.folder / "out/workers" / str(me) / "log.txt" for me in range(3)]
    job.wait_for(
        lambda: all(log.exists() and f"step {20 + me}" in log.read_text().splitlines()
                    for me, log in enumerate(logs)),
        "all stand somewhere",
    )  # fmt: skip
    loaders = {int(log.read_text().split("loader ")[1].split()[0]) for log in logs}
    for pid in loaders:
        os.kill(pid, signal.SIGTERM)
    job.wait_for(lambda: not any(map(alive, loaders)), "the loaders have ended")
    for pid in {job.process.pid, *filter(alive, job.pids - loaders)}:
        os.kill(pid, signal.SIGTERM)
    assert job.end() == 143
    job.wait_for(job.all_gone, "nothing is left")
    done = decent("launch", "--resume", job.folder / "out")
    assert done.exit_code == 0, done.output
    summary = json.loads((job.folder / "out/summary.json").read_text())
    assert summary["merged_among"] == [0, 1, 2]
    for me, log in enumerate(logs):
        steps = [int(line.split()[1]) for line in log.read_text().splitlines() if "step " in line]
        assert steps == list(range(1, 61)), me


IN_THREAD = """
import threading, time
import torch, decent

def train():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    gossip = decent.Gossip(model, optimizer)
    for _ in range(gossip.steps, 10 if gossip.resumed else 10_000):
        gossip.step()
        print("step", gossip.steps, flush=True)
        time.sleep(0.01)
    print("merged", gossip.merge(), flush=True)

thread = threading.Thread(target=train)
thread.start()
thread.join()
"""


@pytest.mark.long
def test_training_in_a_thread_saves_its_state(run: Callable[..., Run]) -> None:
    """The main thread may have a window or a server, and receives the signal, although the shell
    has had it ignored."""
    job = run(IN_THREAD, deaf=True)
    job.wait_for(job.under_way, "all train")
    job.process.send_signal(signal.SIGINT)
    assert job.end() == 130
    job.wait_for(job.all_gone, "nothing is left")
    for me in range(3):
        assert [*(job.folder / f"out/workers/{me}/checkpoints").iterdir()]
    done = decent("launch", "--resume", job.folder / "out")
    assert done.exit_code == 0, done.output
    assert "merged [0, 1, 2]" in (job.folder / "out/workers/0/log.txt").read_text()


OWN_HANDLER = (
    "import signal\nasked = []\nsignal.signal(signal.SIGINT, lambda *_: asked.append(True))\n"
    + ENDLESS.replace("while True", "while not asked")
    + "print('merged', gossip.merge())\n"
)


@pytest.mark.long
def test_a_signal_handler_of_the_script_is_called(run: Callable[..., Run]) -> None:
    """It replaces the checkpoint: here the script ends its loop and merges."""
    job = run(OWN_HANDLER)
    job.wait_for(job.under_way, "all train")
    job.process.send_signal(signal.SIGINT)
    assert job.end() == 130
    assert "merged [0, 1, 2]" in (job.folder / "out/workers/2/log.txt").read_text()


def test_a_worker_that_ignores_signals_is_killed(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent.launcher.supervisor.GRACE_S", 1.0)
    deaf = "import signal\nsignal.signal(signal.SIGINT, signal.SIG_IGN)\n" + SCRIPT
    outcome = job.run(
        config(2), deaf + "while True: time.sleep(0.1); gossip.step()",
        act=Once(lambda: signal.raise_signal(signal.SIGINT)),
    )  # fmt: skip
    assert outcome["interrupted"]
    assert [result["ended"] for result in outcome["results"]] == ["unsaid", "unsaid"]


def test_ctrl_c_at_once(run: Callable[..., Run]) -> None:
    """While the fork server still imports: a terminal sends it to all processes."""
    job = run(ENDLESS)
    job.wait_for(lambda: len(below(job.process.pid)) > 1, "the fork server is started")
    for pid in (job.process.pid, *below(job.process.pid)):
        os.kill(pid, signal.SIGINT)
    assert job.process.communicate(timeout=PATIENCE_S)[1] == "decent: interrupted\n"
    assert job.process.returncode == 130
    job.wait_for(job.all_gone, "nothing is left")


PRESS_IN_REQUEST = """
import signal
from multiprocessing import forkserver

def connect_and_press(descriptors, connect=forkserver.connect_to_new_process):
    connect(descriptors)
    signal.raise_signal(signal.SIGINT)

forkserver.connect_to_new_process = connect_and_press
"""


def test_ctrl_c_in_a_request_to_the_fork_server(tmp_path: Path) -> None:
    """The server has got the pipes for a worker, but will never learn what that should run."""
    (tmp_path / "script.py").write_text(ENDLESS)
    line = [sys.executable, "-c", PRESS_IN_REQUEST + COMMAND, "launch", "-n", "2", "script.py"]
    done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 130
    assert done.stderr.endswith("decent: interrupted\n")
    assert "Traceback" not in done.stderr
