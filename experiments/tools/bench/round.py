"""Measure the time of a round of means or of gossip, next to adding two vectors in place.

A round is all that follows an optimizer's step in an unchanged script. The *jobs* apply the updates
and encode the next one, on the model's device. The *messages* are the communicator's work: ledger,
checksums and, for means, the check for outliers. Sockets and encryption are left out.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from decent.dynamics import PlainGossip
from decent.schedule import Continuous, Poisson
from decent.store import ModelStore, Parameters
from decent.store.store import Results
from decent.system.tuning import keep_freed_memory, use_one_thread
from decent.topology import family
from decent.topology.capacity import CHUNK
from decent.worker import Driver, Limits, RunSettings, Worker
from decent.worker.codes.codecs import Sign
from decent.worker.context import LocalPeers
from decent.worker.costs import WorkCosts
from decent.worker.ledger.ledger import Ledger
from decent.worker.ledger.probes import audited_chunks
from decent.worker.wire import frames

STEP_S = 0.4
CONTACTS = 20.0
"""of gossip in a step: so many that each step has its exchange"""
WARM_UP = 4
"""rounds before the workers know the time of a step, and have touched all their memory"""
WIDTH = 768
LAYER = [(3 * WIDTH, WIDTH), (WIDTH, WIDTH), (4 * WIDTH, WIDTH), (WIDTH, 4 * WIDTH)]
"""The matrices of a transformer's layer. Each is followed by a bias."""


class Case(NamedTuple):
    link_bits: float
    """that the link to a peer carries for each parameter in a step"""
    threads: int = 1
    gossips: bool = False
    has_matrices: bool = False
    """Without them, there are no factors."""


CASES = {
    "one_bit": Case(2.5),
    "one_bit_two_threads": Case(2.5, threads=2),
    "two_bits": Case(8.0),
    "sparse": Case(1.1),
    "factors": Case(0.05, has_matrices=True),
    "gossip": Case(2.5, gossips=True),
}


class KnownLink(LocalPeers):
    """Spares a worker the rounds in which it finds the rate of its link."""

    def sees(self, peer: int) -> bool:
        return True


class Group:
    """Workers in this process and in virtual time. Their jobs run after a step."""

    def __init__(self, case: Case, params: int, workers: int, device: torch.device) -> None:
        shapes = _transformer_shapes(params)
        self.values = values = sum(int(np.prod(each)) for each in shapes)
        bandwidth = (workers - 1) * case.link_bits * values / 8 / STEP_S
        negligible = WorkCosts(*[1e-12] * len(WorkCosts._fields))
        limits = Limits(CHUNK, bandwidth=bandwidth, dense_from=0, costs=negligible)
        known = tuple(shapes) if case.has_matrices else ()
        settings = RunSettings(limits=limits, lr_power=1.0, shapes=known)
        topology = family("complete", workers)
        if case.gossips:
            settings = RunSettings(limits=limits, codec=Sign(), shapes=known)
            topology = topology.with_models_per_worker(CONTACTS)
        schedule = Poisson() if case.gossips else Continuous()
        audited = audited_chunks("auto", 0, values, CHUNK) or ()
        self.workers: list[Worker] = []
        self.stores: list[ModelStore] = []
        self.steps = 0
        self._now_s = 0.0
        for me in range(workers):
            tensors = [torch.zeros(each, device=device) for each in shapes]
            store = ModelStore(Parameters(tensors, torch.float32))
            store.device_for = lambda nbytes: tensors[0].device  # noqa: B023
            driver = Driver(ledger=Ledger(lambda entry: None, 0, audited), local_peers=KnownLink())
            state = np.zeros((1, values), np.float32)
            worker = Worker(me, topology, PlainGossip(), schedule, state, settings, driver)
            self.stores.append(store)
            self.workers.append(worker)
            worker.jobs.finish = partial(self._finish_jobs, me)
            worker.start(0.0)
        self.exchange(is_waiting=True)

    def run_jobs(self) -> Callable[[], None]:
        """Count a step, and queue the jobs behind it. Return what passes on their results."""
        self.steps += 1
        passing = [self._run_jobs(me) for me in range(len(self.workers))]

        def pass_on() -> None:
            for worker, each in zip(self.workers, passing, strict=True):
                each()
                worker.advance(self.steps, self._now_s)

        return pass_on

    def _finish_jobs(self, me: int) -> None:
        self._run_jobs(me)()

    def _run_jobs(self, me: int) -> Callable[[], None]:
        jobs = self.workers[me].jobs
        results: list[Results] = []
        last = jobs.count
        self.stores[me].change([*jobs.waiting], results.append)
        jobs.waiting.clear()
        self.stores[me].look(self.steps, False, results.append)

        def pass_on() -> None:
            while not all(each.has_arrived() for each in results):
                time.sleep(0)
            found = {number: value for each in results for number, value in each.take().items()}
            jobs.on_results(found, last, self.steps)

        return pass_on

    def exchange(self, is_waiting: bool = False) -> None:
        """Drive the workers for the time of a step. Jobs run only if training `is_waiting`."""
        until_s = self._now_s + STEP_S
        while self._now_s < until_s:
            for worker in self.workers:
                if is_waiting:
                    worker.jobs.finish()
                worker.poll(self._now_s)
            for worker in self.workers:
                while worker.outbox:
                    packet = worker.outbox.pop(0)
                    packet = frames.decode(frames.encode(packet, ""), "", np.dtype("f4"), CHUNK)
                    self.workers[packet.message.dst].receive(packet, self._now_s)
            if not any(worker.outbox for worker in self.workers):
                wake_s = min(until_s, *(worker.wake_s() for worker in self.workers))
                self._now_s = max(self._now_s + 1e-6, wake_s)


def _transformer_shapes(params: int) -> list[tuple[int, ...]]:
    """Return the shapes of as many layers' tensors as have about so many parameters."""
    shapes: list[tuple[int, ...]] = []
    while params > 0:
        rows, columns = LAYER[len(shapes) // 2 % len(LAYER)]
        rows = min(rows, -(-params // (columns + 1)))
        shapes += (rows, columns), (rows,)
        params -= rows * (columns + 1)
    return shapes


def bench_round(params: int, rounds: int, workers: int, device: str) -> dict[str, Any]:
    """Return the median cost of a round for one worker, in each of the `CASES`."""
    keep_freed_memory()
    use_one_thread()
    figures = {}
    for name, case in CASES.items():
        if device == "cpu" or case.threads == 1:
            torch.set_num_threads(case.threads)
            figures[name] = time_rounds(Group(case, params, workers, torch.device(device)), rounds)
    return figures


def time_rounds(group: Group, rounds: int) -> dict[str, float]:
    values = group.values
    device = group.stores[0].parameters.device
    generator = torch.Generator(device).manual_seed(0)
    noise = 1e-4 * torch.randn(values + (1 << 16), generator=generator, device=device)
    stats = group.workers[0].context.stats
    measured = []

    def clock() -> float:
        torch.get_device_module(device).synchronize()
        return time.perf_counter()

    for step in range(WARM_UP + rounds):
        sent = stats.bytes_sent
        times_s = [clock()]
        for me, store in enumerate(group.stores):
            store.parameters.add(0, noise[16 * (step * len(group.stores) + me) :][:values])
        times_s.append(clock())
        pass_on = group.run_jobs()
        times_s.append(clock())
        pass_on()
        group.exchange()
        times_s.append(clock())
        measured.append([*np.diff(times_s) / len(group.workers), stats.bytes_sent - sent])
    addition_s, jobs_s, messages_s, sent = np.median(measured[WARM_UP:], axis=0).tolist()
    return {
        "bits_per_parameter": 8 * sent / values / (len(group.workers) - 1),
        "addition_ms": 1e3 * addition_s,
        "jobs_ms": 1e3 * jobs_s,
        "messages_ms": 1e3 * messages_s,
        "round_in_additions": (jobs_s + messages_s) / addition_s,
    }
