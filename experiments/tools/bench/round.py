"""Measure the processor time of a round of means or of gossip, next to adding two vectors in place.

A round is all that follows an optimizer's step in an unchanged script with one peer. The *copies*
go to and from a torch model. The *exchange* has both updates, the ledger, the messages with their
checksums and, for means, the check for outliers. Sockets and encryption are left out.
"""

import math
import time
from contextlib import closing
from typing import Any

import numpy as np
import torch

from decent.model.inventory import inspect_model
from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.communicator.trial import ONE_BIT, TWO_BITS, WARM_UP, TrialPair
from decent.runtime.training_process.model_sync import ModelSync
from decent.schedule import stream
from decent.system.tuning import keep_freed_memory, use_one_thread
from decent.worker.ledger.probes import RandomProjections, StepMeter

CASES = {
    "one_bit": (ONE_BIT, 1),
    "one_bit_two_threads": (ONE_BIT, 2),
    "two_bits": (TWO_BITS, 1),
    "sparse": (1.1, 1),
    "gossip": (ONE_BIT, 1),
}
"""the bits that the link carries per parameter and step, and the threads"""


def bench_round(params: int, rounds: int) -> dict[str, Any]:
    """Return the median cost of a round in each of the `CASES`."""
    keep_freed_memory()
    use_one_thread()
    figures = {}
    for name, (bits, threads) in CASES.items():
        with closing(LoopThreads(threads)) as run:
            pair = TrialPair(params, bits, run, gossips=name == "gossip")
            figures[name] = _time_rounds(pair, params, rounds)
        del pair  # before the next one takes as much memory
    return figures


def _time_rounds(pair: TrialPair, params: int, rounds: int) -> dict[str, float]:
    models = [torch.nn.ParameterList([torch.zeros(params)]) for _ in pair.states]
    syncs = []
    for model, shared in zip(models, pair.states, strict=True):
        probes = RandomProjections(0)
        meter = StepMeter(shared.state[0], shared.chunk, pair.audited, probes, shared.step_sums)
        syncs.append(ModelSync(inspect_model(model), shared, meter.restrict_to))
        syncs[-1].use_one_pass()
        syncs[-1].max_share = math.inf
    noise = 1e-4 * stream(0, "steps").standard_normal(params + 32 * (WARM_UP + rounds), np.float32)
    stats = pair.workers[0].context.stats
    measured = []
    for step in range(WARM_UP + rounds):
        start_s = time.perf_counter()
        for me, model in enumerate(models):
            values = model[0].detach().numpy()
            values += noise[32 * step + 16 * me :][:params]
        added_s = time.perf_counter()
        for sync in syncs:
            sync.step()
        copies_s = (time.perf_counter() - added_s) / 2
        sent = stats.bytes_sent
        exchange_s = sum(pair.round())
        measured.append([(added_s - start_s) / 2, copies_s, exchange_s, stats.bytes_sent - sent])
    addition_s, copies_s, exchange_s, sent = np.median(measured[WARM_UP:], axis=0).tolist()
    return {
        "bits_per_parameter": 8 * sent / params,
        "addition_ns_per_parameter": 1e9 * addition_s / params,
        "copies_in_additions": copies_s / addition_s,
        "exchange_in_additions": exchange_s / addition_s,
        "round_in_additions": (copies_s + exchange_s) / addition_s,
    }
