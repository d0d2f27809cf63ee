"""Repeat commands on idle and on busy cores, and print how much their accuracies differ.

    python experiments/steady.py
    python experiments/steady.py --repeats 2 "launch -n 4 --set schedule.every=10"

The exit code is 1 if the accuracies of a command are more than 1.5 points apart.
"""

import argparse
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from decent.files.run_folder import RunFolder
from decent.system.resources import cores

ROOT = Path(__file__).resolve().parents[1]
COMMANDS = [
    "launch -n 2",
    "launch -n 4 --averaging gossip",
    "launch -n 4 --averaging local-sgd",
    "launch -n 4 --averaging gossip --set schedule=examples/late.py:late",
]
MOST_POINTS = 1.5


@contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Keep `count` cores busy during the block."""
    loops = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def accuracy_of(command: str) -> float:
    """Run `decent COMMAND`, and return the accuracy of its merged model in percent."""
    with TemporaryDirectory() as home:
        folder = Path(home) / "run"
        words = [sys.executable, "-m", "decent", *shlex.split(command), "-o", str(folder)]
        run = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
        if run.returncode:
            raise SystemExit(f"decent {command} has failed:\n{run.stdout}{run.stderr}")
        result = json.loads(RunFolder(folder).worker(0).result.read_text())
    return 100 * float(result["merged"]["accuracy"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commands", nargs="*", default=COMMANDS, help="what follows `decent`")
    parser.add_argument("--repeats", type=int, default=5, help="runs on idle cores, and on busy")
    parser.add_argument("--loops", type=int, default=cores(), help="busy loops; 0: only idle runs")
    options = parser.parse_args()
    widest = 0.0
    for command in options.commands:
        print(f"decent {command}", flush=True)
        accuracies: list[float] = []
        for loops in sorted({0, options.loops}):
            began_s = time.perf_counter()
            with busy_loops(loops):
                found = [accuracy_of(command) for _ in range(options.repeats)]
            run_s = (time.perf_counter() - began_s) / options.repeats
            listed = " ".join(f"{each:.1f}" for each in found)
            print(f"  {loops} busy loops: {listed} %, {run_s:.0f} s a run", flush=True)
            accuracies += found
        points = max(accuracies) - min(accuracies)
        print(f"  range: {points:.2f} points", flush=True)
        widest = max(widest, points)
    return int(widest > MOST_POINTS)


if __name__ == "__main__":
    sys.exit(main())
