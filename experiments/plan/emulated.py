"""Run real workers on emulated hosts, and measure their run. This needs root.

The hosts share the cores of this machine, so a local step also waits for `step_s`, as if another
device computed it.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

from decent.dev.chaos.task import PacedTask
from decent.files.run_folder import RunFolder
from decent.observe.traces import find_exchanges, read_events
from decent.topology import Topology, save
from experiments.tools.testbed import Testbed

Figures = dict[str, Any]


class WaitingTask(PacedTask):
    """A task whose steps wait for `step_s`. A worker does not make up for lost time."""

    def loss(self, model: Any, batch: Any) -> Any:
        time.sleep(self.step_s)
        return self._task.loss(model, batch)


def make_configuration(ring: Topology, home: Path, settings: Figures) -> Figures:
    """Return the settings of a run on this topology, whose file is written to the folder `home`."""
    home.mkdir()
    save(ring, home / "ring.toml")
    task = {"name": f"{Path(__file__).resolve()}:WaitingTask", "hidden": settings["hidden"]}
    task |= {"lr": settings["lr"], "step_s": settings["step_s"]}
    return {
        "steps": settings["steps"], "seed": settings["seed"],
        **{f"task.{key}": value for key, value in task.items()},
        "topology.name": str(home / "ring.toml"), "topology.rate": "own",
    }  # fmt: skip


def as_overrides(settings: Figures) -> list[str]:
    """Return settings as `--set` takes them."""
    return [f"{key}={json.dumps(value)}" for key, value in settings.items()]


def run(ring: Topology, home: Path, given: Figures) -> Figures:
    """Run real workers with these settings, one on each host, and return their measures."""
    home.mkdir()
    settings = [word for each in as_overrides(given) for word in ("--set", each)]
    place = ["--place", "{me}", "-n", str(ring.n), "--rendezvous", "{first}:29400", "-o", "{me}"]
    command = [sys.executable, "-m", "decent", "worker", *place, *settings]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "DECENT_TOKEN": "links"}
    with Testbed(ring) as bed, (home / "log").open("w") as log:
        workers = [
            bed.start(me, command, cwd=home, env=environment, stdout=log, stderr=log)
            for me in range(ring.n)
        ]
        codes = [each.wait() for each in workers]
    if any(codes):
        raise RuntimeError((home / "log").read_text()[-2000:])
    return measure_run([home / str(me) for me in range(ring.n)])


def measure_run(runs: list[Path]) -> Figures:
    """Return measures of a run, in which worker k has written to the folder runs[k].

    step        mean seconds of a local step
    exchange    median seconds of an exchange
    run         mean seconds from the first step to the merge
    distance    distance of the models from their mean before the merge, as a root mean square
    """
    runs_s = []
    steps_s = []
    exchanges_s = []
    squared_distances = []
    merged = load_file(runs[0] / "merged.safetensors")
    for me, run in enumerate(runs):
        own = RunFolder(run).worker(me)
        trace = [json.loads(line) for line in own.trace.read_text().splitlines()]
        steps = [event for event in trace if event["event"] == "gradient"]
        training_s = steps[-1]["s"] - steps[0]["s"]
        steps_s.append(training_s / (steps[-1]["steps"] - steps[0]["steps"]))
        merge_s = next(event["s"] for event in trace if event["event"] == "merge")
        runs_s.append(merge_s - steps[0]["s"])
        for exchange in find_exchanges(read_events(run, me)):
            if not exchange.unanswered:
                exchanges_s.append(exchange.end_s - exchange.start_s)
        model = load_file(own.model)
        squared = sum(float(np.sum((model[k] - merged[k]) ** 2.0)) for k in merged)
        squared_distances.append(squared)
    return {
        "step": float(np.mean(steps_s)),
        "exchange": float(np.median(exchanges_s)) if exchanges_s else 0.0,
        "run": float(np.mean(runs_s)),
        "distance": float(np.mean(squared_distances)) ** 0.5,
    }  # fmt: skip
