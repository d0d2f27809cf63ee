"""The run in which several workers train the common model by gossip.

Each takes batches of the size that one machine has. Their joint batch is n times larger, but is not
worth n steps, so they make more than an nth of the steps. Adam divides by the noise of one worker's
gradient, which shortens the mean step, so the learning rate rises. experiments/ddm-images measures
both for eight workers.
"""

from typing import Any

from decent.experts.model.records import COMMON
from decent.experts.model.settings import Settings
from decent.experts.task import CHECKPOINT_EVERY
from decent.experts.training.recipes import training_table

SPEEDUP_POWER = 2 / 3
RATE_POWER = 1 / 2
"""of the number of workers"""
WAIT = 0.9
"""the share of a step for which it may wait for its exchanges"""


def common_run(settings: Settings, folder: str, workers: int, device: str) -> dict[str, Any]:
    """Return the tables of the run's configuration, for the ensemble in `folder`."""
    table = training_table(settings, COMMON)
    recipe = ("warmup", "decay", "clip", "precision", "micro_batch", "compile")
    lr = table.lr * workers**RATE_POWER
    return {
        "seed": settings.seed,
        "workers": workers,
        "steps": max(1, round(table.steps / workers**SPEEDUP_POWER)),
        "batch_size": table.batch_size,
        "averaging": "gossip",
        "task": {"name": "decent.experts.task:Expert", "folder": folder, "expert": COMMON},
        "optimizer": {"name": "own", "lr": lr} | {key: getattr(table, key) for key in recipe},
        "exchange": {"wait": WAIT},
        "merge": {"alone": True},
        "runtime": {"device": device, "checkpoint_every": CHECKPOINT_EVERY, "records": 0},
    }
