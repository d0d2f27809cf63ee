"""Print the loss with and without each rule of the default: `rules.py [WORD ...]`.

Words select rows by the name of their rule.
"""

import math
import sys
import tomllib
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import torch

sys.path.append(str(Path(__file__).parents[1]))
import virtual_workers
from trainings import Cell, loss_together

from decent.learning import scaled_rates
from decent.user_scripts.step_size import BatchRateFactor
from decent.worker.continuous import drift, replica, shares, step_size
from experiments.tools.reproduce.provenance import describe_commit

Change = AbstractContextManager[Any]

SETTINGS = tomllib.loads(Path(__file__).with_name("quality.toml").read_text())
CELLS = msgspec.convert(SETTINGS["full"]["cells"], dict[str, Cell])
TWO_CLASSES = "two classes each, corrected"
CELLS |= {
    "one class each, corrected": replace(CELLS[TWO_CLASSES], workers=10, lr=0.08, steps=150),
    "text, two layers": Cell("text, two layers", 0.009, 400, 4),
    "images, constant rate": replace(CELLS["images, constant rate"], seeds=8),
    "text, two layers, divided": Cell("text, two layers", 0.003, 300, 4, 4, is_divided=True),
    "16 workers, high rate": Cell("images", 0.08, 150, 16, 16, decays=False, seeds=2),
}


def with_limits(**limits: Any) -> Change:
    return patch.object(virtual_workers, "train", partial(virtual_workers.train, **limits))


CHANGES: dict[str, tuple[Change, list[str]]] = {
    "no longer steps": (
        patch.object(step_size, "MOST_SCALE", 1.0),
        ["text, fast link", "text, slow link", "mild skew"],
    ),
    "no gain on slow links": (patch.object(step_size, "RARE", 1e300), ["text, slow link"]),
    "no upper bound": (
        patch.object(step_size, "MOST_SCALE", math.inf),
        ["16 workers, high rate"],
    ),
    "no warm-up": (patch.object(step_size, "WARM_SHARE", 1e-9), ["text, two layers"]),
    "no fading at the end": (patch.object(scaled_rates, "FADING", 1e9), ["images, constant rate"]),
    "no factor for Adam on parts": (
        patch.object(BatchRateFactor, "on_step"),
        ["text, divided", "text, two layers, divided"],
    ),
    "no holding of the own part": (
        patch.object(replica.Replica, "_hold", return_value=False),
        ["images, late", "images, divided and late"],
    ),
    "no collectors": (patch.object(replica, "LEAST_COLLECTORS", math.inf), ["12 workers"]),
    "no weights by speed": (with_limits(weighs_by_speed=False), ["unequal speeds"]),
    "no rounding of speeds": (patch.object(shares, "EQUAL", 1.0), ["unequal speeds"]),
    "drift: no correction": (patch.object(drift.DriftCorrection, "on_round"), [TWO_CLASSES]),
    "drift: no look-ahead": (patch.object(drift, "LOOK_AHEAD", 0.0), [TWO_CLASSES]),
    "drift: no lost rounds": (patch.object(drift, "LOST_ROUNDS", 0), [TWO_CLASSES]),
    "drift: no shortening": (patch.object(drift, "LONGEST", 1e9), ["one class each, corrected"]),
}
"""each change, and the cells in which it acts"""


def losses_of(name: str) -> list[float]:
    return [loss_together(CELLS[name], seed) for seed in range(CELLS[name].seeds)]


def main(words: list[str]) -> None:
    unchanged = cache(losses_of)
    print(f"Commit {describe_commit()}\n")
    print("| change | cell | loss | after the change | standard error of the difference |")
    print("|---|---|--:|--:|--:|")
    for name, (change, cells) in CHANGES.items():
        is_selected = not words or any(word in name for word in words)
        if not is_selected:
            continue
        for cell in cells:
            before = unchanged(cell)
            with change:
                after = losses_of(cell)
            error = "–"
            if len(after) > 1:
                error = f"{np.subtract(after, before).std(ddof=1) / len(after) ** 0.5:.3f}"
            losses = f"{fmean(before):.3f} | {fmean(after):.3f}"
            print(f"| {name} | {cell} | {losses} | {error} |", flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(sys.argv[1:])
