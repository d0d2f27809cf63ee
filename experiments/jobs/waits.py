"""Compare the default with `exchange.wait=0` in turns, and with one machine. This needs root.

python experiments/jobs/waits.py
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from jobs.contest import KINDS, STORED, Contest  # noqa: E402
from jobs.runs import Job, Run  # noqa: E402
from race.ledger import Ledger  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

JOB = "ResNet-50, plain loop"


def compare() -> Iterator[Row]:
    settings = tomllib.loads((HERE / "run.toml").read_text())["full"]
    contest = Contest(Ledger(STORED, KINDS), settings["tuning_seed"])
    job = msgspec.convert(settings["jobs"][JOB], Job)
    seeds = settings["seeds"]
    for seed, alone in zip(seeds, contest.alone([job], seeds)[job], strict=True):
        default, late = (contest.together(Run(job, each, seed)) for each in ("default", "late"))
        yield {
            "seed": seed,
            "loss alone": alone["loss"],
            "default": default["loss"],
            "without the wait": late["loss"],
            "steps that waited, %": round(100 * default["waits"]),
            "time, relative to no wait": round(sum(default["laps_s"]) / sum(late["laps_s"]), 2),
            "relative to alone": round(sum(default["laps_s"]) / sum(alone["laps_s"]), 2),
        }


if __name__ == "__main__":
    store_rows(HERE, "waits", compare())
