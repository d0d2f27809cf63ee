"""Starts real runs, from this process or as commands, and reads what they have left.

Runs from this process share one fork server, so each takes a second or two. A command has to import
torch again.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from cli.conftest import decent as command_line
from launcher.jobs import alive, below

import decent
from decent.files.records import Summary, WorkerStatus
from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from decent.model.model_file import load_state
from real import learner

PATIENCE_S = 150.0
"""only a test that fails waits so long"""


def wait_until(condition: Callable[[], object], describe: Callable[[], str]) -> None:
    """Wait for a condition. If that takes too long, fail with what `describe` returns."""
    end_s = time.perf_counter() + PATIENCE_S
    while not condition():
        assert time.perf_counter() < end_s, describe()
        time.sleep(0.05)


class Run:
    """The folder of a run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.files = RunFolder(folder)

    @property
    def summary(self) -> Summary:
        return read_json(self.files.summary)

    @property
    def faults(self) -> dict[int | None, str]:
        return {each["worker"]: each["what"] for each in self.summary["faults"]}

    @property
    def merged(self) -> dict[str, torch.Tensor]:
        return load_state(self.files.merged)

    def model_of(self, worker: int) -> dict[str, torch.Tensor]:
        """Return what a worker has contributed to the merge, or had when it ended without one."""
        return load_state(self.files.worker(worker).model)

    def result_of(self, worker: int) -> dict[str, Any]:
        return read_json(self.files.worker(worker).result)

    def log(self, worker: int) -> str:
        return self.files.worker(worker).log.read_text()

    def said(self, worker: int, name: str) -> list[Any]:
        """Return the values that the worker's script has given to `learner.say` by this name."""
        lines = [line for line in self.log(worker).splitlines() if line.startswith("said ")]
        records = [json.loads(line.removeprefix("said ")) for line in lines]
        return [each[name] for each in records if name in each]

    def events(self, worker: int, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind in a worker's trace."""
        events = read_lines(self.files.worker(worker).trace)
        return [each for each in events if each["event"] == kind]

    def audit(self) -> str:
        """Check that the ledgers balance, and return what the audit says."""
        done = command_line("report", "--audit", self.folder)
        assert done.exit_code == 0, done.output
        return done.stdout

    def check_merged(self, among: Iterable[int], failed: Collection[int] = ()) -> None:
        """Check that these workers are in the merged model, and that no others than the `failed`
        ones have a fault."""
        assert self.faults.keys() == {*failed}, self.faults
        assert self.summary["merged_among"] == [*among]
        assert not self.summary["interrupted"]

    def check_exact_mean(self, among: Iterable[int]) -> None:
        """Check that the merged model is the weighted mean of what these workers contributed."""
        weights = {worker: self.result_of(worker)["weight"] for worker in among}
        for name, merged in self.merged.items():
            total = sum(weight * self.model_of(worker)[name] for worker, weight in weights.items())
            torch.testing.assert_close(merged, total / sum(weights.values()))

    def check_learned(self, lesson: int, workers: Iterable[int]) -> None:
        """Check that the merged model of a `Learner` has this lesson of just these workers."""
        growth = self.merged["rows"][lesson].mean(1) - learner.START
        assert (growth > learner.STRIDE / 8).nonzero().flatten().tolist() == [*workers], growth


def read_lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


class Command:
    """A `decent` command that runs in the `folder`, and writes its output to a `file`."""

    def __init__(self, words: Iterable[str], folder: Path, file: Path) -> None:
        self._file = file
        with file.open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "decent", *words],
                cwd=folder,
                env=os.environ | {"DECENT_TOKEN": "the secret of a test"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        """What it has printed, in one line."""
        return " ".join(self._file.read_text().split())

    @property
    def processes(self) -> set[int]:
        """The command, and all processes that descend from it."""
        if self.process.poll() is not None:
            return set()
        return {self.process.pid, *below(self.process.pid)}

    def press_ctrl_c(self) -> None:
        os.killpg(self.process.pid, signal.SIGINT)

    def kill(self) -> None:
        """End all its processes, as a loss of power does."""
        send(signal.SIGKILL, self.processes)
        self.process.wait()


def send(number: signal.Signals, pids: Iterable[int]) -> None:
    """Send a signal to those of these processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


class Project:
    """A user's folder, with the script `train.py`, the module `learner`, and the runs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.run = Run(folder / "run")
        self.statuses: list[WorkerStatus] = []
        """the latest ones of a run from this process"""
        self._commands: list[Command] = []
        self._pids: set[int] = set()
        shutil.copy(learner.__file__, folder)
        (folder / "marks").mkdir()

    def write(self, script: str) -> Path:
        path = self.folder / "train.py"
        path.write_text(script)
        return path

    def mark(self, name: str) -> None:
        (self.folder / "marks" / name).touch()

    def marked(self, *names: str) -> bool:
        return all((self.folder / "marks" / name).exists() for name in names)

    # runs from this process

    def launch(self, script: str, workers: int, *settings: str, **options: Any) -> Run:
        """Run a script to its end. The `options` are those of `run_plan`."""
        file = self.write(script)
        return self.carry_out(file, self.run.folder, workers=workers, settings=settings, **options)

    def resume(self) -> Run:
        return self.carry_out(resume=self.run.folder)

    def carry_out(
        self,
        *arguments: Any,
        act: Callable[[list[WorkerStatus]], None] = lambda statuses: None,
        may_die: Collection[int] = (),
        **options: Any,
    ) -> Run:
        """Call `decent.run`, and `act` with each new status of its workers.

        Fail at once if a worker dies, unless it `may_die`: the others might wait for it.
        """
        end_s = time.perf_counter() + PATIENCE_S

        def on_status(statuses: list[WorkerStatus]) -> None:
            self.statuses = statuses
            for status in statuses:
                self._pids |= {status[key] for key in ("pid", "communicator") if key in status}
                assert status["state"] != "dead" or status["worker"] in may_die, self.describe()
            assert time.perf_counter() < end_s, self.describe()
            act(statuses)

        result = decent.run(*arguments, on_status=on_status, **options)
        assert result.ok == (not self.run.faults)
        return self.run

    # commands

    def start(self, *words: str) -> Command:
        file = self.folder / f"command-{len(self._commands)}.txt"
        self._commands.append(Command(words, self.folder, file))
        return self._commands[-1]

    def wait_for_marks(self, names: Iterable[str], *commands: Command) -> None:
        """Wait until the scripts have made these marks. Fail if a command ends before."""
        names = [*names]

        def are_there() -> bool:
            have_ended = [each for each in commands if each.process.poll() is not None]
            found = self.marked(*names)
            assert found or not have_ended, self.describe()
            return found

        wait_until(are_there, self.describe)
        for command in commands:
            self._pids |= command.processes

    def check_exit(self, command: Command, code: int) -> None:
        """Wait until the command has ended, and check its exit code."""
        wait_until(lambda: command.process.poll() is not None, self.describe)
        assert command.process.returncode == code, self.describe()

    # the end of a test

    def check_nothing_runs(self) -> None:
        """Check that all processes of the runs so far end by themselves."""
        wait_until(lambda: not any(map(alive, self._pids)), self.describe)
        self._pids.clear()

    def close(self) -> None:
        """Kill the commands that a failed test has left. Check that nothing else is left."""
        for command in self._commands:
            command.kill()
        try:
            self.check_nothing_runs()
        finally:
            send(signal.SIGKILL, filter(alive, self._pids))

    def describe(self) -> str:
        """Return the marks, and the ends of all logs, for the message of a failure."""
        parts = [f"marks: {sorted(each.name for each in (self.folder / 'marks').iterdir())}"]
        for file in sorted([*self.folder.glob("command-*.txt"), *self.folder.rglob("log.txt")]):
            lines = file.read_text().splitlines()
            messages = [line for line in lines[:-1] if not line.startswith("said ")]
            parts.append("\n".join([f"{file}:", *messages[-20:], *lines[-1:]]))
        return "\n\n".join(parts)
