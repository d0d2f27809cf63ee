"""Decide which of a store's arrays fit on the model's device, and measure what jobs cost there.

The card's memory is the script's. So a store begins in host memory, and moves only when the first
steps have shown how much the script needs.
"""

import time
from contextlib import suppress

import numpy as np
import torch

from decent.model.device_copies import has_streams
from decent.store.parameters import Parameters
from decent.store.store import ModelStore, Results
from decent.store.workspace import BUCKET, HOST, padded, workspace_on
from decent.system import WINDOWS
from decent.worker import jobs
from decent.worker.codes import dense
from decent.worker.codes.common import PIECE, WIDER
from decent.worker.codes.vectors import UNIT
from decent.worker.costs import WorkCosts

MARGIN = 1.1
"""The script keeps so many times the memory that it has needed so far."""
MESSAGE_BYTES = 1
"""The messages of a step take at most about this much for each parameter."""
TIMED_PIECES = 4
"""A GPU is timed on so many pieces, and a CPU on one."""
TIMED_ROUNDS = 3


def room_bytes(device: torch.device) -> float:
    """Return the memory of `device` that the script has never needed, and that it may use."""
    backend = torch.get_device_module(device)
    free, total = backend.mem_get_info(device)
    reserved = backend.memory_reserved(device)
    share = getattr(backend, "get_per_process_memory_fraction", lambda _: 1.0)(device)
    needed = max(reserved, backend.max_memory_reserved(device))
    return float(min(free + reserved, share * total) - MARGIN * needed)


def move_to_device(store: ModelStore, may_set_aside: bool) -> bool:
    """Move as many references to the parameters' device as fit, and let later ones follow.

    If the store `may_set_aside` changes, it needs two more copies of the model. Return whether the
    device has room for any array.
    """
    parameters = store.parameters
    device = parameters.device
    vector_bytes = parameters.dtype.itemsize * parameters.size
    room = room_bytes(device) if has_streams(device) else 0.0
    if room < vector_bytes:
        return False
    if parameters.are_rounded:
        room -= vector_bytes
        parameters.move_rounded_off(device)
    bucket = padded(min(BUCKET, parameters.size))
    room -= 2 * parameters.dtype.itemsize * bucket + MESSAGE_BYTES * parameters.size
    room -= 2 * vector_bytes * may_set_aside

    def device_for(nbytes: int) -> torch.device:
        there = (each for each in store.references.values() if not each.workspace.is_host)
        return device if nbytes + sum(each.nbytes for each in there) <= room else HOST

    with suppress(torch.OutOfMemoryError):  # another process has taken the memory just now
        for reference in store.references.values():
            if device_for(reference.nbytes) == device:
                for number in range(2):  # a job that failed half way would spoil the reference
                    workspace_on(device).scratch(number, bucket, parameters.dtype)
                reference.move_to(device)
        store.device_for = device_for
    return True


def measure_costs(device: torch.device, values: int) -> WorkCosts:
    """Time rounds in signs on `device`, for a made-up model with at most so many `values`."""
    size = min(values, WIDER * PIECE)
    count = 1 if device == HOST else min(TIMED_PIECES, values // size)
    spans = [slice(k * size, (k + 1) * size) for k in range(count)]
    vector = torch.linspace(-1e-3, 1e-3, count * size, dtype=torch.float32, device=device)
    store = ModelStore(Parameters([vector], vector.dtype))
    store.device_for = lambda nbytes: device
    # A thread's own time leaves out other work of the machine, but is too coarse on Windows.
    is_one_thread = device == HOST and torch.get_num_threads() == 1 and not WINDOWS
    clock = time.thread_time if is_one_thread else time.perf_counter

    def timed(batch: list[jobs.Job]) -> float:
        results: list[Results] = []
        vector[0].item()
        start_s = clock()
        store.change(enumerate(batch), results.append)
        store.look(0, False, results.append)
        vector[0].item()
        return (clock() - start_s) / len(vector)

    def applying(*factors: float) -> list[jobs.Job]:
        terms = [jobs.Term(signs, 1, factor * UNIT) for factor in factors]
        return [jobs.Apply(0, piece, terms) for piece in range(count)]

    timed([jobs.Create(0, spans, from_parameters=False)])
    signs = dense.decode(1, np.zeros(dense.payload_bytes(size, 1), np.uint8), size)
    encoding: list[jobs.Job] = [jobs.Encode(0, piece, jobs.Code.SIGNS) for piece in range(count)]
    batches = encoding, applying(-1), applying(-1, 1, 1)
    rounds = [[timed(batch) for batch in batches] for _ in range(TIMED_ROUNDS)]
    encode_s, own_s, three_s = map(min, zip(*rounds, strict=True))
    return WorkCosts.measured(encode_s + own_s, max(own_s / 10, (three_s - own_s) / 2))
