"""Run `habits.py` alone and under decent, and compare the two."""

import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from filelock import FileLock

from experiments.tools.bench.gpu.runs import Command, Run, read_figures

Figures = dict[str, Any]
SCRIPT = Path(__file__).with_name("habits.py")
ON_CPU = os.environ.get("ON_CPU", "") not in ("", "0")
DEVICE = "cpu" if ON_CPU else "cuda"
LIMIT_S = 600 if ON_CPU else 150
"""All commands of a test have to end within this time."""
MARKS = [
    pytest.mark.real,
    pytest.mark.timeout(LIMIT_S + 30),
    pytest.mark.skipif(
        not (ON_CPU or torch.cuda.is_available()),
        reason="torch finds no GPU; ON_CPU=1 makes a dry run",
    ),
]
PAUSE = "--pause=0.01"
"""A GPU would be through all steps before the first few exchanges."""
ONE_BIT_FROM = 131_072
"""Models with fewer parameters are not exchanged in the one-bit code."""
MIN_EXCHANGES = 5
"""more than the start and the end of a run account for"""


class Project:
    """A user's folder with the script. The `stack` kills the commands that are left."""

    def __init__(self, folder: Path, shared: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.run = Run(folder / "run")
        self._shared = shared
        self._stack = stack
        self._end_s = time.perf_counter() + LIMIT_S
        self._commands = 0
        shutil.copy(SCRIPT, folder)

    def start(self, *arguments: str, folder: Path | None = None) -> Command:
        """Start Python with these arguments."""
        self._commands += 1
        left_s = self._end_s - time.perf_counter()
        command = Command(arguments, folder or self.folder, f"command-{self._commands}", left_s)
        return self._stack.enter_context(command)

    def launch(self, workers: int, *words: str) -> Command:
        return self.start(*self.run.launch_arguments(workers, *words))

    def decent(self, *words: str) -> str:
        """Run a command of decent that has to succeed, and return its output."""
        command = self.start("-m", "decent", *words)
        assert command.wait() == 0
        return command.output

    def alone(self, *arguments: str) -> Figures:
        """Return the figures of the script alone. Of all tests that need them, only one runs it."""
        kept = self._shared / " ".join(["alone", *arguments])
        with FileLock(f"{kept}.lock"):
            if not kept.exists():
                folder = self.folder / "alone"
                folder.mkdir()
                command = self.start(str(SCRIPT), *arguments, folder=folder)
                assert command.wait() == 0, command.output
                kept.write_text(command.output)
        return read_figures(kept.read_text())

    def figures(self, worker: int) -> Figures:
        """Return what the worker's script has printed so far."""
        return read_figures(self.run.log(worker))

    def wait_for_epochs(self, command: Command, worker: int, epochs: int) -> None:
        code = command.wait(until=lambda: self.figures(worker).get("epochs", 0) >= epochs)
        assert code is None, "the run has ended too early"

    def check_merged(self, among: list[int], failed: tuple[int, ...] = ()) -> None:
        """Check that these workers have exchanged during the training, and were merged."""
        summary = self.run.summary
        assert {each["worker"] for each in summary["faults"]} == {*failed}, summary["faults"]
        assert summary["merged_among"] == among
        for worker in among:
            result = self.run.result(worker)
            stats = result["stats"]
            assert result["parameters"] > ONE_BIT_FROM
            if summary["averaging"] == "gossip":
                assert stats["completed"] + stats["answered"] >= MIN_EXCHANGES, stats
            else:
                assert stats["means"] >= MIN_EXCHANGES, stats
                assert stats["values_sent"] > result["parameters"], stats

    def check_near(self, alone: Figures, workers: list[int], slack: float = 1.0) -> None:
        """Check that these workers have tested one model, which is about as good as `alone`."""
        assert alone["accuracy"] > 0.6, "the script learns too little for a comparison"
        for worker in workers:
            figures = self.figures(worker)
            print(f"worker {worker}: {figures}\nalone: {alone}")
            assert figures["device"] == alone["device"] == DEVICE
            assert figures["accuracy"] > alone["accuracy"] - 0.04 * slack
            assert figures["loss"] < alone["loss"] * (1 + 0.2 * slack)
            assert figures["loss"] == pytest.approx(self.figures(workers[0])["loss"], rel=0.02)
