"""Run a script without decent and with it. What it does alone is the right answer."""

import ast
import math
import os
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from textwrap import indent
from typing import Any
from unittest.mock import patch

import pytest
import torch
from real.runs import Project, Run, read_lines
from safetensors.torch import load_file

from attached.alone import run_in_fork

TOY = Path(__file__).with_name("toy.py")
MARGIN = 0.1
"""for the root of the mean squared error, which is about 2 for an untrained model.

The workers begin with the weights of the run alone, so that is their reference. They shuffle in
another order, which shifts each script's excess by a fixed amount. `pytest -rP` shows the excess.
"""
LONG_STEPS = "import toy\ntoy.Sums.pause_s = 0.05\n"
"""for scripts whose final loss shows how well their first steps went, as with a short run of SGD.

With the usual pauses, these steps are over in a quarter of a second. A busy machine can delay a
process for that long, and the workers then train on stale models when it matters most.
Long steps make that rare. A delay of most of a second can still fail the comparison with DiLoCo.
"""


class Work:
    """The folder in which a script runs, and the notes of its processes (see `toy.note`)."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "work"
        self._notes = folder / "notes"
        self.folder.mkdir(parents=True)
        self._notes.mkdir()

    @contextmanager
    def entered(self) -> Iterator[None]:
        with chdir(self.folder), patch.dict(os.environ, NOTES=str(self._notes)):
            yield

    @property
    def files(self) -> set[Path]:
        return {each.relative_to(self.folder) for each in self.folder.rglob("*")}

    def noted(self, name: str, worker: int | None = None) -> list[Any]:
        files = sorted(self._notes.iterdir(), key=lambda each: each.stat().st_mtime)
        notes = [each for file in files for each in read_lines(file)]
        return [each[name] for each in notes if name in each and worker in (None, each["worker"])]

    def read(self, worker: int | None = None) -> Counter[int]:
        return Counter(sample for batch in self.noted("read", worker) for sample in batch)

    def last_batch_sizes(self, *workers: int) -> set[int]:
        """Return how many samples these workers have read together, in each of the last steps.

        One step would not do, because a worker may take any batch whole in order to time it.
        """
        last = (self.noted("read", each)[-5:] for each in workers)
        return {sum(map(len, parts)) for parts in zip(*last, strict=True)}


def guarded(script: str) -> str:
    """Return a script of which a child process repeats only the imports and definitions."""
    lines = []
    for statement in ast.parse(script).body:
        text = ast.unparse(statement)
        if not isinstance(statement, ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef):
            text = "if __name__ == '__main__':\n" + indent(text, "    ")
        lines.append(text)
    return "\n".join(lines)


class Comparison:
    """A `script` in a `project`, with a folder for its run alone and one for that with workers.

    If it needs a new `python`, as for a `sitecustomize`, each run alone has to import torch again.
    """

    def __init__(self, project: Project, script: str, python: Path | str | None = None) -> None:
        self.project = project
        self.alone = Work(project.folder / "alone")
        self.together = Work(project.folder / "together")
        self.margin = MARGIN
        has_processes = "toy.IN_PROCESS" in script or "'processes'" in script
        self._script = guarded(script) if has_processes else script
        self._python = python
        shutil.copy(TOY, project.folder)

    def run_alone(self) -> None:
        file = self.project.write(self._script)
        with self.alone.entered():
            variables = os.environ | {"WITHOUT_PAUSES": "1"}
            if self._python is not None:
                subprocess.run([self._python, file], env=variables, check=True)
            else:
                run_in_fork(file, variables)

    def run_together(self, workers: int, *settings: str, **options: Any) -> Run:
        with self.together.entered():
            return self.project.launch(self._script, workers, *settings, **options)

    def stop_and_resume(self, workers: int, between: Callable[[], object] = lambda: None) -> None:
        """Run a script that interrupts its run, and resume that."""
        with pytest.raises(KeyboardInterrupt):
            self.run_together(workers)
        between()
        with self.together.entered():
            self.project.resume().check_merged(range(workers))

    def check_same_job(self, workers: int, *settings: str, **options: Any) -> Run:
        """Run both, and check all that holds whether or not the steps are divided."""
        self.run_alone()
        run = self.run_together(workers, *settings, **options)
        run.check_merged(range(workers))
        self.check_same_result()
        for worker in range(workers):
            assert self.together.noted("same", worker) == self.alone.noted("same")
        assert Counter(self.together.noted("once")) == Counter(self.alone.noted("once"))
        return run

    def check_same_result(self) -> None:
        assert self.together.files == self.alone.files
        self.check_loss()

    def check_loss(self) -> None:
        """Check that no worker's error exceeds that of the one run alone by the `margin`."""
        together = max(self.together.noted("loss"), key=lambda loss: (math.isnan(loss), loss))
        alone = max(self.alone.noted("loss"))
        excess = math.sqrt(together) - math.sqrt(alone)
        print(f"excess error: {excess:+.3f}")
        assert excess < self.margin, f"the loss is {together}, and alone {alone}"

    def check_divided(self, workers: int) -> None:
        """Check that the workers have read what the script reads alone, each its part."""
        due = self.alone.read().total()
        assert 0.97 * due <= self.together.read().total() <= (1 + 0.1 * workers) * due
        if len({*self.alone.read().values()}) == 1:  # whole epochs
            assert (self.alone.read() - self.together.read()).total() <= 0.03 * due
        for worker in range(workers):
            assert self.together.read(worker).total() < 0.8 * due
        assert len({self.together.noted("noise", each)[-1] for each in range(workers)}) == workers

    def check_saved_is_merged(self) -> None:
        saved = load_file(self.together.folder / "model.safetensors")
        torch.testing.assert_close(saved, self.project.run.merged)
