"""A model whose values show which worker has learned from which. Scripts of real runs import this.

The model has a row for each lesson and each worker, and all values begin at START. In a step, a
worker adds STRIDE to its own row of the current lesson. So another row of that lesson can only grow
by what its worker has sent since the lesson began.

Scripts wait for each other by *marks*, which are files next to this module. They train meanwhile.
"""

import json
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

import decent

LESSONS = 4
START = 1.0
STRIDE = 1 / 64
PAUSE_S = 0.01
"""after each step, so that workers leave the processor to their communicators"""
MARKS = Path(__file__).parent / "marks"


def mark(name: str, content: object = "") -> None:
    """Tell the other workers, and the test, that something has happened."""
    unfinished = MARKS / f".{os.getpid()}"
    unfinished.write_text(str(content))
    unfinished.replace(MARKS / name)


def marked(name: str) -> bool:
    return (MARKS / name).exists()


def first_time(name: str) -> bool:
    """Return whether no process has asked with this name before."""
    was_asked = marked(name)
    mark(name)
    return not was_asked


def say(**values: Any) -> None:
    """Write values to the worker's log, where `Run.said` finds them."""
    print("said", json.dumps(values), flush=True)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class Learner:
    """The model of this worker, with rows of `width` values, and its `Gossip`."""

    def __init__(
        self,
        width: int = 8,
        optimizer: Callable[..., torch.optim.Optimizer] = torch.optim.SGD,
        **options: Any,
    ) -> None:
        world = decent.world()
        self.me = world.me
        self.everyone = range(world.n)
        self.lesson = 0
        self.rows = torch.nn.Parameter(torch.full((LESSONS, world.n, width), START))
        self.model = torch.nn.ParameterDict({"rows": self.rows})
        self.optimizer = optimizer([self.rows], lr=STRIDE)
        self.gossip = decent.Gossip(self.model, self.optimizer, **options)

    def loss(self) -> torch.Tensor:
        return -self.rows[self.lesson, self.me].sum()

    def step(self) -> None:
        self.optimizer.zero_grad()
        self.loss().backward()
        self.optimizer.step()
        say(step=self.gossip.steps)
        self.gossip.step(loss=float(self.gossip.steps))
        time.sleep(PAUSE_S)

    def train_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self.step()

    def train_to(self, step: int) -> None:
        self.train_until(lambda: self.gossip.steps >= step)

    def meet(self, name: str, among: Sequence[int] = ()) -> list[int]:
        """Train until these workers, by default all, have come here. Return at which steps."""
        names = [f"{name}-{worker}" for worker in among or self.everyone]
        mark(f"{name}-{self.me}", self.gossip.steps)
        self.train_until(lambda: all(map(marked, names)))
        return [int((MARKS / each).read_text()) for each in names]

    def learn(self, lesson: int, among: Sequence[int] = ()) -> None:
        """Train on a lesson until each of these workers, by default all, has learned from each."""
        self.lesson = lesson
        rows = [*(among or self.everyone)]
        self.train_until(lambda: self.rows[lesson, rows].mean(1).min() > START + STRIDE)
        self.meet(f"lesson-{lesson}", among)

    def end_together(self, among: Sequence[int] = ()) -> None:
        """Train until these workers, by default all, have made equally many steps."""
        names = [f"last-{worker}" for worker in among or self.everyone]
        mark(f"last-{self.me}", self.gossip.steps)
        while not all(map(marked, names)):
            time.sleep(PAUSE_S)
        self.train_to(max(int((MARKS / each).read_text()) for each in names) + 5)
