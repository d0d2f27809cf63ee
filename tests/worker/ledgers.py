"""Shared parts of the audit's tests: a path of 3 workers, every dynamics, and ledgers as JSON."""

from collections.abc import Callable

import msgspec

from decent.dynamics import Acid, Dadao, PlainGossip
from decent.schedule import stream
from decent.testing import Cluster
from decent.topology import family
from decent.worker import Ledger, Worker
from decent.worker.ledger.entries import Entry, decoded

LINE = family("line", 3, rate=1.0)
DYNAMICS = [PlainGossip(), Acid(), Dadao(1.0, 20.0)]
Ledgers = dict[int, list[Entry]]


def learner(seed: int) -> Callable[[Worker], None]:
    def step(worker: Worker) -> None:
        noise = stream(seed, "step", worker.me, worker.context.clock.steps)
        worker.slots.array[0] *= 0.98
        worker.slots.array[0] += 0.1 * noise.normal(size=worker.slots.values)

    return step


def as_written(ledgers: Ledgers) -> Ledgers:
    """Encode and decode the ledgers as JSON, as in a run's folder."""
    encode = msgspec.json.Encoder(enc_hook=lambda each: each.tolist()).encode
    return {me: [decoded(encode(each)) for each in lines] for me, lines in ledgers.items()}


def balance_every(c: Cluster, steps: int) -> None:
    """Write a balance after every `steps` steps, so that short runs have several."""
    for worker in c.workers.values():
        ledger = worker.context.instrument
        assert isinstance(ledger, Ledger)
        ledger.every = steps
        ledger.due_step = steps
