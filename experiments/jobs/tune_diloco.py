"""Search DiLoCo's outer rate and momentum for each job. This needs root, and about an hour.

    python experiments/jobs/tune_diloco.py

The choices replace results/diloco.json, from which the comparison takes them, and their table in
the README.
"""

import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import msgspec

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from jobs.contest import STORED, Contest  # noqa: E402
from jobs.experiment import Settings, download_models  # noqa: E402
from jobs.runs import DILOCOS, Run  # noqa: E402
from jobs.standings import NAMES  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

from experiments.tools.reproduce.experiment import Experiment  # noqa: E402
from experiments.tools.reproduce.provenance import KeptResults  # noqa: E402


def tune_all(plan: Settings, contest: Contest) -> Iterator[Row]:
    for (name, job), form in product(plan.jobs.items(), DILOCOS):
        tuned = contest.tune_diloco(Run(job, form))
        yield {
            "job": name,
            "form": NAMES[form],
            "outer rate": tuned.outer_lr,
            "momentum": tuned.outer_momentum,
        }


if __name__ == "__main__":
    plan = msgspec.convert(Experiment(HERE).settings(fast=False), Settings)
    download_models(plan)
    store_rows(HERE, "diloco", tune_all(plan, Contest(KeptResults(STORED), plan.tuning_seed)))
