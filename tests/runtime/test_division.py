"""The passes of one worker over a loader whose samples are leased."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from decent.runtime.data.division import Division, LoaderData
from decent.runtime.data.leases import Owner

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


def single_samples(division: Division | None) -> Iterator[int]:
    assert division is not None
    return division.indices(iter(()))


@pytest.mark.parametrize("joined_at", range(PLANNED))
def test_a_worker_that_joins_late_reads_all_samples_that_it_gets(joined_at: int) -> None:
    run = FakeRun(joined_at)
    division = Division(LoaderData(SAMPLES, 0, 2, 1, SAMPLES // 2, lambda epoch: range(SAMPLES)))
    division.begin(run, Owner(1, 1))
    division.epochs = EPOCHS
    division.leases.inherit(lambda owner: True)
    read = Counter[int]()
    for number in range(EPOCHS):
        for sample in division.read(number, single_samples):
            read[sample] += 1
            run.exact += division.on_step(run.exact)
    assert read == dict.fromkeys(range(SAMPLES), EPOCHS)
    assert run.step == PLANNED
