"""Complete runs of real processes, and helpers to examine them.

All tests of one session share a fork server, so that torch is imported once.
"""

import fcntl
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from decent import config as configs
from decent.config import Config
from decent.inputs.script import Script
from decent.launcher import launch

Statuses = list[dict[str, Any]]
PATIENCE_S = 150.0
PACED = 'task={name = "decent.dev.chaos.task:PacedTask", step_s = 0.02}'
"""A setting: digits with steps of 20 ms, so that a test can act before a short run has ended."""
SCRIPT = """
import sys, time
import torch
import decent

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gossip = decent.Gossip(model, optimizer)
me = gossip.world.me
"""
"""The beginning of a user's script."""


def config(workers: int, **settings: Any) -> Config:
    """Return a configuration: digits, with `settings` (`__` stands for a dot in keys)."""
    given = [f"{key.replace('__', '.')}={value}" for key, value in settings.items()]
    return configs.load(None, [f"workers={workers}", *given])


class Job:
    """Launches a run from this process; `act` is called with the statuses while it runs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seen: Statuses = []
        self.config = Config()
        """that of the run, with its script"""

    def run(
        self,
        config: Config,
        script: str | None = None,
        arguments: list[str] | None = None,
        act: Callable[[Statuses], None] | None = None,
    ) -> dict[str, Any]:
        end_s = time.perf_counter() + PATIENCE_S
        self.config = config
        if script is not None:
            path = self.folder / "script.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(script)
            self.config = config.running(Script(file=str(path), arguments=tuple(arguments or ())))

        def on_status(statuses: Statuses) -> None:
            self.seen = statuses
            if act is not None:
                act(statuses)
            assert time.perf_counter() < end_s, f"the run does not end: {statuses}"

        return launch(self.config, self.folder / "run", on_status=on_status)

    def log(self, worker: int) -> str:
        return (self.folder / "run/workers" / str(worker) / "log.txt").read_text()

    def events(self, worker: int) -> list[dict[str, Any]]:
        trace = self.folder / "run/workers" / str(worker) / "trace.jsonl"
        return [json.loads(line) for line in trace.read_text().splitlines()]

    def ledger(self, worker: int) -> list[dict[str, Any]]:
        ledger = self.folder / "run/workers" / str(worker) / "ledger.jsonl"
        return [json.loads(line) for line in ledger.read_text().splitlines()]

    def said(self, worker: int) -> list[str]:
        return self.log(worker).splitlines()


class KillAt:
    """Kills `worker` once it is in `state` and has done so many steps."""

    def __init__(self, worker: int, state: str = "training", step: int = 0) -> None:
        self.worker, self.state, self.step, self.done = worker, state, step, False

    def __call__(self, statuses: Statuses) -> None:
        status = statuses[self.worker]
        if not self.done and status["state"] == self.state and status["step"] >= self.step:
            os.kill(status["pid"], signal.SIGKILL)
            self.done = True


@contextmanager
def locked_elsewhere(folder: Path) -> Iterator[None]:
    """Lock a run folder like another process that runs workers in it."""
    handle = os.open(folder, os.O_RDONLY)
    fcntl.flock(handle, fcntl.LOCK_EX)
    try:
        yield
    finally:
        os.close(handle)


def alive(pid: int) -> bool:
    """Return whether a process runs. A zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def below(pid: int) -> set[int]:
    """Return all processes that descend from `pid`."""
    parents = {}
    for stat in Path("/proc").glob("[1-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            parents[int(stat.parent.name)] = int(stat.read_text().rpartition(")")[2].split()[1])
    found, more = set[int](), {pid}
    while more:
        more = {child for child, parent in parents.items() if parent in more} - found
        found |= more
    return found
