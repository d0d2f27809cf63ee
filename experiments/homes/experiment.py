"""Measure the time to an accuracy of workers in several homes, which may accept connections or not.

The homes, and a host with a relay, are network namespaces of this machine, which needs root. Each
home sends at most `up` per second. The script of a worker is `racer.py`.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import emulated

from decent.dev.reproduce import Progress, style
from decent.dev.testbed import Testbed
from decent.topology import Link, family

Figures = dict[str, Any]
SCRIPT = Path(__file__).parents[1] / "racer.py"


def measure(settings: Figures, progress: Progress) -> Figures:
    races: dict[str, list[Figures]] = {name: [] for name in settings["contenders"]}
    seeds = settings["seeds"]
    for i, seed in enumerate(seeds):
        for j, (name, contender) in enumerate(settings["contenders"].items()):
            progress(f"{name}, seed {seed}", (i + j / len(races)) / len(seeds))
            races[name].append(race({**settings, **contender, "seed": seed}))
    seconds = {name: [each["s"] for each in found] for name, found in races.items()}
    medians = {name: statistics.median(each) for name, each in seconds.items()}
    return {
        "relay/open": medians["gossip, relay"] / medians["gossip, open ports"],
        "worst accuracy": min(each["accuracy"] for found in races.values() for each in found),
        "seconds": seconds,
        "table": [
            {
                "contender": name,
                "seconds": medians[name],
                "from": min(seconds[name]),
                "to": max(seconds[name]),
                "steps": statistics.median(each["step"] for each in races[name]),
            }
            for name in races
        ],
    }


def race(settings: Figures) -> Figures:
    """Train in all homes until worker 0 has reached the target. Return its last evaluation."""
    count = settings["homes"]
    everywhere = family("complete", count + 1)  # the last host has the relay
    link = Link(settings["round_trip_s"] / 2)
    with TemporaryDirectory() as home, Testbed(everywhere, link) as bed:
        for name in bed.names[:count]:
            emulated.make_home(name, settings["up"], is_open=settings["open"])
        own = {key: value for key, value in settings.items() if key != "contenders"}
        script = [str(SCRIPT), json.dumps({**own, "home": home})]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "DECENT_TOKEN": "homes"}
        environment |= {"GLOO_SOCKET_IFNAME": "eth0", "MASTER_ADDR": bed.addresses[0]}
        environment |= {"MASTER_PORT": "29400", "WORLD_SIZE": str(count)}
        log_file = Path(home) / "log.txt"
        with log_file.open("w") as log:
            output = {"cwd": home, "stdout": log, "stderr": log}
            command = [sys.executable]
            if settings["method"] == "gossip":
                decent = [sys.executable, "-m", "decent"]
                bed.start(count, [*decent, "relay"], env=environment, **output)
                command = [*decent, "worker", "--rendezvous", f"{bed.addresses[count]}:29400"]
                command += ["--set", "topology.name=complete"]
                command += ["--set", f"topology.rate={settings['rate']}"]
            workers = [
                bed.start(me, [*command, *script], env=environment | {"RANK": str(me)}, **output)
                for me in range(count)
            ]
            workers[0].wait()
        seen = Path(home) / "seen.jsonl"
        if not seen.exists():
            raise RuntimeError(log_file.read_text()[-2000:])
        last: Figures = json.loads(seen.read_text().splitlines()[-1])
        return last


def plot(figures: Figures, folder: Path) -> None:
    figure, axes = style.panels(1, width=6.4)
    for place, seconds in enumerate(figures["seconds"].values()):
        axes.plot(seconds, [place] * len(seconds), "o", color=style.CYCLE[place])
    axes.set_yticks(range(len(figures["seconds"])), list(figures["seconds"]))
    axes.invert_yaxis()
    style.finish(axes, x="seconds until the accuracy is reached", y="")
    style.save(figure, folder / "time.svg")
