"""The passes of workers over a loader whose samples are leased."""

import math
import os
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from random import Random
from threading import Semaphore
from typing import Any

import pytest

from decent.runtime.data.division import EpochDivision, LoaderData
from decent.runtime.data.leases import LeaseOwner, PeerProgress
from decent.worker.wire.messages import Progress, Training

SAMPLES = 20
EPOCHS = 3
PLANNED = EPOCHS * SAMPLES // 2


@dataclass
class FakeRun:
    exact: float
    planned: int | None = PLANNED
    is_over: bool = False

    @property
    def step(self) -> int:
        return int(self.exact + 1e-6)

    def skip(self) -> bool:
        return False

    def skip_to(self, step: int) -> None:
        self.exact = max(self.exact, step)

    def wait_for_peers(self) -> dict[int, Any]:
        return {}


def single_samples(division: EpochDivision | None) -> Iterator[int]:
    assert division is not None
    return division.indices(iter(()))


@pytest.mark.parametrize("joined_at", range(PLANNED))
def test_a_worker_that_joins_late_reads_all_samples_that_it_gets(joined_at: int) -> None:
    run = FakeRun(joined_at)
    division = EpochDivision(
        LoaderData(SAMPLES, 0, 2, 1, SAMPLES // 2, lambda epoch: range(SAMPLES))
    )
    division.begin(run, LeaseOwner(1, 1))
    division.epochs = EPOCHS
    division.update(Progress(Training(), since=1), {0: PeerProgress(True, 0, None)})
    read = Counter[int]()
    for number in range(EPOCHS):
        for sample in division.read(number, single_samples):
            read[sample] += 1
            run.exact += division.on_step(run.exact)
    assert read == dict.fromkeys(range(SAMPLES), EPOCHS)
    assert run.step == PLANNED


class Reader(FakeRun):
    """One of two workers with a loop over epochs. The speeds that it reports are arbitrary."""

    def __init__(self, me: int, data: LoaderData, random: Random) -> None:
        super().__init__(0.0, EPOCHS * data.batches)
        self.me = me
        self.peer: Reader
        self.read = Counter[int]()
        self.has_ended = False
        self._random = random
        self._step_s = 0.0
        self._division = EpochDivision(data)
        self._division.begin(self, LeaseOwner(0, me))
        self._division.epochs = EPOCHS
        self.turn = Semaphore(0)

    def _batches(self, division: EpochDivision | None) -> Iterator[list[int]]:
        samples = single_samples(division)
        while batch := [*islice(samples, self._division.data.batch_size)]:
            yield batch

    def train(self) -> None:
        self.turn.acquire()
        try:
            for number in range(EPOCHS):
                for batch in self._division.read(number, self._batches):
                    self.read.update(batch)
                    self.exact += self._division.on_step(self.exact)
                    self._between_steps()
        finally:
            self.has_ended = True
            self.peer.turn.release()

    def _between_steps(self) -> None:
        if self._random.random() < 0.1:
            self._step_s = self._random.choice([0.01, 0.3, 1.0, 10.0])
        if self._random.random() < 0.3:
            self._hear_peer()
        if self._random.random() < 0.3:
            self._let_peer_run()

    def wait_for_peers(self) -> dict[int, Any]:
        self._let_peer_run()
        self._hear_peer()
        return {}

    def _let_peer_run(self) -> None:
        if not self.peer.has_ended:
            self.peer.turn.release()
            self.turn.acquire()

    def report(self) -> Progress:
        training = Training(
            batch=self._division.data.batch_size, reading=self._division.ownership_report()
        )
        return Progress(training, step_s=self._step_s, ended=self.has_ended)

    def _hear_peer(self) -> None:
        self._division.update(
            self.report(), {self.peer.me: PeerProgress(False, 0, self.peer.report())}
        )


def test_all_epochs_are_read_and_end_at_the_planned_step_whatever_the_speeds() -> None:
    """The two threads take turns, so a history follows from its seed."""
    for seed in range(int(os.environ.get("EXAMPLES", 300))):
        random = Random(seed)
        size = random.choice([1, 3, 4])
        data = LoaderData(
            SAMPLES, 0, 2, size, math.ceil(SAMPLES / 2 / size), lambda epoch: range(SAMPLES)
        )
        first, second = (Reader(me, data, random) for me in range(2))
        first.peer = second
        second.peer = first
        first.turn.release()
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(Reader.train, [first, second]))
        assert first.read + second.read == dict.fromkeys(range(SAMPLES), EPOCHS), seed
        assert first.step == second.step == first.planned, seed
