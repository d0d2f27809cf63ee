"""Measure the memory of an unchanged script, alone and as one of several workers.

All processes of a command count, also the launcher. A page that several processes share is divided
among them (PSS).
"""

import json
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

import psutil

from decent.errors import RuntimeFault

SCRIPT = Path(__file__).with_name("plain_script.py")
BATCH_SIZE = 8
POLL_S = 0.5
TIMES = "times.json"


def bench_memory(
    params: int, steps: int, workers: int = 2, averaging: str = "all", saves: bool = False
) -> dict[str, dict[str, float]]:
    """Return the megabytes for each worker: the median during the steps, and the peak."""
    script = [SCRIPT.name, str(params), str(BATCH_SIZE), str(steps), TIMES]
    if saves:
        script.append("model.pt")
    launch = ["-m", "decent", "launch", "-n", str(workers), "--averaging", averaging]
    return {"alone": _measure(script, 1), "decent": _measure([*launch, *script], workers)}


def _measure(arguments: list[str], workers: int) -> dict[str, float]:
    samples = {}
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as log:
        shutil.copy(SCRIPT, folder)
        file = Path(folder, TIMES)
        command = [sys.executable, *arguments]
        process = psutil.Popen(command, stdout=log, stderr=log, cwd=folder)
        while process.poll() is None:
            with suppress(psutil.Error):  # a process has just ended
                family = [process, *process.children(recursive=True)]
                total = sum(each.memory_full_info().pss for each in family)
                samples[time.perf_counter()] = total / workers / 1e6
            time.sleep(POLL_S)
        if process.returncode:
            log.seek(0)
            raise RuntimeFault(f"the run has failed: {log.read().strip()[-400:]}")
        ends_s = json.loads(file.read_text())["ends_s"]
    nearest = [min(samples, key=lambda at_s: abs(at_s - end_s)) for end_s in ends_s]
    return {
        "training_mb": median(samples[at_s] for at_s in nearest),
        "peak_mb": max(samples.values()),
    }
