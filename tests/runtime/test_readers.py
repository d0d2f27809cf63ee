"""Loaders and streams continue after a restart where training stopped."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from launcher.conftest import job as job
from launcher.jobs import Job, config
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

import decent
from decent.runtime import world
from decent.runtime.world import World

SAMPLES = 24


class Stream(IterableDataset[int]):
    epoch = 0

    def __iter__(self) -> Iterator[int]:
        return iter(range(100 * self.epoch, 100 * self.epoch + SAMPLES))

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch


class Process:
    """A training process of worker 0 of `n`, which may continue where another one was."""

    def __init__(self, folder: Path, n: int, planned: int | None = None) -> None:
        self.world = World(me=0, n=n, folder=folder)
        self.model = nn.Linear(1, 1)
        self.planned = planned
        self.steps = 0
        world.set_current(self.world)

    def begin(self, after: Process | None = None) -> None:
        if after is not None:
            self.steps = after.steps
        positions = None if after is None else after.world.readers.positions()
        self.world.readers.begin(self.model, self.steps, self.planned, positions)

    def step(self) -> None:
        self.steps += 1
        self.world.readers.step(self.steps)


@pytest.fixture(autouse=True)
def _outside_afterwards() -> Iterator[None]:
    yield
    world.set_current(None)


def values(batch: Any) -> list[int]:
    return [int(each) for each in torch.as_tensor(batch).flatten()]


DATA = {
    "shuffled": lambda: DataLoader(range(SAMPLES), 2, shuffle=True),  # type: ignore[arg-type]
    "in order": lambda: DataLoader(range(SAMPLES), 2),  # type: ignore[arg-type]
    "prefetched": lambda: DataLoader(range(SAMPLES), 2, shuffle=True, num_workers=1),  # type: ignore[arg-type]
    "loader of a stream": lambda: DataLoader(Stream(), 2),
    "stream": Stream,
    "iterable": lambda: dict.fromkeys(range(SAMPLES)).keys(),
}


def train(process: Process, data: Any, epochs: int, stop: int, each: int = 1) -> list[list[int]]:
    """Train like a script that knows nothing of restarts; return the batches of all steps."""
    found = []
    for _ in range(epochs):
        for count, batch in enumerate(data, 1):
            found.append(values(batch))
            if count % each == 0:
                process.step()
            if process.steps == stop:
                return found
    return found


@pytest.mark.parametrize("n", [1, 2])
@pytest.mark.parametrize("kind", DATA)
def test_all_epochs_are_as_without_a_restart(kind: str, n: int, tmp_path: Path) -> None:
    whole = Process(tmp_path, n)
    data = decent.shard(DATA[kind]())
    whole.begin()
    expected = train(whole, data, 3, -1)
    per_epoch = len(expected) // 3
    for stop in (1, per_epoch, per_epoch + 2, 2 * per_epoch, len(expected)):
        first = Process(tmp_path, n, len(expected))
        data = decent.shard(DATA[kind]())
        first.begin()
        found = train(first, data, 3, stop)
        second = Process(tmp_path, n, len(expected))
        data = decent.shard(DATA[kind]())
        second.begin(first)
        found += train(second, data, 3, -1)
        assert found == expected
        second.world.readers.end()
        assert len([*data]) == per_epoch  # as for a last evaluation


@pytest.mark.parametrize("kind", ["shuffled", "loader of a stream", "stream"])
def test_set_epoch_does_not_repeat_an_epoch(kind: str, tmp_path: Path) -> None:
    def epochs(process: Process, stop: int, start: int = 0) -> list[list[int]]:
        data = decent.shard(DATA[kind]())
        process.begin(first if process is not first else None)
        found = []
        for epoch in range(start, 3):
            if kind == "shuffled":
                data.sampler.set_epoch(epoch)
            else:
                getattr(data, "dataset", data).set_epoch(epoch)
            found += train(process, data, 1, stop)
            if process.steps == stop:
                break
        return found

    first = Process(tmp_path, 2)
    expected = epochs(first, -1)
    half = len(expected) // 2
    for start in (0, 1):  # a script may also know where to start
        first = Process(tmp_path, 2, len(expected))
        found = epochs(first, half)
        assert found + epochs(Process(tmp_path, 2, len(expected)), -1, start) == expected


def test_a_loader_for_tests_is_never_shortened(tmp_path: Path) -> None:
    def script(process: Process, after: Process | None, stop: int) -> None:
        loader = decent.shard(DATA["shuffled"]())
        tests = decent.shard(DATA["in order"]())
        process.begin(after)
        sample = iter(tests)  # stays open, as in many a tutorial
        next(sample)
        with torch.no_grad():
            assert len([*loader]) == len([*tests]) == 6  # also the measures of all training data
        next(iter(loader))  # a look at the data
        for _ in range(2):
            for _ in loader:
                assert len([*tests]) == 6
                process.step()
                if process.steps == stop:
                    return
        process.model.eval()
        assert len([*loader]) == 6

    first = Process(tmp_path, 2, 12)
    script(first, None, 8)
    second = Process(tmp_path, 2, 12)
    script(second, first, -1)
    assert second.steps == 12


def test_accumulated_batches_and_own_samplers(tmp_path: Path) -> None:
    def loader() -> Any:
        return decent.shard(DataLoader(range(8), sampler=WeightedRandomSampler([1.0] * 8, 8)))  # type: ignore[arg-type]

    first = Process(tmp_path, 1, 8)
    data = loader()
    first.begin()
    assert len(train(first, data, 2, 3, each=2)) == 6
    second = Process(tmp_path, 1, 8)
    data = loader()
    second.begin(first)
    assert len(train(second, data, 2, -1, each=2)) == 10


def test_without_a_checkpoint_no_step_is_too_many(tmp_path: Path) -> None:
    """Its number of steps is that of a neighbour."""
    process = Process(tmp_path, 2, 18)
    data = decent.shard(DATA["shuffled"]())
    process.steps = 8
    process.begin()
    train(process, data, 3, -1)
    assert process.steps == 18


EPOCHS = """
import os, signal, time
from pathlib import Path
import torch
from torch.utils.data import DataLoader, TensorDataset
import decent

data = TensorDataset(torch.arange(80.0)[:, None] / 80)
loader = decent.shard(DataLoader(data, batch_size=4, shuffle=True))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
gossip = decent.Gossip(model, optimizer, steps=30)
died = Path(os.environ["DECENT_RUN"]) / "died"
back = Path(os.environ["DECENT_RUN"]) / "back"
if gossip.resumed:
    back.touch()
for epoch in range(3):
    for [x] in loader:
        print("batch", gossip.steps, *x.flatten().mul(80).round().int().tolist(), flush=True)
        while gossip.world.me == 0 and gossip.steps == 15 and not back.exists():
            time.sleep(0.05)
        if gossip.world.me == 1 and gossip.steps == 15 and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
gossip.merge()
"""


@pytest.mark.real
def test_a_restarted_worker_reads_each_sample_once_in_an_epoch(job: Job) -> None:
    """Its share has to stay its own, to show that it continues at the position in its checkpoint.

    By default the others take over its samples: see tests/launcher/test_unequal.py.
    """
    given = {"runtime__checkpoint_every": 4, "runtime__restarts": 1, "work__shared": "false"}
    outcome = job.run(config(2, **given), EPOCHS)
    assert outcome["faults"] == []
    assert len(outcome["restarts"]) == 1
    assert [result["steps"] for result in outcome["results"]] == [30, 30]
    for me in (0, 1):
        lines = [line.split()[1:] for line in job.said(me) if line.startswith("batch ")]
        batches = {int(step): samples for step, *samples in lines}  # the latest of each step
        for epoch in range(3):
            read = [each for step in range(10) for each in batches[10 * epoch + step]]
            assert len({*read}) == 40
