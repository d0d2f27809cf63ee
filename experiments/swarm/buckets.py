"""Twenty runs of two machines that keep their folders in a bucket, each on an rclone mount.

The bucket is a local S3 server. A preemption kills a machine with its mount, and deletes the
mount's cache, so only what was uploaded remains. Needs Linux, rclone and FUSE.
"""

import os
import random
import re
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import torch
from stored_tables import Row

from decent.files.run_folder import RunFolder
from decent.runtime.shared.checkpoint_files import Checkpoints

RUNS = 20
STEPS = 120
METHODS = {"default": [], "gossip": ["--averaging", "gossip"]}
PREEMPTIONS = (0, 1, 0, 1, 2)
"""how often both machines of a run are lost, in turn"""
CACHE = (
    "--vfs-cache-mode full --dir-cache-time 10s --vfs-cache-poll-interval 10s --vfs-write-back 1s "
    "--vfs-cache-max-size 10G --vfs-fast-fingerprint"
)
"""as in SkyPilot's MOUNT_CACHED"""
UPLOAD_S = 3.0
"""the time that a mount gets for its last uploads after a run, as SkyPilot waits for them"""
PATIENCE_S = 60.0
DECENT = sys.executable, "-c", "from decent.cli import main; main()"
SCRIPT = f"""
import os, time, torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
teacher = torch.randn(64, 64) / 8
model = torch.nn.Linear(64, 64, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 2.0)
for step, batch in enumerate(DataLoader(torch.randn({STEPS} * 32, 64), 32), 1):
    loss = (model(batch) - batch @ teacher).square().mean()
    optimizer.zero_grad()
    loss.backward()
    time.sleep(0.005 * len(batch))
    print("step", step, flush=True)
    optimizer.step()
torch.save(model.state_dict(), os.environ["SAVED"])
"""


def wait_until(condition: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end_s:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.05)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def start_rclone(home: Path, *words: str) -> subprocess.Popen[bytes]:
    """Start rclone without the user's configuration and keys."""
    program = shutil.which("rclone") or sys.exit("this part needs rclone")
    command = [program, "--config", os.devnull, "--log-file", "rclone.log", *words]
    return subprocess.Popen(command, cwd=home, env={"PATH": os.environ["PATH"], "HOME": str(home)})


class Machine:
    """Runs the worker `me`, with the folder `stored` of the bucket at `port` mounted."""

    def __init__(self, home: Path, me: int, stored: Path, port: int) -> None:
        self.home = home
        self.me = me
        self.run = stored / f"run-{me}"
        self.saved = stored / f"final-{me}.pt"
        self._remote = f":s3,provider=Rclone,endpoint='http://127.0.0.1:{port}':{stored.name}"
        self._processes: list[subprocess.Popen[bytes]] = []
        (home / "mount").mkdir(parents=True)
        (home / "train.py").write_text(SCRIPT)

    def start(self, options: list[str], token: str) -> None:
        mount = "mount", self._remote, "mount", "--cache-dir", "cache", *CACHE.split()
        self._processes = [start_rclone(self.home, *mount)]
        wait_until((self.home / "mount").is_mount, "the mount")
        place = ["--place", str(self.me), "-o", f"mount/{self.run.name}"]
        variables = {"DECENT_TOKEN": token, "SAVED": f"mount/{self.saved.name}"}
        with (self.home / "output.txt").open("a") as output:
            self.command = subprocess.Popen(
                [*DECENT, "worker", *place, *options, "train.py"],
                cwd=self.home,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._processes.append(self.command)

    def lose(self) -> None:
        """Kill all processes and the mount at once, and delete the cache."""
        running = [psutil.Process(each.pid) for each in self._processes if each.poll() is None]
        children = [child for each in running for child in each.children(recursive=True)]
        for each in [*reversed(running), *children]:
            with suppress(psutil.NoSuchProcess):
                each.kill()
        while self._processes:
            self._processes.pop().wait()
        subprocess.run(["fusermount3", "-quz", self.home / "mount"], check=False)
        shutil.rmtree(self.home / "cache", ignore_errors=True)

    def checkpoint_step(self) -> int:
        """Return the step of the newest checkpoint that is in the bucket."""
        files = Checkpoints(self.run, self.me, 2)
        with suppress(OSError, IndexError):
            return int(torch.load(files.path(files.spans()[-1], "training"))["steps"])
        return 0

    def has_checkpoint_after(self, step: int) -> bool:
        return self.checkpoint_step() > step or self.command.poll() is not None

    def logs_at_checkpoint(self) -> dict[str, bytes] | None:
        """Return the bucket's logs up to its newest checkpoint; None if one does not reach it."""
        files = Checkpoints(self.run, self.me, 2)
        span = files.spans()[-1]
        state = torch.load(files.path(span, "training"))
        journals = files.load_communicator_state(span)["files"]
        lengths = {
            "metrics.jsonl": state["written"],
            "trace.jsonl": journals["trace"],
            "ledger.jsonl": journals["books"],
        }
        folder = RunFolder(self.run).worker(self.me).path
        logs = {
            name: max((each.read_bytes() for each in folder.rglob(name)), key=len, default=b"")
            for name in (*lengths, "log.txt")
        }
        last_line = f"step {state['steps']}\n".encode()
        if last_line not in logs["log.txt"] or any(len(logs[k]) < n for k, n in lengths.items()):
            return None
        lengths["log.txt"] = logs["log.txt"].index(last_line)
        return {name: logs[name][:length] for name, length in lengths.items()}

    def continues(self, logs: dict[str, bytes] | None) -> bool:
        """Return whether the final logs in the bucket begin as these did.

        Their ends may differ, because the pair may have resumed at an earlier checkpoint.
        """
        folder = RunFolder(self.run).worker(self.me).path
        return logs is not None and all(
            (folder / name).exists() and (folder / name).read_bytes().startswith(data[:100])
            for name, data in logs.items()
            if data
        )


def make_run(number: int, home: Path) -> Row:
    """Make one run in a bucket of its own, and judge it only by what the bucket has."""
    method = [*METHODS][number % len(METHODS)]
    preemptions = PREEMPTIONS[number % len(PREEMPTIONS)]
    stored = home / "store" / f"bucket-{number}"
    stored.mkdir(parents=True)
    port = free_port()
    machines = [Machine(home / f"{number}-{me}", me, stored, port) for me in range(2)]
    options = [*METHODS[method], "-n", "2", "--set", "runtime.checkpoint_s=3"]
    options += ["--set", "runtime.ledger=true"]
    chance = random.Random(number)
    steps = [0]
    earlier = []
    with ExitStack() as stack:
        server = start_rclone(home, "serve", "s3", "store", "--addr", f"127.0.0.1:{port}")
        stack.callback(server.wait)
        stack.callback(server.kill)
        for attempt in range(preemptions + 1):
            token = secrets.token_hex(32)
            rendezvous = ["--rendezvous", f"127.0.0.1:{free_port()}"]
            for machine in machines:
                stack.callback(machine.lose)
                machine.start([*options, *rendezvous], token)
            if attempt == preemptions:
                break
            wait_until(
                lambda: all(each.has_checkpoint_after(steps[-1]) for each in machines),
                "a checkpoint",
            )
            time.sleep(chance.uniform(0, 3))
            for machine in machines:
                machine.lose()
            steps.append(max(each.checkpoint_step() for each in machines))
            earlier += [(each, each.logs_at_checkpoint()) for each in machines]
        with suppress(TimeoutError):
            wait_until(lambda: all(each.command.poll() is not None for each in machines), "the end")
        codes = [each.command.poll() for each in machines]
        time.sleep(UPLOAD_S)
    outputs = [(each.home / "output.txt").read_text() for each in machines]
    return {
        "method": method,
        "preempted after the checkpoints of steps": ", ".join(map(str, steps[1:])) or "never",
        "exit codes": ", ".join(map(str, codes)),
        "errors and warnings": len(re.findall(r"error:|warning:|Traceback", "".join(outputs))),
        "results are complete": has_one_result(machines),
        "logs reached the checkpoint": all(logs is not None for _, logs in earlier),
        "and were continued": all(machine.continues(logs) for machine, logs in earlier),
    }


def has_one_result(machines: list[Machine]) -> bool:
    """Return whether all machines have a summary, the merged model, and the script's own file."""
    runs = [RunFolder(each.run) for each in machines]
    saved = [each.saved for each in machines]
    files = [*saved, *(each.summary for each in runs), *(each.merged for each in runs)]
    if not all(each.exists() for each in files):
        return False
    first, second = (torch.load(each)["weight"] for each in saved)
    return torch.equal(first, second) and len({each.merged.read_bytes() for each in runs}) == 1


def make_runs(home: Path, runs: int = RUNS) -> Iterator[Row]:
    for number in range(runs):
        yield make_run(number, home)
