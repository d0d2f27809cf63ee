"""Real processes on this machine: a slow worker, forty workers, and memory under churn."""

import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Any

import psutil

import decent
from decent import config as configs
from decent.dev.chaos.churn import launch_with_churn
from decent.dev.chaos.faults import FaultSettings
from decent.dev.chaos.run import paced_config
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.inputs.churn import Change, Churn
from decent.schedule import stream

SCRIPTS = {"unchanged": "sleeping.py", "decent.shard": "sharded.py"}


def with_slow_worker(
    script: str, n: int, slowdown: float, steps: int, sample_s: float, batch: int, out: Path
) -> dict[str, Any]:
    """Train `n` workers, of which one is slower, and return a row of the table."""
    began_s = time.time()
    arguments = [str(each) for each in (batch, steps, sample_s, slowdown)]
    settings = {"averaging": "gossip", "runtime.shared_memory": False, "exchange.wait": 0}
    result = decent.run(
        Path(__file__).with_name(SCRIPTS[script]),
        out,
        workers=n,
        settings=settings,
        arguments=arguments,
    )
    command_s = time.time() - began_s
    logs = "\n".join(each.log.read_text() for each in RunFolder(out).existing_workers())
    lines = [line.split()[1:] for line in logs.splitlines() if line.startswith("step ")]
    first_s: dict[str, float] = {}  # when each sample was trained on
    for at_s, *rows in sorted(lines, reverse=True):
        first_s |= dict.fromkeys(rows, float(at_s))
    ideal_s = (len(first_s) - batch) * sample_s / (n - 1 + 1 / slowdown)
    return {
        "script": script,
        "workers": n,
        "one slower by": slowdown,
        "of the summed speeds": ideal_s / (max(first_s.values()) - min(first_s.values())),
        "with start and merge": ideal_s / command_s,
        "samples left out, %": 100 * (1 - len(first_s) / batch / steps),
        "merged": len(result.summary["merged_among"]),
    }


def soak(minutes: float, out: Path) -> dict[str, Any]:
    """Replace one of eight workers again and again. Watch the first two, which stay."""
    victims = stream(0, "victims").integers(2, 8, size=round(3 * minutes)).tolist()
    changes = [
        Change(2 * k + 1 + joins, joins, worker)
        for k, worker in enumerate(victims)
        for joins in (False, True)
    ]
    words = [
        "workers=8",
        "averaging=gossip",
        "task.hidden=2048",
        "simulation.step_s=1",
        "runtime.records=0",
        "runtime.chunk_kib=128",
    ]
    config = paced_config(
        configs.load("chaos", words), FaultSettings(duration_s=60 * minutes), False
    )
    samples = defaultdict[int, dict[int, tuple[float, int]]](dict)  # by quarter, and then by step

    def measure(statuses: list[WorkerStatus]) -> None:
        step = statuses[0]["step"]
        quarter = samples[4 * step // config.steps]
        if statuses[0]["state"] == "training" and step % 5 == 1 and step not in quarter:
            watched = [
                psutil.Process(each[key])
                for each in statuses[:2]
                for key in ("pid", "communicator")
            ]
            megabytes = sum(each.memory_info().rss for each in watched) / 2e6
            quarter[step] = megabytes, sum(each.num_fds() for each in watched) // 2

    outcome = launch_with_churn(Churn(8, 8, tuple(changes)), config, out, on_status=measure)
    medians = [[*map(median, zip(*samples[k].values(), strict=True))] for k in range(4)]
    return {
        "minutes": minutes,
        "replaced workers": len(victims),
        "MB of a worker, by quarter": ", ".join(f"{each[0]:.0f}" for each in medians),
        "descriptors": ", ".join(f"{each[1]:.0f}" for each in medians),
        "other faults": len(outcome["faults"]),
        "merged": len(outcome["merged_among"]),
    }
