"""Does `decent simulate` rank the methods as real runs do? Needs root.

    python experiments/sites/ranking.py

The three labs train in a simulation, and then on emulated hosts with the same links.
"""

import os
import secrets
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean
from subprocess import STDOUT

import click
import torch

HERE = Path(__file__).resolve().parent
sys.path[:1] = [str(HERE.parent), str(HERE.parents[1])]

from sites.scripts.three_labs import accuracy_of, make_model  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

import decent  # noqa: E402
from decent.config.averaging import Averaging  # noqa: E402
from decent.files.outputs import new_name  # noqa: E402
from decent.topology import Link, family  # noqa: E402
from experiments.tools.testbed import Testbed  # noqa: E402

SCRIPT = HERE / "scripts" / "three_labs.py"
METHODS: tuple[Averaging, ...] = ("all", "gossip", "once")
SPLITS = 1, 2, 3
LATENCY_S, MBPS = 0.015, 10


def arguments_for(split: int) -> list[str]:
    return ["--split", str(split), "--site", "{worker}"]


def simulated(method: Averaging, split: int, folder: Path) -> float:
    """Return the accuracy of the merged model."""
    result = decent.run(
        SCRIPT,
        folder,
        arguments=arguments_for(split),
        workers=3,
        private=True,
        averaging=method,
        settings={"simulation.latency_s": LATENCY_S, "simulation.bandwidth_mbps": MBPS},
        simulate=True,
    )
    return accuracy_of(result.load_model(make_model()))


def real(method: Averaging, split: int, folder: Path) -> float:
    """Return the accuracy of the file that the first lab's script has saved."""
    command = [sys.executable, "-m", "decent", "worker", "--place", "{me}", "-n", "3"]
    command += ["--rendezvous", "{first}:29400", "--private", "--averaging", method]
    command += [str(SCRIPT), *arguments_for(split)]
    variables = os.environ | {"DECENT_TOKEN": secrets.token_hex(16), "DECENT_NO_DISCOVERY": "1"}
    with Testbed(family("complete", 3), Link(LATENCY_S, 1e6 * MBPS)) as bed:
        labs = []
        for me in range(3):
            home = folder / str(me)
            home.mkdir(parents=True)
            with (home / "log").open("w") as log:
                labs.append(
                    bed.start(me, command, cwd=home, env=variables, stdout=log, stderr=STDOUT)
                )
        if any(each.wait() for each in labs):
            raise click.ClickException(f"a run has failed; its logs are in {folder}")
    model = make_model()
    model.load_state_dict(torch.load(folder / "0" / "model.pt"))
    return accuracy_of(model)


def measure(home: Path) -> Iterator[Row]:
    for method in METHODS:
        for train in simulated, real:
            began_s = time.perf_counter()
            scores = [train(method, k, home / f"{method}-{train.__name__}-{k}") for k in SPLITS]
            yield {
                "method": method,
                "run": train.__name__,
                **{f"split {k}": f"{each:.1f}" for k, each in zip(SPLITS, scores, strict=True)},
                "mean": f"{fmean(scores):.1f}",
                "seconds": round((time.perf_counter() - began_s) / len(SPLITS)),
            }


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    store_rows(HERE, "ranking", measure(new_name("sites-ranking").resolve()))
