"""The plan that is read from a script's loops is what the script then does."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from decent.integrations.attached.accelerate import read_plan
from decent.integrations.attached.loops import Lines, present_lines, present_loops
from decent.integrations.attached.training import Plan

BATCHES = 10
HEAD = """
import itertools
from types import SimpleNamespace
from tqdm import tqdm, trange
args = SimpleNamespace(epochs=3, max_steps=25, no_limit=None)
config = {"epochs": 3}
step = 0
"""
LOOPS = {
    "for e in range(3):\n for b in loader:\n  train()": 3,
    "for b in loader:\n train()": 1,
    "for e in range(1, args.epochs + 1):\n for k, b in enumerate(tqdm(loader)):\n  train()": 3,
    "for e in trange(config['epochs']):\n for b in loader:\n  train()": 3,
    "bar = tqdm(range(3))\nfor e in bar:\n for b in loader:\n  train()": 3,
    "def epoch():\n for b in loader:\n  train()\nfor e in range(args.epochs):\n epoch()": 3,
    "for seed in range(1):\n prepare()\n for e in range(2):\n  for b in loader:\n   train()": 2,
    "for e in range(3):\n for b in loader:\n  train()\n  step += 1\n"
    "  if step >= args.max_steps: break": 0,
    "for e in range(3):\n for b in loader:\n  train()\n  step += 1\n  if step >= 30: break": 3,
    "for e in range(3):\n for b in loader:\n  train()\n  step += 1\n"
    "  if args.no_limit and step >= args.no_limit: break": 3,
    "while step < args.max_steps:\n for b in loader:\n  train()\n  step += 1\n"
    "  if step == args.max_steps: break": 0,
    "batches = itertools.cycle(loader)\nfor step in range(17):\n next(batches)\n train()": 0,
    "bad_steps = 0\nfor e in range(3):\n for b in loader:\n  train()\n  bad_steps += 1\n"
    "  if bad_steps > 5: break\n  bad_steps = 0": 3,
    "for e in range(3):\n for b in loader:\n  train()\n for v in range(2):\n  step += 1\n"
    "  if step >= 4: break": 3,
}
"""a loop → its epochs, or 0 if it counts steps"""
UNKNOWN = [
    "for e in itertools.count():\n for b in loader:\n  train()\n if e == 2: break",
    "for e in range(next(iter([3]))):\n for b in loader:\n  train()",
]


class Script:
    """Runs a loop, and records the plan that is read at its first batch."""

    def __init__(self, source: str, folder: Path) -> None:
        self.steps = 0
        self.plan: Plan | None = None
        self._prepared_at: Lines = {}
        path = folder / "script.py"
        path.write_text(HEAD + source)
        runpy.run_path(str(path), {"loader": self, "train": self._train, "prepare": self._prepare})

    def _train(self) -> None:
        self.steps += 1

    def _prepare(self) -> None:
        self._prepared_at = present_lines()

    def __iter__(self) -> Iterator[int]:
        loops = present_loops(self._prepared_at)
        own = [each for each in loops if each.frame.f_code.co_filename.endswith("script.py")]
        self.plan = self.plan or read_plan(own, BATCHES, 1)
        yield from range(BATCHES)


@pytest.mark.parametrize(("source", "epochs"), LOOPS.items())
def test_the_plan_has_the_steps_that_python_makes(tmp_path: Path, source: str, epochs: int) -> None:
    script = Script(source, tmp_path)
    assert script.plan == Plan(script.steps, epochs)


@pytest.mark.parametrize("source", UNKNOWN)
def test_nothing_is_guessed_or_called(tmp_path: Path, source: str) -> None:
    assert Script(source, tmp_path).plan == Plan()


@pytest.mark.parametrize("words", [["--max_train_steps", "30"], ["--max-steps=30"]])
def test_steps_that_the_user_has_given_are_no_epochs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["script.py", *words])
    [source] = [each for each in LOOPS if ">= 30" in each]
    assert Script(source, tmp_path).plan == Plan(30)
