"""Train cells of the grid, and print a line of JSON for each.

python -m sites.cells CONTENDER CELLS
"""

import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from sites import federated, virtual
from sites.clothes import Cell, Score, pooled

SEEDS = (101, 102, 103)
TUNING_SEEDS = (1,)
UNTUNED: dict[str, Callable[[Cell, int], Score]] = {
    "pooled": pooled,
    "default": virtual.in_step,
    "gossip": partial(virtual.in_step, words=["averaging=gossip"]),
}


def measure_cell(contender: str, cell: Cell) -> dict[str, Any]:
    """Return a contender's accuracy and traffic in a cell for each seed, and its tuned settings."""
    row: dict[str, Any] = {"cell": str(cell)}
    if contender in UNTUNED:
        train = UNTUNED[contender]
    else:
        row["settings"] = federated.tuned(contender, cell, TUNING_SEEDS)
        train = partial(federated.federated, contender, settings=row["settings"])
    scores = [train(cell, seed) for seed in SEEDS]
    row["accuracy"] = [each.accuracy for each in scores]
    row["bits"] = [round(each.bits, 3) for each in scores]
    return row


if __name__ == "__main__":
    torch.set_num_threads(1)
    for fields in json.loads(sys.argv[2]):
        print(json.dumps(measure_cell(sys.argv[1], Cell(*fields))), flush=True)
