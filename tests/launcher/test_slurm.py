"""A run under Slurm: a cluster of two nodes, which are this machine."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from launcher.averaging import Probe, check_one_model, until

pytestmark = pytest.mark.long

DAEMONS = "munged", "slurmctld", "slurmd"
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmUser=root
AuthInfo=socket={home}/socket
StateSaveLocation={home}
SlurmdSpoolDir={home}/%n
SlurmctldPidFile={home}/control.pid
SlurmdPidFile={home}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
GresTypes=gpu
SlurmdParameters=config_overrides
NodeName=n1 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]} CPUs=4 Gres=gpu:2
NodeName=n2 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[2]} CPUs=4 Gres=gpu:2
PartitionName=all Nodes=ALL Default=YES State=UP
"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    missing = [each for each in DAEMONS if not shutil.which(each)] + ["root"] * (os.getuid() != 0)
    if missing:
        pytest.skip(f"Slurm cannot be started without {', '.join(missing)}")
    with tempfile.TemporaryDirectory(prefix="slurm", dir="/tmp") as home, ExitStack() as ends:
        own = ("socket", "key-file", "log-file", "pid-file", "seed-file")
        (Path(home) / "key-file").write_bytes(os.urandom(1024))
        (Path(home) / "key-file").chmod(0o600)
        ports = [socket.create_server(("", 0)) for _ in range(3)]
        numbers = [each.getsockname()[1] for each in ports]
        for each in ports:
            each.close()
        text = CONFIGURATION.format(host=socket.gethostname(), home=home, ports=numbers)
        (Path(home) / "slurm.conf").write_text(text)
        for number in range(2):  # stand-ins for the devices
            (Path(home) / f"gpu{number}").symlink_to(os.devnull)
        (Path(home) / "gres.conf").write_text(f"Name=gpu File={home}/gpu[0-1]\n")
        monkeypatch.setenv("SLURM_CONF", f"{home}/slurm.conf")
        for daemon in (
            ["munged", "-F", "--force", *(f"--{name}={home}/{name}" for name in own)],
            ["slurmctld", "-D"], ["slurmd", "-D", "-N", "n1"], ["slurmd", "-D", "-N", "n2"],
        ):  # fmt: skip
            process = subprocess.Popen(daemon, stderr=subprocess.DEVNULL)
            ends.callback(process.wait)
            ends.callback(process.terminate)
        until(lambda: "2" in _said("sinfo", "-h", "-t", "idle", "-o", "%D"), "two nodes are idle")
        yield


def _said(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True).stdout


@pytest.mark.real
def test_only_the_killed_worker_is_restarted(
    cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = Probe(tmp_path, 3)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    words = ["-n", "3", *probe.command]
    Path("job.sh").write_text(_said("decent", "template", "slurm", *words))
    job = _said("sbatch", "--parsable", "job.sh").strip()  # --wait would look only every 32 s
    try:
        probe.learn_from_each_other()
        before = probe.pids()
        os.kill(before[1], signal.SIGKILL)
        probe.learn_from_each_other()
    finally:
        probe.stop()
    assert [pid in before for pid in probe.pids()] == [True, False, True]
    until(lambda: not _said("squeue", "-h", "-j", job), "the job has ended")
    assert "JobState=COMPLETED" in _said("scontrol", "show", "job", job)
    folders = [file.parent for file in tmp_path.glob("runs/*/merged.safetensors")]
    assert len(folders) == 3
    check_one_model("all", folders, 3)


PREEMPTED = """
import os, time, torch, decent

print("GPU", os.environ["SLURMD_NODENAME"], os.environ["CUDA_VISIBLE_DEVICES"])
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with decent.Gossip(model, optimizer) as gossip:
    print("BEGINS AT", gossip.steps)
    while True:
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
        if gossip.steps > 20:
            open(f"trains-{decent.world().me}", "w").close()
            if os.environ.get("SLURM_RESTART_COUNT"):
                break
"""


@pytest.mark.real
def test_each_worker_has_a_gpu_and_a_preempted_job_continues(
    cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PREEMPTED)
    template = _said(sys.executable, "-m", "decent", "template", "slurm", "-n", "2", "train.py")
    Path("job.sh").write_text(template)
    job = _said("sbatch", "--parsable", "job.sh").strip()
    try:
        until(lambda: len([*tmp_path.glob("trains-*")]) == 2, "both workers train")
        _said("scontrol", "requeue", job)
        until(lambda: "PENDING" in _said("squeue", "-h", "-o", "%T"), "the job is queued again")
        _said("scontrol", "update", f"JobId={job}", "StartTime=now")
        until(lambda: not _said("squeue", "-h", "-j", job), "the job has ended")
    finally:
        _said("scancel", job)
    output = Path(f"decent-{job}.log").read_text()
    assert "JobState=COMPLETED" in _said("scontrol", "show", "job", job), output
    assert "SLURM_GPUS_PER_TASK" not in output
    logs = [file.read_text() for file in tmp_path.glob("runs/*/workers/*/log.txt")]
    assert len({re.findall(r"^GPU (\w+ \d)$", log, re.MULTILINE)[0] for log in logs}) == 2
    for log in logs:
        first, second = map(int, re.findall(r"BEGINS AT (\d+)", log))
        assert first == 0
        assert second > 20
