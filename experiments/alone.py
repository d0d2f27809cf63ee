"""Train the model of a race with one worker: `python alone.py EXPERIMENT LEARNING_RATE...`.

For each learning rate, this prints the steps until the target of `wide-area` or `outer-race`, and
the seconds that they take at the race's pace. The worker has all data, and the batch of one worker.
"""

from __future__ import annotations

import sys
from statistics import fmean, stdev
from typing import Any

import torch
from racer import PROBLEMS

from decent.reproduce.experiment import find_experiment

MOST_STEPS = 600


def steps_to_target(settings: dict[str, Any], lr: float) -> int | None:
    """Return after how many steps the model reaches the target, or None if it does not."""
    problem = PROBLEMS[settings.get("problem", "images")](settings, 0, 1)
    torch.manual_seed(settings["seed"])
    model = problem.model()
    optimizer = problem.optimizer(model, lr)
    for step in range(1, MOST_STEPS + 1):
        optimizer.zero_grad()
        problem.loss(model).backward()
        optimizer.step()
        if step % settings["look"] == 0:
            _, reached = problem.evaluate(model, settings["target"])
            if reached:
                return step
    return None


def main(name: str, rates: list[float]) -> None:
    """Print a line for each learning rate, with the seeds of the race."""
    torch.set_num_threads(1)
    settings = find_experiment(name).settings(fast=False)
    for lr in rates:
        found = [steps_to_target(settings | {"seed": k}, lr) for k in range(settings["seeds"])]
        seconds = [steps * settings["pace_s"] for steps in found if steps is not None]
        if len(seconds) < len(found):
            print(f"lr {lr}: steps {found}; not every seed reached the target")
        else:
            print(f"lr {lr}: steps {found}, {fmean(seconds):.0f} ± {stdev(seconds):.0f} s")


if __name__ == "__main__":
    main(sys.argv[1], [float(each) for each in sys.argv[2:]])
