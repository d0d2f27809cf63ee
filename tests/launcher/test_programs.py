"""A worker's program may be a command, and may train in a process or program that it starts."""

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from decent.cli.launch import config_and_script
from decent.errors import ConfigError
from decent.inputs.script import Script
from decent.launcher.friends.invitation import OfferedRun
from decent.process.launchers import script_in_command
from launcher.jobs import Job, Statuses, config

TRAINING = """
import sys, time, torch, decent

def train(steps=20, pause_s=0):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with decent.Gossip(model, optimizer, steps=steps) as gossip:
        for _ in gossip.range():
            optimizer.zero_grad()
            model(torch.randn(16, 4)).square().mean().backward()
            optimizer.step()
            gossip.step()
            time.sleep(pause_s)
    print("trained", *sys.argv[1:], flush=True)
"""
IN_CHILD = """
import multiprocessing
if __name__ == "__main__":
    for _ in range({times}):
        child = multiprocessing.get_context("{method}").Process(target=train, args={given})
        child.start()
        child.join()
    sys.exit(child.exitcode)
"""


@pytest.mark.long(unless=["fork-2"])
@pytest.mark.real
@pytest.mark.parametrize(("method", "times"), [("spawn", 1), ("fork", 2)])
def test_a_child_process_trains_in_the_place_of_the_worker(
    job: Job, method: str, times: int
) -> None:
    outcome = job.run(config(2), TRAINING + IN_CHILD.format(method=method, times=times, given=()))
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])
    assert job.said(1).count("trained") == times


@pytest.mark.real
def test_a_signal_reaches_the_child_that_trains(job: Job) -> None:
    def interrupt(statuses: Statuses) -> None:
        if not sent and all(each["step"] > 3 for each in statuses):
            sent.append(True)
            os.kill(os.getpid(), signal.SIGINT)

    sent: list[bool] = []
    script = TRAINING + IN_CHILD.format(method="fork", times=1, given=(10_000, 0.01))
    outcome = job.run(config(2, runtime__checkpoint_every=5000), script, act=interrupt)
    assert outcome["interrupted"]
    assert all([*job.folder.glob(f"run/workers/{me}/**/*checkpoint*")] for me in (0, 1))


PYTHON = "subprocess.run([sys.executable, 'train.py', *sys.argv[1:]], check=True)"
LAUNCHERS = {
    "torchrun": "subprocess.check_call(['torchrun', '--nproc-per-node', '4', 'train.py', 'now'])",
    "accelerate": "os.execvpe('accelerate', 'accelerate launch -m train now'.split(), os.environ)",
}


def install_tool(folder: Path, line: str) -> Path:
    """Write train.py, and a command `tool` that runs `line`. Return the folder of its package."""
    site = folder / "site"
    (site / "tool-1.dist-info").mkdir(parents=True)
    (site / "tool-1.dist-info/METADATA").write_text("Name: tool\nVersion: 1")
    (site / "tool-1.dist-info/entry_points.txt").write_text("[console_scripts]\ntool = tool:main")
    (site / "tool.py").write_text(f"import os, subprocess, sys\ndef main():\n    {line}")
    (folder / "train.py").write_text(f"{TRAINING}\ntrain()")
    return site


@pytest.mark.long
@pytest.mark.real
def test_a_command_runs_the_script_that_it_starts_in_the_worker(tmp_path: Path) -> None:
    site = install_tool(tmp_path, PYTHON)
    command = [sys.executable, "-m", "decent", "launch", "-n", "2", "-o", "run", "tool", "now"]
    variables = {**os.environ, "PYTHONPATH": str(site)}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads((tmp_path / "run/summary.json").read_text())["merged_among"] == [0, 1]
    assert "trained now" in (tmp_path / "run/workers/1/log.txt").read_text()


@pytest.mark.long(unless=["torchrun"])
@pytest.mark.real
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_command_may_start_a_launcher(
    job: Job, monkeypatch: pytest.MonkeyPatch, launcher: str
) -> None:
    monkeypatch.chdir(job.folder)
    monkeypatch.syspath_prepend(install_tool(job.folder, LAUNCHERS[launcher]))
    outcome = job.run(config(2).running(Script(command="tool")))
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])
    assert "trained now" in job.log(1)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("python train.py -x", ["train.py", "-x"]),
        ("python3.11 -u -m a.b c", ["-m", "a.b", "c"]),
        ("/usr/bin/torchrun a.py", ["torchrun", "a.py"]),
        ("accelerate launch a.py", ["accelerate", "launch", "a.py"]),
        ("accelerate env", None),
        ("python -c pass", None),
        ("/other/environment/python a.py", None),
        ("git status", None),
    ],
)
def test_only_scripts_and_launchers_are_recognised(line: str, words: list[str] | None) -> None:
    script = script_in_command(line.split())
    assert (script and script.words) == words


@pytest.mark.parametrize(
    ("name", "message"), [("no-such-tool", "nor an installed command"), ("sh", "Python package")]
)
def test_a_command_has_to_be_in_this_environment(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Script(command=name).check()


def test_an_invitation_sends_the_settings_of_a_command_but_not_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sft.yaml").write_text("dataset: texts.json\neos_token: <|im_end|>\n")
    Path("more.json").write_text('{"lr": 0.1}')
    Path("texts.json").write_text('[{"text": "private"}]')
    words = ("--config=./sft.yaml", "more.json", "texts.json")
    run = config(2).running(Script(command="trl", arguments=words))
    offer = OfferedRun.of(run)
    assert offer.files.keys() == {"sft.yaml", "more.json"}
    assert "trl" in [each.distribution for each in offer.requirements.libraries]
    assert [each.path for each in offer.requirements.data] == ["texts.json"]
    there = Path("received")
    expected = [f"--config={there / 'sft.yaml'}", str(there / "more.json"), "texts.json"]
    assert offer.arguments_for_folder(there, words) == expected

    Path("sft.yaml").write_text("hub_token: hf_abcdefghij\n")
    with pytest.raises(ConfigError, match="hub_token"):
        OfferedRun.of(run)


def test_a_command_may_be_given_by_its_path() -> None:
    path = shutil.which("torchrun", path=sysconfig.get_path("scripts"))
    assert path is not None
    target, script = config_and_script((path,), None, ("train.py",))
    assert (target, script.words) == (None, ["torchrun", "train.py"])
