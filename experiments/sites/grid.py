"""The grid in virtual time: measure a contender in all cells, and compare the contenders."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from statistics import fmean

import click
from sites.clothes import SIZES, Cell
from sites.records import ROOT, Row

CONTENDERS = ("pooled", "default", "gossip", "FedAvg", "FedAdam")
OPTIMIZERS = ("SGD", "Adam")
SKEWS = ("Dirichlet 0.5", "Dirichlet 0.1", "two classes")
CELLS = (
    *(Cell("MLP", *each) for each in product(OPTIMIZERS, SKEWS, SIZES, (1, 0.1))),
    *(Cell("BN", each, "Dirichlet 0.1", "1:5", 1) for each in OPTIMIZERS),
    *(Cell("BN", each, "scanners", "equal", 1) for each in OPTIMIZERS),
)


def measure(contender: str, jobs: int, cells: Sequence[Cell] = CELLS) -> list[Row]:
    """Train all cells in so many processes."""
    path = os.pathsep.join(map(str, [ROOT, ROOT / "experiments"]))
    variables = os.environ | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1"}
    rows = {}

    def train(some: Sequence[Cell]) -> None:
        command = [sys.executable, "-P", "-m", "sites.cells", contender, json.dumps(some)]
        with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout:
                click.echo(f"{contender}: {line}", nl=False)
                row = json.loads(line)
                rows[row["cell"]] = row
        if process.returncode:
            raise click.ClickException(f"{contender} has failed in a cell, so nothing is stored")

    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(train, [cells[job::jobs] for job in range(jobs)]))
    return [rows[str(cell)] for cell in cells]


def tables(results: Mapping[str, Sequence[Row]]) -> list[list[Row]]:
    """Return a summary of each contender, and the mean accuracy in each cell."""
    means = {
        name: {row["cell"]: fmean(row["accuracy"]) for row in rows}
        for name, rows in results.items()
    }
    uplinks = {str(cell): cell.bits for cell in CELLS}
    summary = []
    for name, rows in results.items():
        sent = fmean(fmean(row["bits"]) / uplinks[row["cell"]] for row in rows)
        summary.append({"": name, "sent ÷ uplink": f"{sent:.2f}", **_summarise(means[name], means)})
    cells = [
        {"model, optimizer, data, sizes, bits": cell}
        | {name: f"{own[cell]:.1f}" for name, own in means.items()}
        for cell in means["pooled"]
    ]
    return [summary, cells]


def _summarise(own: Mapping[str, float], means: Mapping[str, Mapping[str, float]]) -> Row:
    gaps = {cell: pooled - own[cell] for cell, pooled in means["pooled"].items()}
    worst = max(gaps, key=gaps.__getitem__)
    return {
        "accuracy, %": f"{fmean(own.values()):.1f}",
        "furthest behind pooled (points)": f"{worst} ({gaps[worst]:.1f})" if gaps[worst] else "",
    }
