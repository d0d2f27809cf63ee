"""Measure what `decent launch` with one worker costs an unchanged script.

The script runs alone and under decent in turn, with no variable for threads set.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

from decent.errors import RuntimeFault

SCRIPT = Path(__file__).with_name("plain_script.py")
COMMANDS = {"alone": [], "decent": ["-m", "decent", "launch", "-n", "1"]}
"""the arguments of Python before the script"""


def bench_overhead(params: int, batch_size: int, steps: int, rounds: int) -> dict[str, Any]:
    """Return the median times of both commands, and the medians of comparisons within a round.

    A first, short run, in which Python may have to compile modules, does not count.
    """
    _measure("decent", 1, 1, 1)
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in COMMANDS}
    for number in range(rounds):
        for name in sorted(COMMANDS, reverse=number % 2 == 1):
            runs[name].append(_measure(name, params, batch_size, steps))
    figures: dict[str, Any] = {
        name: {key: median(run[key] for run in own) for key in own[0]} for name, own in runs.items()
    }
    pairs = [*zip(runs["decent"], runs["alone"], strict=True)]
    for step in ("mean_step", "median_step"):
        key = f"{step}_ms"
        figures[f"{step}_ratio"] = median(ours[key] / alone[key] for ours, alone in pairs)
    figures["longer_s"] = median(ours["command_s"] - alone["command_s"] for ours, alone in pairs)
    return figures


def _measure(name: str, *sizes: int) -> dict[str, float]:
    """Run the script with one of the `COMMANDS`, and return its threads and times."""
    environment = {key: text for key, text in os.environ.items() if "_NUM_THREADS" not in key}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "times.json")
        Path(folder, SCRIPT.name).write_bytes(SCRIPT.read_bytes())
        command = [sys.executable, *COMMANDS[name], SCRIPT.name, *map(str, sizes), file.name]
        start_s = time.perf_counter()
        done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=folder)
        end_s = time.perf_counter()
        if done.returncode:
            raise RuntimeFault(f"the run has failed: {(done.stderr or done.stdout).strip()[-400:]}")
        found = json.loads(file.read_text())
    steps_ms = [1000 * (after - before) for before, after in pairwise(found["ends_s"])]
    return {
        "threads": found["threads"],
        "start_s": found["ends_s"][0] - start_s,
        "mean_step_ms": mean(steps_ms),
        "median_step_ms": median(steps_ms),
        "end_s": end_s - found["ends_s"][-1],
        "command_s": end_s - start_s,
    }
