"""Measure what factors cost one core, with BERT-base's shapes.

    python experiments/methods/bert_shapes.py

Two workers exchange made-up changes in virtual time, behind 20 Mbit/s and at the pace of a GPU.
Their processor time is real, and so are the costs by which they choose the code. It takes about two
minutes and 6 GB, and replaces its table in the README.
"""

import math
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click
import numpy as np
import torch

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from stored_tables import Row, store_rows  # noqa: E402

from decent.dynamics import PlainGossip  # noqa: E402
from decent.schedule import Continuous, Poisson, stream  # noqa: E402
from decent.simulation.cluster import Cluster, Pace  # noqa: E402
from decent.store.placement import measure_costs  # noqa: E402
from decent.system.tuning import keep_freed_memory, set_blas_threads  # noqa: E402
from decent.testing import Limits, Network, StepClock, cluster  # noqa: E402
from decent.topology import Link, family  # noqa: E402
from decent.topology.capacity import CHUNK  # noqa: E402
from decent.worker.codes import codecs  # noqa: E402

LAYER = [(768, 768), (768,)] * 4 + [(3072, 768), (3072,), (768, 3072), (768,)] + [(768,)] * 4
SHAPES = (30522, 768), (512, 768), (2, 768), (768,), (768,), *LAYER * 12
VALUES = sum(map(math.prod, SHAPES))
STEP_S = 0.093
BPS = 20e6
SETTLE_S, MEASURED_S = 3, 5


def pair_of(method: str, limits: Limits) -> Cluster:
    """Return two workers whose parameters have just begun to differ."""
    pair = family("complete", 2).with_models_per_worker(20)
    options = {"codec": codecs.get("sign")} if method == "gossip" else {}
    workers = cluster(
        pair,
        PlainGossip(),
        Poisson() if method == "gossip" else Continuous(),
        initial=np.zeros((1, VALUES), np.float32),
        network=Network(pair, Link(0.02), uplink_bps=BPS),
        limits=limits,
        clock=StepClock,
        steps=10_000,
        learner=lambda worker: None,
        paces=[Pace(STEP_S)] * 2,
        shapes=SHAPES,
        **options,
    )
    workers.run(STEP_S / 2)  # z begins with the same model at both ends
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


def at_the_pace_of_a_gpu() -> Iterator[Row]:
    costs = measure_costs(torch.device("cpu"), VALUES)
    click.echo(costs)
    for method in "gossip", "all":
        workers = pair_of(method, Limits(CHUNK, costs=costs))
        workers.run(SETTLE_S)
        took_s, models, sent = run_for(workers, MEASURED_S)
        yield {
            "method": method,
            "steps for an exchange": round(MEASURED_S / STEP_S / models, 1),
            "Mbit/s": round(8e-6 * sent / MEASURED_S, 1),
            "of a core, %": round(100 * took_s / MEASURED_S),
        }


@click.command(help=__doc__.partition("\n")[0])
def main() -> None:
    set_blas_threads(1)
    torch.set_num_threads(1)
    keep_freed_memory()
    store_rows(HERE, "bert", at_the_pace_of_a_gpu())


if __name__ == "__main__":
    main()
