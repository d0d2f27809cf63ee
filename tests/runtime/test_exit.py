"""How a script ends: leaving the `with` block merges, and a worker that never merges saves its own
model in the run folder."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import decent
from decent.errors import ModelError
from decent.files.run_folder import MERGED, RunFolder
from decent.files.writing import read_json
from decent.model.model_file import load_metadata, load_state
from decent.runtime.world import World
from decent.topology import family


def joined(folder: Path, **options: Any) -> tuple[nn.Module, decent.Gossip]:
    """Return a model and its Gossip, the only worker of a run in `folder`."""
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    world = World(folder=folder)
    return model, decent.Gossip(
        model, optimizer, topology=family("ring", 1), world=world, **options
    )


def ended(folder: Path) -> str:
    return str(read_json(folder / "workers/0/result.json")["ended"])


def test_leaving_the_block_merges(tmp_path: Path) -> None:
    model, gossip = joined(tmp_path)
    with gossip:
        gossip.step()
        assert gossip.merged_among == []
    assert gossip.merged_among == [0]
    assert ended(tmp_path) == "merged"
    assert torch.equal(load_state(tmp_path / MERGED)["0.weight"], model[0].weight)


def test_merge_inside_the_block_is_the_only_one(tmp_path: Path) -> None:
    model, gossip = joined(tmp_path)
    with gossip:
        gossip.step()
        gossip.merge()
        merged = (tmp_path / MERGED).read_bytes()
        with torch.no_grad():
            model[0].weight.zero_()
    assert (tmp_path / MERGED).read_bytes() == merged
    with pytest.raises(ModelError):
        gossip.merge()


def test_merge_may_follow_the_block(tmp_path: Path) -> None:
    """With batches it measures the norm statistics, as it does without a block."""
    model, gossip = joined(tmp_path)
    with gossip:
        gossip.step()
    assert gossip.merge() == [0]
    assert model[1].running_mean.tolist() == [0, 0]
    assert gossip.merge(batches=[torch.randn(8, 3) + 5]) == [0]
    assert model[1].running_mean.tolist() != [0, 0]
    assert torch.equal(load_state(tmp_path / MERGED)["1.running_mean"], model[1].running_mean)


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt])
def test_an_exception_does_not_merge_and_the_model_is_saved(
    tmp_path: Path, error: type[BaseException]
) -> None:
    model, gossip = joined(tmp_path)

    def train() -> None:
        with gossip:
            gossip.step()
            raise error

    with pytest.raises(error):
        train()
    assert not (tmp_path / MERGED).exists()
    assert ended(tmp_path) == "training"
    saved = RunFolder(tmp_path).worker(0).model
    assert torch.equal(load_state(saved)["0.weight"], model[0].weight)
    assert load_metadata(saved)["steps"] == "1"


def test_a_script_without_a_block_leaves_its_model(tmp_path: Path) -> None:
    model, gossip = joined(tmp_path)
    gossip.step()
    gossip.close()
    assert ended(tmp_path) == "training"
    assert read_json(tmp_path / "workers/0/result.json")["saved"]
    assert torch.equal(load_state(RunFolder(tmp_path).worker(0).model)["0.weight"], model[0].weight)


def test_no_model_is_saved_that_was_not_trained_or_has_diverged(tmp_path: Path) -> None:
    _, untrained = joined(tmp_path / "untrained")
    untrained.close()
    assert not RunFolder(tmp_path / "untrained").worker(0).model.exists()
    assert "saved" not in read_json(tmp_path / "untrained/workers/0/result.json")
    model, diverged = joined(tmp_path / "diverged")
    diverged.step()
    with torch.no_grad():
        model[0].weight.fill_(float("nan"))
    diverged.close()
    assert not RunFolder(tmp_path / "diverged").worker(0).model.exists()


def test_the_model_of_a_merged_worker_stays(tmp_path: Path) -> None:
    """Also where a later process of that worker ends without a merge."""
    _, first = joined(tmp_path)
    with first:
        first.step()
    merged = RunFolder(tmp_path).worker(0).model.read_bytes()
    model, second = joined(tmp_path)
    second.step()
    with torch.no_grad():
        model[0].weight.zero_()
    second.close()
    assert RunFolder(tmp_path).worker(0).model.read_bytes() == merged
