"""Checkpoint files, and training that resumes exactly where it was interrupted."""

import enum
import json
import random
import threading
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from worker.common import same

from decent import compat, dynamics
from decent.config import Config, RuntimeTable
from decent.errors import ConfigError, DamagedFile, ModelError
from decent.files import digests
from decent.learning import Trainer
from decent.runtime.communicator.communicator_files import CommunicatorFiles
from decent.runtime.shared import checkpoint_files
from decent.runtime.shared.checkpoint_files import BackgroundWriter, Checkpoints, resume_points
from decent.runtime.shared.endpoints import Endpoint, Endpoints
from decent.runtime.training_process.gossip import Gossip
from decent.runtime.world import World
from decent.schedule import Poisson
from decent.testing import Network, cluster
from decent.topology import Link, family
from decent.worker import CheckpointSpan, StepClock

EVERY = RuntimeTable(checkpoint_every=7)


def world(folder: Path, span: CheckpointSpan | None = None) -> World:
    return World(folder=folder, config=Config(workers=1, runtime=EVERY), span=span)


def test_a_restarted_worker_has_a_higher_epoch_even_if_the_clock_was_set_back(
    tmp_path: Path,
) -> None:
    endpoints, records = Endpoints(tmp_path), Mock(found={"epoch": 9}, _rejoins=True)
    found = CommunicatorFiles.epoch(records, endpoints.find(0).epoch)
    assert found == pytest.approx(1e3 * time.time(), rel=1e-6)
    endpoints.publish(0, Endpoint(epoch=2**60))  # from before the clock was set back
    assert CommunicatorFiles.epoch(records, endpoints.find(0).epoch) == 2**60 + 1
    records._rejoins = False
    assert CommunicatorFiles.epoch(records, 2**60) == 9


# a single process resumes to the bit


class Killed(Exception):
    pass


def script(where: World, steps: int = 40, until: int = 99) -> list[torch.Tensor]:
    """Train with dropout, Adam, a scheduler, batch norm and all three random generators."""
    torch.manual_seed(3)
    random.seed(3)
    np.random.seed(3)
    model = torch.nn.Sequential(
        torch.nn.Linear(5, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1)
    )
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps)
    with Gossip(model, optimizer, steps=steps, world=where) as gossip:
        gossip.keep(scheduler=scheduler)
        assert gossip.resumed == (where.span is not None)
        for step in range(gossip.steps, steps):
            if step == until:
                gossip._state.metrics.flush()
                raise Killed
            x = torch.randn(6, 5) + random.random() + float(np.random.normal())
            optimizer.zero_grad()
            loss = model(x).square().mean()
            loss.backward()
            optimizer.step()
            scheduler.step()
            gossip.step(loss=loss.item())
    return [*model.parameters(), *model.buffers()]


def newest(folder: Path) -> CheckpointSpan:
    return resume_points(folder, 1)[0]


def test_a_script_resumes_to_the_bit(tmp_path: Path) -> None:
    whole = script(world(tmp_path / "whole"))
    folder = tmp_path / "broken"
    with pytest.raises(Killed):
        script(world(folder), until=25)
    assert newest(folder) == CheckpointSpan(2, 3)
    with pytest.raises(Killed):
        script(world(folder, newest(folder)), until=34)
    assert newest(folder) == CheckpointSpan(3, 4)
    again = script(world(folder, newest(folder)))
    for ours, theirs in zip(again, whole, strict=True):
        assert torch.equal(ours, theirs)
    whole_lines, lines_ = (
        [
            {key: value for key, value in json.loads(line).items() if key != compat.KEY}
            for line in (tmp_path / name / "workers/0/metrics.jsonl").open()
        ]
        for name in ("whole", "broken")
    )
    begun = (25 - 3, 34 - 5)  # the first step after each start is written too
    assert [line for line in lines_ if line["step"] not in begun] == whole_lines
    result = json.loads((folder / "workers/0/result.json").read_text())
    assert result["checkpoints"]["taken"] == 1
    assert result["checkpoints"]["max_ms"] >= result["checkpoints"]["median_ms"] > 0
    assert [span.cut for span in Checkpoints(folder, 0, 1).spans()] == [4, 5]


def test_a_trainer_resumes_with_the_same_batches(tmp_path: Path) -> None:
    config = Config(workers=3)
    whole = Trainer.of(config, 1, 3)
    losses = [whole.step() for _ in range(30)]
    first = Trainer.of(config, 1, 3)
    assert [first.step() for _ in range(17)] == losses[:17]
    second = Trainer.of(config, 1, 3)
    second.load_state_dict(first.state_dict())
    second.model.load_state_dict(first.model.state_dict())
    second.optimizer.load_state_dict(first.optimizer.state_dict())
    assert [second.step() for _ in range(13)] == losses[17:]


def alone(folder: Path, span: CheckpointSpan | None = None) -> tuple[Gossip, torch.nn.Module]:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return Gossip(model, optimizer, world=world(folder, span)), model


class Holds:
    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> Any:
        return {"inner": [self.value]}

    def load_state_dict(self, state: Any) -> None:
        self.value = state["inner"][0]


class Point(NamedTuple):
    x: int


class Flag(enum.IntEnum):
    ON = 1


@pytest.mark.parametrize(
    "value",
    [
        np.zeros(3), object(), lambda: 0, Point(1), Flag.ON, defaultdict(lambda: 1),
        type("D", (dict,), {})(),
    ],
)  # fmt: skip
def test_a_state_that_cannot_be_stored_is_refused_at_once(tmp_path: Path, value: Any) -> None:
    """When the object is registered, or at the first checkpoint that has such a state."""
    gossip, _ = alone(tmp_path)
    with pytest.raises(ModelError, match=r"odd\.inner holds a "):
        gossip.keep(odd=Holds(value))
    later = Holds(1)
    gossip.keep(later=later)
    for _ in range(6):
        gossip.step()
    later.value = value
    with pytest.raises(ModelError, match=r"later\.inner holds a "):
        gossip.step()
    gossip.close()


@pytest.mark.parametrize(
    "value", [3, 2.5, "text", None, True, torch.arange(3), (1, "a"), {"k": [b"x"]}, np.float64(2)]
)
def test_registered_objects_are_restored(tmp_path: Path, value: Any) -> None:
    gossip, _ = alone(tmp_path)
    gossip.keep(it=Holds(value))
    for _ in range(7):
        gossip.step()
    gossip.close()
    again, _ = alone(tmp_path, newest(tmp_path))
    held = Holds(None)
    again.keep(it=held)
    assert torch.equal(held.value, value) if torch.is_tensor(value) else held.value == value
    with pytest.raises(ConfigError, match="a second time"):
        again.keep(it=held)
    with pytest.raises(ConfigError, match=r"keep\(other=…\): the checkpoint has no object"):
        again.keep(other=held)
    again.close()


def test_no_checkpoints_by_default(tmp_path: Path) -> None:
    model = torch.nn.Linear(2, 1)
    where = World(folder=tmp_path, config=Config(workers=1))
    with Gossip(model, torch.optim.SGD(model.parameters(), lr=1), world=where) as gossip:
        for _ in range(50):
            gossip.step()
    assert not list(tmp_path.rglob("checkpoints"))


# files


def test_a_tree_in_a_file(tmp_path: Path) -> None:
    graph = family("ring", 4, rate=1.0)
    c = cluster(
        graph, dynamics.Acid(), Poisson(), 20, steps=30, learner=lambda w: None, clock=StepClock,
        network=Network(graph, Link(0.4)), checkpoint_every=4, ledgers={},
    )  # fmt: skip
    c.run(18.0)
    tree = next(own[-1] for own in c.saved.values() if own[-1]["exchanges"]["open"])
    tree["small"] = [np.arange(3, dtype="f4"), np.zeros((2, 0)), np.float64(1).item(), -np.inf]
    path = tmp_path / "a" / "b"
    checkpoint_files.write(path, tree)
    assert same(checkpoint_files.read(path), tree)
    assert checkpoint_files.read(path, whole=False)["s"] == tree["s"]
    assert sorted(file.name for file in path.parent.iterdir()) == ["b", "b.xxh3"]


@pytest.mark.parametrize("damage", ["cut", "empty", "other", "gone"])
def test_a_damaged_file_is_refused(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "x"
    checkpoint_files.write(path, {"s": 1.0, "a": np.ones(100)})
    whole = path.read_bytes()
    match damage:
        case "cut":
            path.write_bytes(whole[:-8])
        case "empty":
            path.write_bytes(b"")
        case "other":
            path.write_bytes(whole.replace(b"tree", b"treX"))
        case "gone":
            path.unlink()
    with pytest.raises(DamagedFile, match=r"was changed after it was written|Remove the file"):
        checkpoint_files.read(path)
    digests.digest_path(path).unlink()
    with pytest.raises(DamagedFile, match="Remove the file"):
        checkpoint_files.read(path)


def touch(run: Path, me: int, *names: str) -> Checkpoints:
    files = Checkpoints(run, me, 2)
    files.worker_folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (files.worker_folder / name).write_text("")
        if name.endswith((".npz", ".pt")):
            digests.write_digest(files.worker_folder / name)
    return files


def both(*spans: tuple[int, int]) -> list[str]:
    return [
        f"{since:08d}-{cut:08d}.{suffix}"
        for since, cut in spans
        for suffix in ("gossip.npz", "training.pt")
    ]


def test_incomplete_checkpoints_do_not_count(tmp_path: Path) -> None:
    files = touch(tmp_path, 0, *both((0, 1), (1, 2), (2, 4))[:-1], ".tmp", "notes.txt")
    assert files.spans() == [CheckpointSpan(0, 1), CheckpointSpan(1, 2)]
    touch(tmp_path, 1, *both((0, 2), (2, 3)))
    assert resume_points(tmp_path, 2) == {0: CheckpointSpan(1, 2), 1: CheckpointSpan(0, 2)}
    files.discard(1)
    left = sorted(
        path.name for path in files.worker_folder.iterdir() if path.suffix != digests.SUFFIX
    )
    assert left == [*both((0, 1)), "notes.txt"]
    digests.digest_path(files.path(CheckpointSpan(0, 1), "training")).unlink()
    assert not files.spans()


def test_checkpoints_that_no_worker_needs_are_removed(tmp_path: Path) -> None:
    ones = [(k, k + 1) for k in range(12)]
    files = touch(tmp_path, 0, *both(*ones))
    behind = touch(tmp_path, 1, *both(*ones[:9]))
    files.prune()
    assert [span.cut for span in files.spans()] == [9, 10, 11, 12]
    behind.prune()
    assert [span.cut for span in behind.spans()] == [8, 9]
    touch(tmp_path, 1, *both((9, 12)))
    files.prune()
    assert [span.cut for span in files.spans()] == [11, 12]
    touch(tmp_path, 0, *both(*[(k, k + 1) for k in range(12, 30)]))
    files.prune()
    assert [span.cut for span in files.spans()] == list(range(25, 31))


@pytest.mark.parametrize("count", [2, 3, 10])
def test_the_first_and_the_last_of_checkpoints_in_a_row_are_written(count: int) -> None:
    """At Ctrl-C, a worker takes one for a peer that has stopped, and its own right after."""
    writer = BackgroundWriter()
    for _ in range(100):
        written: list[int] = []
        for number in range(count):
            writer.put(partial(written.append, number))
        writer.wait()
        assert (written[0], written[-1]) == (0, count - 1)


def test_a_newer_checkpoint_replaces_one_that_waits(capsys: pytest.CaptureFixture[str]) -> None:
    writer, go, begun, done = BackgroundWriter(), threading.Event(), threading.Event(), []

    def slow() -> None:
        begun.set()
        go.wait(10)
        done.append("slow")

    def broken() -> None:
        raise OSError("no space left")

    writer.put(slow)
    assert begun.wait(10)
    writer.put(lambda: done.append("never"))
    writer.put(broken)
    go.set()
    writer.wait()
    assert done == ["slow"]
    assert "a checkpoint could not be written: no space left" in capsys.readouterr().out
