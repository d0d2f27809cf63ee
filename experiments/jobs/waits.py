"""Measure what the wait for other workers' steps changes in the real jobs. This needs root.

python experiments/jobs/waits.py [waits] [forced] [lockstep] [times]
"""

import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec
from huggingface_hub import snapshot_download

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from jobs.contest import STORED, Contest  # noqa: E402
from jobs.runs import Job, Run  # noqa: E402
from stored_tables import Row, store_rows  # noqa: E402

from experiments.tools.reproduce.provenance import KeptResults  # noqa: E402

SETTINGS = tomllib.loads((HERE / "run.toml").read_text())["full"]
SEEDS = SETTINGS["seeds"]
JOBS = msgspec.convert(SETTINGS["jobs"], dict[str, Job])
RESNET = JOBS["ResNet-50, plain loop"]


def compare_resnet(contest: Contest) -> Iterator[Row]:
    for seed, alone in zip(SEEDS, contest.alone([RESNET], SEEDS)[RESNET], strict=True):
        default, late = (contest.together(Run(RESNET, each, seed)) for each in ("default", "late"))
        yield {
            "seed": seed,
            "loss alone": alone["loss"],
            "default": default["loss"],
            "without the wait": late["loss"],
            "steps that waited, %": round(100 * default["waits"]),
            "time, relative to no wait": round(sum(default["laps_s"]) / sum(late["laps_s"]), 2),
            "relative to alone": round(sum(default["laps_s"]) / sum(alone["laps_s"]), 2),
        }


def force_resnet_to_wait(contest: Contest) -> Iterator[Row]:
    for seed in SEEDS:
        result = contest.together(Run(RESNET, "waiting", seed))
        yield {
            "seed": seed,
            "loss": result["loss"],
            "steps that waited, %": round(100 * result["waits"]),
        }


def run_resnet_in_lockstep(contest: Contest) -> Iterator[Row]:
    job = msgspec.structs.replace(RESNET, script="resnet_in_lockstep.py")
    for seed, result in zip(SEEDS, contest.alone([job], SEEDS)[job], strict=True):
        yield {"seed": seed, "loss": result["loss"]}


def time_other_jobs(contest: Contest) -> Iterator[Row]:
    for name, job in JOBS.items():
        if job != RESNET:
            default, late = (contest.together(Run(job, each)) for each in ("default", "late"))
            yield {
                "job": name,
                "loss of the default": default["loss"],
                "without the wait": late["loss"],
                "steps that waited, %": round(100 * default["waits"]),
                "time, relative to no wait": round(sum(default["laps_s"]) / sum(late["laps_s"]), 2),
            }


PARTS = {
    "waits": compare_resnet,
    "forced": force_resnet_to_wait,
    "lockstep": run_resnet_in_lockstep,
    "times": time_other_jobs,
}

if __name__ == "__main__":
    for job in JOBS.values():
        snapshot_download(job.model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    for part in sys.argv[1:] or PARTS:
        store_rows(HERE, part, PARTS[part](Contest(KeptResults(STORED), SETTINGS["tuning_seed"])))
