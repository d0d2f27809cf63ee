"""Fine-tune one model in four homes that accept no connections, and by each person alone.

The homes, and a host with a relay, are network namespaces of this machine, which needs root.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import emulated
import merges
import texts
from safetensors.torch import load_file
from small_language_model import make_base

from decent.config import load
from decent.dev.reproduce import Progress, style
from decent.dev.testbed import Testbed
from decent.learning import task as tasks
from decent.model.devices import torch_threads
from decent.topology import Link, family

Figures = dict[str, Any]
DECENT = [sys.executable, "-m", "decent"]
TASK = f"{Path(__file__).with_name('paced.py')}:Paced"
TOGETHER = "four homes, through a relay"
APART = "each person alone"


def measure(settings: Figures, progress: Progress) -> Figures:
    with TemporaryDirectory() as name:
        home = Path(name)
        texts.write_texts(home / "texts", settings["characters"])
        people = sorted((home / "texts").iterdir())
        base = dict(settings["base"])
        known = texts.base_texts(base.pop("characters"))
        progress("training the base", 0)
        with torch_threads(1):
            make_base(home / "base", known, **base)
        rows: dict[str, list[Figures]] = {TOGETHER: [], APART: []}
        seeds = settings["seeds"]
        for place, seed in enumerate(seeds):
            common = [*emulated.as_overrides(settings["common"]), f"seed={seed}"]
            common.append(f"task.model={home / 'base'}")
            progress(f"{TOGETHER}, seed {seed}", place / len(seeds))
            rows[TOGETHER].append(train_in_homes(home / f"{seed}", people, common, settings))
            progress(f"{APART}, seed {seed}", (place + 0.6) / len(seeds))
            rows[APART].append(train_apart(home / f"{seed}-apart", people, common, settings))
    return {
        "rows": rows,
        "gain": fmean(each["nats"] for each in rows[APART])
        - fmean(each["nats"] for each in rows[TOGETHER]),
        "time": fmean(each["s"] for each in rows[TOGETHER])
        / fmean(each["s"] for each in rows[APART]),
        "table": [
            {
                "trained": name,
                "seconds": merges.format_estimate([each["s"] for each in found]),
                "nats per token": merges.format_estimate([each["nats"] for each in found], 3),
                "adapters sent": round(fmean(each["sent"] for each in found), 1),
            }
            for name, found in rows.items()
        ],
    }


def train_in_homes(home: Path, people: list[Path], common: list[str], settings: Figures) -> Figures:
    """Train with one worker in each home. Each person has texts of their own."""
    home.mkdir()
    count = len(people)
    everywhere = family("complete", count + 1)  # the last host has the relay
    log = home / "log"
    with Testbed(everywhere, Link(settings["round_trip_s"] / 2)) as bed, log.open("w") as output:
        for host in bed.names[:count]:
            emulated.make_home(host, settings["up"])
        options = {"cwd": home, "env": variables(settings), "stdout": output, "stderr": output}
        bed.start(count, [*DECENT, "relay"], **options)
        place = ["worker", "-n", str(count), "--rendezvous", f"{bed.addresses[count]}:29400"]
        workers = [
            bed.start(
                me,
                [*DECENT, *place, "--place", "{me}", "-o", "{me}", *own_settings(common, person)],
                **options,
            )
            for me, person in enumerate(people)
        ]
        codes = [worker.wait() for worker in workers]
    if any(codes):
        raise RuntimeError(log.read_text()[-2000:])
    return result_of(home / "0", people[0].parent, common)


def train_apart(home: Path, people: list[Path], common: list[str], settings: Figures) -> Figures:
    """Let each person train alone, all at the same time. Return the means of their results."""
    home.mkdir()
    runs = [home / person.name for person in people]
    command = [*DECENT, "launch", "-n", "1", "-o"]
    launched = [
        subprocess.Popen(
            [*command, str(run), *own_settings(common, person)],
            env=variables(settings),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for run, person in zip(runs, people, strict=True)
    ]
    codes = [each.wait() for each in launched]
    if any(codes):
        raise RuntimeError(f"a run in {home} has failed")
    results = [result_of(run, people[0].parent, common) for run in runs]
    return {key: fmean(each[key] for each in results) for key in results[0]}


def own_settings(common: list[str], person: Path) -> list[str]:
    """Return what a worker trains, on the texts of one person."""
    given = [*common, f"task.name={TASK}", f"task.data={person}", "averaging=pairs"]
    return ["finetune", *(word for each in given for word in ("--set", each))]


def variables(settings: Figures) -> dict[str, str]:
    """Return the environment of all workers."""
    own = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "DECENT_TOKEN": "homes"}
    return {**os.environ, **own, "PACE_S": str(settings["pace_s"])}


def result_of(run: Path, everything: Path, common: list[str]) -> Figures:
    """Return the result of the run of worker 0 in the folder `run`.

    s       seconds from the start of the processes to the merged adapter
    nats    loss of this adapter on the held-out texts of all people
    sent    adapters that the worker has sent before the merge
    """
    config = load(None, [*common, "task.name=finetune", f"task.data={everything}"])
    task = tasks.load("finetune", config.seed, **config.task.options)
    model = task.model()
    model.load_state_dict(load_file(run / "merged.safetensors"), strict=False)
    summary = json.loads((run / "summary.json").read_text())
    return {
        "s": summary["wall_s"],
        "nats": task.evaluate(model)["loss"],
        "sent": summary["workers"][0]["models_sent"] or 0.0,
    }


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for place, (name, found) in enumerate(figures["rows"].items()):
        points = [[each[key] for each in found] for key in ("s", "nats")]
        axes.plot(*points, "o", color=style.CYCLE[place], label=name)
    style.finish(axes, x="seconds, with the start", y="nats per token, on everyone's texts")
    style.save(figure, folder / "loss.svg")
