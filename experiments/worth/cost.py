"""Print the processor time of continuous means for each parameter: `python cost.py`."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from decent.dynamics import Gossip
from decent.worker import Slots
from decent.worker.continuous import sparse
from decent.worker.continuous.common import UNIT, CommonModel

VALUES = 1 << 25
CHUNK = 1 << 15


def nanoseconds(work: Callable[[int], object], pieces: int) -> float:
    """Return the least time of three passes over the model, for each value."""
    times = []
    for _ in range(3):
        start_s = time.process_time()
        for piece in range(pieces):
            work(piece)
        times.append(time.process_time() - start_s)
    return 1e9 * min(times) / VALUES


def measure(bits: float) -> dict[str, float]:
    """Return the times if a round sends so many bits for each value."""
    rng = np.random.default_rng(0)
    state = 0.02 * rng.standard_normal((1, VALUES), np.float32)
    slots = Slots(state, Gossip().system(1, 1), CHUNK)
    common = CommonModel(slots)
    common.copy_from(state[0], lambda: None)
    steps = 1e-4 * rng.standard_normal(VALUES, np.float32)
    state[0] += steps
    spans = common.spans
    encoded = {}

    def encode(piece: int) -> None:
        difference, _ = common.difference(piece)
        encoded[piece] = sparse.encode(difference, sparse.density_for_bits(bits), UNIT)

    def apply(piece: int) -> None:
        _, layers, payload = encoded[piece]
        update = sparse.decode(layers, payload, common.size(piece))
        common.add(piece, update)
        values = update.integers.astype(np.float32) * UNIT
        slots.add_sparse(update.positions + spans[piece].start, values)

    def add(piece: int) -> None:
        state[0, spans[piece]] += steps[spans[piece]]

    works = {"select and encode": encode, "decode and apply": apply, "add two vectors": add}
    return {name: nanoseconds(work, len(spans)) for name, work in works.items()}


if __name__ == "__main__":
    for bits in (0.03, 0.3, 2.0):
        print(f"{bits} bits:", ", ".join(f"{k} {ns:.2f} ns" for k, ns in measure(bits).items()))
