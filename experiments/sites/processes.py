"""Run a script with real processes: on the pooled data, at each site alone, or with decent."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import torch
from sites.records import HERE, ROOT, Row

SITES = range(3)
IN_OWN_NETWORK = (
    *("unshare", "-rnpf", "--kill-child", "--mount-proc", "sh", "-c"),
    'ip link set lo up && "$@" && grep lo: /proc/net/dev >traffic',
    "sh",
)
"""Run the words that follow with only a loopback device, and store its counters."""


class Cost(NamedTuple):
    """The time of a command, and the bytes of all its packets."""

    seconds: float
    traffic: int


class Run(NamedTuple):
    """The folders in which the sites have saved `model.pt`, their exit codes, and the cost."""

    folders: list[Path]
    codes: list[int]
    cost: Cost


def execute(command: Sequence[Any], folder: Path) -> Cost:
    """Run a command in a new `folder` and in a network of its own."""
    folder.mkdir(parents=True, exist_ok=True)
    variables = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, [ROOT, ROOT / "experiments"])),
        "OMP_NUM_THREADS": "1",
        "DECENT_NO_DISCOVERY": "1",
        "HF_HUB_OFFLINE": "1",
        "FLWR_TELEMETRY_ENABLED": "0",
    }
    words = [*IN_OWN_NETWORK, *map(str, command)]
    began_s = time.perf_counter()
    with (folder / "log").open("w") as log:
        done = subprocess.run(words, cwd=folder, env=variables, stdout=log, stderr=log)
    seconds = time.perf_counter() - began_s
    if done.returncode:
        raise click.ClickException(f"a run has failed; its logs are in {folder}")
    return Cost(seconds, int((folder / "traffic").read_text().split()[1]))


def run_script(contender: str, script: str, words: Sequence[Any], home: Path) -> Run:
    """Train with one of `scripts/`, and its arguments `words`, in the new folder `home`."""
    path = HERE / "scripts" / script
    alone = [sys.executable, path, *words]
    if contender == "pooled":
        return Run([home], [0], execute(alone, home))
    folders = [home / str(site) for site in SITES]
    if contender == "alone":
        costs = [execute([*alone, "--site", site], folders[site]) for site in SITES]
        return Run(folders, [0] * len(folders), max(costs))
    for folder in folders:
        folder.mkdir(parents=True)
    shutil.copy(path, folders[0])
    options = ["--averaging", "gossip"] if contender == "gossip" else []
    command = ["bash", HERE / "invite.sh", sys.executable, *options, script, *words]
    cost = execute(command, home)
    return Run(folders, [int((folder / "code").read_text()) for folder in folders], cost)


def judge(run: Run, pooled: Run, score: Callable[[dict[str, Any]], Any]) -> Row:
    """Return the score of each saved model, and the run's cost. A missing model has no score."""
    paths = [folder / "model.pt" for folder in run.folders]
    models = [torch.load(path) if path.exists() else None for path in paths]
    first = models[0]
    is_same = all(
        first and each and all(torch.equal(each[name], first[name]) for name in first)
        for each in models
    )
    return {
        "scores": [each and score(each) for each in (models[:1] if is_same else models)],
        "same": is_same,
        "codes": run.codes,
        "seconds": round(run.cost.seconds, 1),
        "pooled seconds": round(pooled.cost.seconds, 1),
        "bytes": run.cost.traffic,
    }


def describe_runs(rows: Sequence[Row]) -> Row:
    """Return the columns that the tables of real runs have in common."""
    seconds = sum(row["seconds"] for row in rows)
    codes = sorted({code for row in rows for code in row["codes"]})
    return {
        "one model": "yes" if all(row["same"] for row in rows) else "no",
        "exit code": ", ".join(map(str, codes)),
        "seconds": f"{seconds / len(rows):.0f}",
        "÷ pooled": f"{seconds / sum(row['pooled seconds'] for row in rows):.1f}",
        "MB": f"{sum(row['bytes'] for row in rows) / len(rows) / 1e6:,.0f}",
    }
