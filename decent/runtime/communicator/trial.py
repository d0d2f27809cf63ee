"""Two made-up workers in this process and in virtual time, on which their exchanges are timed.

They do all that communicators do for a round, except for sockets and encryption.
"""

import time
from collections.abc import Callable

from decent.dynamics import PlainGossip
from decent.runtime.communicator.demand import ParameterCopyRequests
from decent.runtime.shared.shared_state import PRIVATE, SharedState
from decent.schedule import Continuous, Poisson
from decent.topology import family
from decent.topology.capacity import CHUNK
from decent.worker import Driver, Limits, RunSettings, Worker
from decent.worker.codes.codecs import Sign
from decent.worker.context import LocalPeers
from decent.worker.costs import RunLoop, WorkCosts
from decent.worker.ledger.ledger import Ledger
from decent.worker.ledger.probes import audited_chunks
from decent.worker.wire import frames

STEP_S = 0.4
ONE_BIT, TWO_BITS = 2.5, 8.0
"""bits per parameter and step of a link on which workers choose these dense codes"""
CONTACTS = 20.0
"""of gossip in a step: so many that each step has its exchange"""
WARM_UP = 2
"""rounds before the workers know the time of a step, and have touched all their memory"""


class KnownLink(LocalPeers):
    """Spares a worker the rounds in which it finds the rate of its link."""

    def sees(self, peer: int) -> bool:
        return True


class TrialPair:
    """Two workers with so many `values`, whose link carries so many `bits` of each in a step.

    They use the default method, unless the pair `gossips` in one bit.
    """

    def __init__(
        self,
        values: int,
        bits: float,
        run: RunLoop,
        least_pieces: int = Limits.least_pieces,
        gossips: bool = False,
    ) -> None:
        bandwidth = bits * values / 8 / STEP_S
        negligible = WorkCosts(*[1e-12] * 4)
        limits = Limits(
            CHUNK, bandwidth=bandwidth, dense_from=0, least_pieces=least_pieces, costs=negligible
        )
        settings = RunSettings(limits=limits, lr_power=1.0)
        topology = family("complete", 2)
        if gossips:
            settings = RunSettings(limits=limits, codec=Sign())
            topology = topology.with_models_per_worker(CONTACTS)
        schedule = Poisson() if gossips else Continuous()
        self.audited = audited_chunks("auto", 0, values, CHUNK) or ()
        self.states: list[SharedState] = []
        self.workers: list[Worker] = []
        self._requests: list[ParameterCopyRequests] = []
        self._now_s = 0.0
        for me in range(2):
            shared = SharedState(1, values, "float32", PRIVATE, len(self.audited), (), CHUNK)
            ledger = Ledger(lambda entry: None, 0, self.audited, shared.step_sums)
            driver = Driver(ledger=ledger, local_peers=KnownLink(), run_loop=run)
            worker = Worker(me, topology, PlainGossip(), schedule, shared.state, settings, driver)
            self.states.append(shared)
            self.workers.append(worker)
            self._requests.append(ParameterCopyRequests(worker, shared))
            worker.start(0.0)
        self._exchange(time.perf_counter)

    def round(self, clock: Callable[[], float] = time.perf_counter) -> tuple[float, float]:
        """Count a step, and exchange it. Return a worker's seconds of sending and of receiving."""
        start_s = clock()
        for worker, shared in zip(self.workers, self.states, strict=True):
            shared.count_step(self._now_s)
            worker.advance(shared.steps, self._now_s)
        receive_s = self._exchange(clock)
        return (clock() - start_s - receive_s) / 2, receive_s / 2

    def _exchange(self, clock: Callable[[], float]) -> float:
        """Drive both workers for the time of a step. Return the seconds that receiving took."""
        until_s = self._now_s + STEP_S
        receive_s = 0.0
        while self._now_s < until_s:
            for worker, requests in zip(self.workers, self._requests, strict=True):
                worker.poll(self._now_s)
                requests.schedule_next_copy()
            for worker, peer in (self.workers, self.workers[::-1]):
                while worker.outbox:
                    sent = frames.encode(worker.outbox.pop(0), "")
                    start_s = clock()
                    packet = frames.decode(sent, "", peer.slots.array.dtype, CHUNK)
                    peer.receive(packet, self._now_s)
                    receive_s += clock() - start_s
            if not self.workers[0].outbox:
                wake_s = min(until_s, *(worker.wake_s() for worker in self.workers))
                self._now_s = max(self._now_s + 1e-6, wake_s)
        return receive_s
