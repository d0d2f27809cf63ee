"""The `World` of a process, and its share of a data set."""

import os
import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

import decent
from decent.config import load
from decent.errors import ConfigError, TaskError
from decent.inputs.script import Script
from decent.process import environment
from decent.runtime import world
from decent.runtime.world import World


class Stream(IterableDataset[int]):
    def __init__(self, length: int) -> None:
        self.length = length

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.length))


@pytest.fixture
def outside(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """A process that was not launched by decent."""
    monkeypatch.setattr(world, "_current", None)
    for name in ("RANK", "WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    return monkeypatch


def parts(data: Any, n: int, epochs: int = 1) -> list[list[list[int]]]:
    """Return what each of n workers reads of `data` in each epoch."""
    before = world._current
    try:
        found = []
        for me in range(n):
            world.set_current(World(me=me, n=n))
            part = decent.shard(data)
            found.append([[int(each) for each in flat(part)] for _ in range(epochs)])
        return found
    finally:
        world.set_current(before)


def flat(part: Any) -> list[Any]:
    if not isinstance(part, DataLoader):
        return list(part)
    return [each for batch in part for each in (batch[0] if isinstance(batch, list) else batch)]


KINDS = {
    "list": lambda size: list(range(size)),
    "tensor": torch.arange,
    "stream": Stream,
    "range": range,
    "loader": lambda size: DataLoader(range(size), 3),  # type: ignore[arg-type]
    "shuffling loader": lambda size: DataLoader(range(size), 3, shuffle=True),  # type: ignore[arg-type]
    "loader of a stream": lambda size: DataLoader(Stream(size), 3),
}


@pytest.mark.parametrize("kind", KINDS)
@given(size=st.integers(5, 40), n=st.integers(1, 5))
def test_shares_are_disjoint_and_cover_everything(kind: str, size: int, n: int) -> None:
    """Except that a loader that shuffles repeats samples, so that all shares have the same size."""
    found = [each[0] for each in parts(KINDS[kind](size), n)]
    sizes = [len(each) for each in found]
    assert set().union(*found) == set(range(size))
    assert max(sizes) - min(sizes) <= 1
    assert sum(sizes) < size + n
    if "shuffling" not in kind:
        assert sum(sizes) == size


def test_a_share_has_the_type_of_the_data() -> None:
    datasets = pytest.importorskip("datasets")
    whole = datasets.Dataset.from_dict({"text": [f"word {k}" for k in range(10)]})
    every = datasets.DatasetDict({"train": whole, "test": whole.select(range(5))})
    world.set_current(World(me=1, n=3))
    try:
        part = decent.shard(whole)
        stream = decent.shard(whole.to_iterable_dataset())
        both = decent.shard(every)
        table = decent.shard(whole.to_pandas())
    finally:
        world.set_current(None)
    assert isinstance(part, datasets.Dataset)
    assert part.map(lambda row: {"size": len(row["text"])}).column_names == ["text", "size"]
    assert isinstance(stream, datasets.IterableDataset)
    assert {split: len(part) for split, part in both.items()} == {"train": 3, "test": 2}
    assert list(table.columns) == ["text"]


def test_a_share_of_a_stream_has_its_methods() -> None:
    class Sized(Stream):
        epoch = 0

        def __len__(self) -> int:
            return self.length

        def set_epoch(self, epoch: int) -> None:
            self.epoch = epoch

    data = Sized(10)
    world.set_current(World(me=1, n=3))
    try:
        part = decent.shard(data)
        loader = decent.shard(DataLoader(data, batch_size=2))
        unsized = decent.shard(Stream(10))
    finally:
        world.set_current(None)
    assert len(part) == len([*part]) == 3
    assert len(loader) == len([*loader]) == 2
    loader.dataset.set_epoch(4)
    assert data.epoch == pickle.loads(pickle.dumps(part.epoch)) == 4
    with pytest.raises(TypeError):
        len(unsized)


@given(size=st.integers(5, 40), n=st.integers(1, 5), batch=st.integers(1, 4))
def test_no_sample_of_a_test_is_counted_twice(size: int, n: int, batch: int) -> None:
    found = parts(DataLoader(range(size), batch), n)  # type: ignore[arg-type]
    assert sorted(sample for each in found for sample in each[0]) == list(range(size))


def test_a_loader_that_shuffles_divides_the_data_again_in_each_epoch() -> None:
    loader = DataLoader(TensorDataset(torch.arange(60)), batch_size=5, shuffle=True)
    by_worker = parts(loader, 3, epochs=2)
    for epoch in range(2):
        read = [sample for each in by_worker for sample in each[epoch]]
        assert sorted(read) == list(range(60))
    assert by_worker[0][0] != by_worker[0][1]


def test_settings_of_a_loader_are_kept() -> None:
    def collate(items: list[int]) -> list[int]:
        return items

    loader = DataLoader(range(40), 4, collate_fn=collate, drop_last=True, timeout=0)  # type: ignore[arg-type, type-var]
    world.set_current(World(me=1, n=2))
    try:
        part = decent.shard(loader)
    finally:
        world.set_current(None)
    assert (part.batch_size, part.drop_last, part.collate_fn) == (4, True, collate)


def test_a_single_worker_gets_all_data(outside: pytest.MonkeyPatch) -> None:
    data = [1, 2]
    assert decent.shard(data) is data
    assert (decent.world().me, decent.world().n, decent.world().folder) == (0, 1, None)


@pytest.mark.parametrize(
    ("data", "words"),
    [([1, 2], "2 samples are not enough for 3 workers"),
     (DataLoader(range(2)), "2 samples"),  # type: ignore[arg-type]
     (DataLoader(range(9), sampler=WeightedRandomSampler([1.0] * 9, 9)),  # type: ignore[arg-type]
      "WeightedRandomSampler"),
     (DataLoader(range(9), batch_sampler=[[0, 1]]), "own sampler .list")],  # type: ignore[arg-type]
)  # fmt: skip
def test_data_that_cannot_be_divided_is_refused(data: Any, words: str) -> None:
    with pytest.raises(TaskError, match=words):
        parts(data, 3)


@pytest.mark.parametrize(
    ("rank", "size", "expected"),
    [("2", "4", (2, 4)), ("0", "1", (0, 1)), ("", "4", (0, 4)), ("4", "4", (0, 1)),
     ("-1", "x", (0, 1))],
)  # fmt: skip
def test_the_world_follows_torchrun(
    outside: pytest.MonkeyPatch, rank: str, size: str, expected: tuple[int, int]
) -> None:
    outside.setenv("RANK", rank)
    outside.setenv("WORLD_SIZE", size)
    assert (decent.world().me, decent.world().n) == expected


def test_ranks_without_a_process_group_are_refused(
    outside: pytest.MonkeyPatch,
) -> None:
    outside.setenv("RANK", "1")
    outside.setenv("WORLD_SIZE", "2")
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="WORLD_SIZE = 2, but"):
        decent.Gossip(model, torch.optim.SGD(model.parameters()))


def test_a_process_group_inside_of_a_run_is_refused(
    outside: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    outside.setattr(world, "_process_group", lambda: (1, 2))
    with pytest.raises(ConfigError, match=r"runtime\.ranks=false"):
        world.check_group(World(n=2, folder=tmp_path))


def pose_as_new_worker(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(os, "environ", {})
    patch.setattr(sys, "meta_path", [])
    for library in environment.LIBRARIES:
        patch.delitem(sys.modules, library, raising=False)


def test_local_ranks_are_those_of_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    pose_as_new_worker(monkeypatch)
    environment.set_environment(World(me=3, n=5, here=(2, 3)))
    local = {name: value for name, value in os.environ.items() if "LOCAL" in name}
    assert local == {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}


def test_the_environment_is_as_under_torchrun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until Accelerate is imported, which would create a process group."""
    pose_as_new_worker(monkeypatch)
    environment.set_environment(
        World(me=1, n=3, folder=tmp_path, config=load(None, ["runtime.ranks=false"]))
    )
    folder = {"DECENT_RUN": str(tmp_path.resolve())}
    assert os.environ == folder
    environment.set_environment(World(me=1, n=3, folder=tmp_path))
    said = {"RANK": "1", "LOCAL_RANK": "1", "WORLD_SIZE": "3", "LOCAL_WORLD_SIZE": "3"}
    assert os.environ == said | folder
    [finder] = sys.meta_path
    assert finder.find_spec("decent", None) is None
    assert os.environ == said | folder
    finder.find_spec("accelerate", None)
    assert os.environ == folder
    assert sys.meta_path == []


def test_a_script_takes_its_steps_from_the_configuration(tmp_path: Path) -> None:
    config = load(None, ["steps=70"], Script(file="train.py"))
    assert World(folder=tmp_path, config=config).steps == 70
    assert World(folder=tmp_path, config=load(None, [], Script(file="train.py"))).steps is None
    assert World(folder=tmp_path).steps is None
