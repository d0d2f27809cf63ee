"""Measure what gossip costs one core, with BERT-base's shapes behind 20 Mbit/s.

    python experiments/methods/bert_shapes.py      about three minutes, and 5 GB

Two workers exchange made-up changes in virtual time, at the pace of a GPU. Their processor time is
real, and so are the costs by which they choose the code. The rows replace the table in the README.
"""

from __future__ import annotations

import math
import sys
import time
import tracemalloc
from pathlib import Path

import numpy as np

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from stored_tables import Row, store_rows  # noqa: E402

from decent.dynamics import Gossip  # noqa: E402
from decent.runtime.communicator.calibration import measure_costs, with_factors  # noqa: E402
from decent.schedule import Poisson, stream  # noqa: E402
from decent.simulation.cluster import Pace  # noqa: E402
from decent.system.tuning import set_blas_threads  # noqa: E402
from decent.testing import Limits, Network, StepClock, cluster  # noqa: E402
from decent.topology import Link, family  # noqa: E402
from decent.topology.capacity import CHUNK  # noqa: E402
from decent.worker import codecs  # noqa: E402
from decent.worker.costs import Costs  # noqa: E402

LAYER = [(768, 768), (768,)] * 4 + [(3072, 768), (3072,), (768, 3072), (768,)] + [(768,)] * 4
SHAPES = (30522, 768), (512, 768), (2, 768), (768,), (768,), *LAYER * 12
VALUES = sum(map(math.prod, SHAPES))
STEP_S = 0.093
BPS = 20e6
SETTLE_S, MEASURED_S = 7, 12


def measure(name: str, costs: Costs, sends_factors: bool) -> Row:
    pair = family("complete", 2).with_models_per_worker(4)
    workers = cluster(
        pair,
        Gossip(),
        Poisson(),
        initial=np.zeros((1, VALUES), np.float32),
        network=Network(pair, Link(0.02), uplink_bps=BPS),
        limits=Limits(CHUNK, costs=costs),
        clock=StepClock,
        codec=codecs.get("sign"),
        shapes=SHAPES if sends_factors else (),  # without matrices, gossip sends signs
        steps=10_000,
        learner=lambda worker: None,
        paces=[Pace(STEP_S)] * 2,
    )
    workers.run(STEP_S / 2)  # z begins with the same model at both ends
    for me, worker in workers.workers.items():
        stream(0, "changes", me).standard_normal(dtype=np.float32, out=worker.slots.array[0])
        worker.slots.array[0] *= 1e-3
    tracemalloc.start()
    workers.run(SETTLE_S)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()  # which slows everything down
    stats = workers.workers[0].context.stats
    mixed, factored, sent = stats.values_mixed, stats.factored_values, stats.bytes_sent
    began_s = time.process_time()
    workers.run(SETTLE_S + MEASURED_S)
    took_s = time.process_time() - began_s
    mixed = stats.values_mixed - mixed
    return {
        "code": name,
        "in factors, %": round(100 * (stats.factored_values - factored) / mixed),
        "steps for an exchange": round(MEASURED_S / STEP_S * VALUES / mixed),
        "Mbit/s": round(8e-6 * (stats.bytes_sent - sent) / MEASURED_S, 1),
        "of a core, %": round(100 * took_s / 2 / MEASURED_S),
        "copies of the model, with z": round(peak / 2 / (4 * VALUES), 2),
    }


if __name__ == "__main__":
    set_blas_threads(1)
    here = with_factors(measure_costs(VALUES, threads=1))
    codes = {"signs": False, "chosen": True}
    store_rows(HERE, "bert", (measure(name, here, each) for name, each in codes.items()))
