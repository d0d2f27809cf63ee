"""Print what a step costs one worker of a run: `python scaling.py 8 32 128`.

The workers are in one process, in virtual time, with random steps of a second and uplinks of 1 bit
for each value. So the processor time includes the simulation, but no sockets or encryption.
"""

import multiprocessing
import sys
import time

import msgspec
import numpy as np
import psutil

from decent.dynamics import PlainGossip
from decent.schedule import Continuous
from decent.testing import Limits, Network, Pace, cluster
from decent.topology import Link, family
from decent.worker import Packet, Worker
from decent.worker.pace import StepClock

VALUES = 1 << 21
WARM_S, MEASURED_S = 2.5, 3.0


class Counting(Network):
    """Counts the bytes of `payloads`, and of the `fields` of all messages."""

    payloads = 0
    fields = 0

    def arrivals(self, packet: Packet, now_s: float) -> list[float]:
        self.payloads += packet.nbytes
        self.fields += len(msgspec.msgpack.encode(packet.message))
        return super().arrivals(packet, now_s)


def measure(workers: int) -> None:
    """Print the costs in a run of so many workers."""
    draws = np.random.default_rng(0)
    noise = 1e-4 * draws.standard_normal(2 * VALUES, np.float32)

    def step(worker: Worker) -> None:
        worker.slots.array[0] += noise[draws.integers(VALUES) :][:VALUES]

    graph = family("complete", workers)
    network = Counting(graph, Link(0.04))
    initial = np.broadcast_to(200 * noise[:VALUES], (workers, VALUES))
    limits = Limits(1 << 15, bandwidth=VALUES / 8, merges_whole=False)
    options = {"initial": initial, "network": network, "limits": limits, "clock": StepClock}
    before_bytes = psutil.Process().memory_info().rss
    paces = [Pace(1.0, 0.03)] * workers
    run = cluster(
        graph, PlainGossip(), Continuous(), steps=100, learner=step, paces=paces, **options
    )
    run.run(WARM_S)
    network.payloads = 0
    network.fields = 0
    start_s = time.process_time()
    run.run(WARM_S + MEASURED_S)
    steps = workers * MEASURED_S
    copies = (psutil.Process().memory_info().rss - before_bytes) / (4 * VALUES * workers)
    print(
        f"{workers} workers: {network.payloads / steps / 1e3:.0f} kB of values, "
        f"{network.fields / steps / 1e3:.0f} kB of other fields, "
        f"{1e3 * (time.process_time() - start_s) / steps:.0f} ms, {copies:.1f} copies",
        flush=True,
    )


if __name__ == "__main__":
    for word in sys.argv[1:]:
        process = multiprocessing.Process(target=measure, args=(int(word),))  # with fresh memory
        process.start()
        process.join()
