"""Measure what the codes of few bits cost on this machine, before a communicator starts."""

import gc
import math
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import numpy as np

from decent.runtime.communicator.threads import LoopThreads
from decent.runtime.communicator.trial import ONE_BIT, WARM_UP, TrialPair
from decent.runtime.shared.communicator_process import CommunicatorSpec
from decent.runtime.shared.earlier_values import LISTED
from decent.schedule import stream
from decent.system import WINDOWS
from decent.system.tuning import keep_freed_memory
from decent.worker import Limits
from decent.worker.codes import dense, factors, sparse
from decent.worker.codes.common import PIECE, WIDER
from decent.worker.codes.tensors import Block, Tensors
from decent.worker.continuous.budget import FILL
from decent.worker.costs import WorkCosts

SAMPLE = WIDER * PIECE
"""the most values on which costs are measured"""
FEW_BITS, MANY_BITS = 0.02, 0.5
"""what the link carries per parameter and step while the sparse code is timed"""
MATRIX = Block(0, 1024, 1024)
"""on which factors are timed"""
ROUNDS = 2
LEAST_GAIN = 1.15
"""Twice as many threads are used if they are faster by this factor."""


def calibrate(spec: CommunicatorSpec) -> CommunicatorSpec:
    """Return `spec` with this machine's costs, and with only as many threads as are of use."""
    limits = spec.settings.limits
    method = spec.settings.method(spec.schedule)
    if method == "whole models" or spec.values < limits.dense_from:
        return replace(spec, threads=1)  # a small model costs little next to its messages
    load_loops()
    gc.freeze()  # so that the collections below are short
    threads = _useful_threads(spec.values, spec.threads)
    costs = measure_costs(spec.values, threads)
    if Tensors(spec.settings.shapes).are_mostly_wide:
        costs = with_factors(costs, threads)
    settings = replace(spec.settings, limits=replace(limits, costs=costs))
    return replace(spec, settings=settings, threads=threads)


def load_loops() -> None:
    """Load the compiled loops without SciPy, which they do not need: numba would import it too,
    and take twice as long."""
    sys.modules.setdefault("scipy", None)  # type: ignore[arg-type]  # so that its import fails
    try:
        dense.loops()
    finally:
        if sys.modules["scipy"] is None:
            del sys.modules["scipy"]


def _useful_threads(values: int, most: int) -> int:
    """Double the threads for as long as that makes a dense round faster."""
    threads = 1
    best_s = sum(_seconds_per_value(values, ONE_BIT, threads)) if most > 1 else 0.0
    while 2 * threads <= most:
        took_s = sum(_seconds_per_value(values, ONE_BIT, 2 * threads))
        if LEAST_GAIN * took_s > best_s:
            break
        threads *= 2
        best_s = took_s
    return threads


def measure_costs(values: int, threads: int, sample: int = SAMPLE) -> WorkCosts:
    """Time rounds of a made-up model with so many `values`, but at most `sample`."""
    keep_freed_memory()
    scan_s = sum(_seconds_per_value(values, FEW_BITS, threads, sample))
    many_s = sum(_seconds_per_value(values, MANY_BITS, threads, sample))
    sparse_s = (many_s - scan_s) / (2 * sparse.density_for_bits(FILL * MANY_BITS))
    return WorkCosts(
        scan_s, max(scan_s, sparse_s), *_seconds_per_value(values, ONE_BIT, threads, sample)
    )


def with_factors(costs: WorkCosts, threads: int) -> WorkCosts:
    """Return `costs` with those of an exchange in factors."""
    with closing(LoopThreads(threads)) as run:
        few_s, many_s = (_factors_s(bits, run) for bits in (FEW_BITS, MANY_BITS))
    bit_s = max(few_s, (many_s - few_s) / (MANY_BITS - FEW_BITS))
    memory_s = costs.receive_s  # of which the matrix that is timed in the cache shows nothing
    return costs._replace(factors_s=few_s + memory_s, factor_bit_s=bit_s)


def _factors_s(bits: float, run: LoopThreads) -> float:
    """Return the time for each value to encode a matrix, and to add both halves to z and to x."""
    clock = _clock_for(run.count)
    own = stream(0, "steps").random(MATRIX.size, np.float32) - np.float32(0.5)
    common = np.zeros(MATRIX.size, np.int32)
    encoder = factors.FactorEncoder([MATRIX], run)
    times_s = []
    for _ in range(1 + ROUNDS):
        start_s = clock()
        encoded = encoder.encode(dense.Changes.between(own, common, 0, run).values, bits, 1e-6)
        assert encoded is not None
        payload, ours, _ = encoded
        factors.add(common, own, (ours, 1, 0), (factors.decode(payload, [MATRIX]), 1, 0), run)
        times_s.append(clock() - start_s)
    return min(times_s) / MATRIX.size


def _clock_for(threads: int) -> Callable[[], float]:
    # A thread's own time leaves out other work of the machine, but is too coarse on Windows.
    return time.thread_time if threads == 1 and not WINDOWS else time.perf_counter


def _seconds_per_value(
    values: int, bits: float, threads: int, sample: int = SAMPLE
) -> tuple[float, float]:
    """Return the time of sending and of receiving, in the fastest of some rounds."""
    clock = _clock_for(threads)
    pieces = math.ceil(Limits.least_pieces * min(1, sample / values))
    values = min(values, sample)
    noise = 1e-4 * stream(0, "steps").standard_normal(values + 2 * (WARM_UP + ROUNDS), np.float32)
    times_s = []
    with closing(LoopThreads(threads)) as run:
        pair = TrialPair(values, bits, run, pieces)
        for step in range(WARM_UP + ROUNDS):
            for me, shared in enumerate(pair.states):
                shared.earlier.set_storage_mode(LISTED)
                shared.state[0] += noise[2 * step + me :][:values]
                shared.changed[:] = 0
            times_s.append(pair.round(clock))
    del pair
    gc.collect()  # the components of a worker refer to each other
    send_s, receive_s = min(times_s[WARM_UP:], key=sum)
    return send_s / values, receive_s / values
