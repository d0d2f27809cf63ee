"""Measure what factors cost one core, with BERT-base's shapes.

    python experiments/methods/bert_shapes.py exchange     next to an earlier commit
    python experiments/methods/bert_shapes.py bert         behind 20 Mbit/s, at the pace of a GPU

Two workers exchange made-up changes in virtual time. Their processor time is real, and so are the
costs by which they choose the code. Each part takes about two minutes and 6 GB, and replaces its
table in the README.
"""

import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from stored_tables import Row, store_rows  # noqa: E402

from decent.runtime.communicator.calibration import measure_costs, with_factors  # noqa: E402
from decent.schedule import Continuous, Poisson, stream  # noqa: E402
from decent.simulation.cluster import Cluster, Pace  # noqa: E402
from decent.system.tuning import keep_freed_memory, set_blas_threads  # noqa: E402
from decent.testing import Limits, Network, StepClock, cluster  # noqa: E402
from decent.topology import Link, family  # noqa: E402
from decent.topology.capacity import CHUNK  # noqa: E402

try:
    from decent.dynamics import PlainGossip
    from decent.worker.codes import codecs
    from decent.worker.costs import WorkCosts
except ImportError:  # `next_to_release` also runs this file with the decent of RELEASE
    from decent.dynamics import Gossip as PlainGossip
    from decent.worker import codecs
    from decent.worker.costs import Costs as WorkCosts

LAYER = [(768, 768), (768,)] * 4 + [(3072, 768), (3072,), (768, 3072), (768,)] + [(768,)] * 4
SHAPES = (30522, 768), (512, 768), (2, 768), (768,), (768,), *LAYER * 12
VALUES = sum(map(math.prod, SHAPES))
STEP_S = 0.093
BPS = 20e6
SETTLE_S, MEASURED_S = 3, 5
RELEASE = "ef54d4cb"
BITS = 0.017, 0.05, 0.15
ROUNDS = 4


def pair_of(method: str, limits: Limits, step_s: float, **options: Any) -> Cluster:
    """Return two workers whose parameters have just begun to differ."""
    pair = family("complete", 2).with_models_per_worker(20)
    if method == "gossip":
        options["codec"] = codecs.get("sign")
    workers = cluster(
        pair,
        PlainGossip(),
        Poisson() if method == "gossip" else Continuous(),
        initial=np.zeros((1, VALUES), np.float32),
        network=Network(pair, Link(0.02), uplink_bps=options.pop("bps", None)),
        limits=limits,
        clock=StepClock,
        steps=10_000,
        learner=lambda worker: None,
        paces=[Pace(step_s)] * 2,
        **options,
    )
    workers.run(step_s / 2)  # z begins with the same model at both ends
    for me, worker in workers.workers.items():
        stream(0, "changes", me).random(dtype=np.float32, out=worker.slots.array[0])
        worker.slots.array[0] -= 0.5
        worker.slots.array[0] *= 3e-3
    return workers


def run_for(workers: Cluster, seconds: float) -> tuple[float, float, float]:
    """Return a worker's processor time, and the models in factors and the bytes that it sent."""
    stats = workers.workers[0].context.stats
    factored, sent = stats.factored_values, stats.bytes_sent
    began_s = time.process_time()
    workers.run(workers.now_s + seconds)
    took_s = (time.process_time() - began_s) / 2
    return took_s, (stats.factored_values - factored) / VALUES, stats.bytes_sent - sent


def exchange_cost(bits: float) -> tuple[float, float]:
    """Return the processor time and the bytes of one end of gossip, on a link of so many `bits`."""
    limits = Limits(CHUNK, bandwidth=bits * VALUES / 8 / 10, costs=WorkCosts(*[1e-12] * 6))
    workers = pair_of("gossip", limits, 10.0, shapes=SHAPES)
    workers.run(22)
    rounds = [run_for(workers, 10) for _ in range(ROUNDS)]
    return min((took_s / models, sent / models) for took_s, models, sent in rounds)


def next_to_release() -> Iterator[Row]:
    project = HERE.parents[1]
    with TemporaryDirectory() as release:
        subprocess.run(["git", "clone", "-q", "--no-checkout", project, release], check=True)
        subprocess.run(["git", "checkout", "-q", RELEASE], cwd=release, check=True)
        for bits in BITS:
            command = [sys.executable, __file__, "exchange", "--bits", str(bits)]
            (before_s, bytes_before), (now_s, bytes_now) = (
                json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": each}))
                for each in (release, str(project))
            )
            yield {
                "bits for a value": bits,
                f"ns for a value, {RELEASE}": round(1e9 * before_s / VALUES, 1),
                "now": round(1e9 * now_s / VALUES, 1),
                "ratio of the times": round(now_s / before_s, 2),
                "of the bytes sent": round(bytes_now / bytes_before, 2),
            }


def at_the_pace_of_a_gpu() -> Iterator[Row]:
    costs = with_factors(measure_costs(VALUES, threads=1), threads=1)
    click.echo(costs)
    for method in "gossip", "all":
        workers = pair_of(method, Limits(CHUNK, costs=costs), STEP_S, shapes=SHAPES, bps=BPS)
        workers.run(SETTLE_S)
        took_s, models, sent = run_for(workers, MEASURED_S)
        yield {
            "method": method,
            "steps for an exchange": round(MEASURED_S / STEP_S / models, 1),
            "Mbit/s": round(8e-6 * sent / MEASURED_S, 1),
            "of a core, %": round(100 * took_s / MEASURED_S),
        }


@click.command(help=__doc__.partition("\n")[0])
@click.argument("part", type=click.Choice(["exchange", "bert"]))
@click.option("--bits", type=float, help="Only print the cost of an exchange with these bits.")
def main(part: str, bits: float | None) -> None:
    set_blas_threads(1)
    keep_freed_memory()
    if bits:
        click.echo(json.dumps(exchange_cost(bits)))
    else:
        store_rows(HERE, part, next_to_release() if part == "exchange" else at_the_pace_of_a_gpu())


if __name__ == "__main__":
    main()
