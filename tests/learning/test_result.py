"""The result that a worker writes, for every way in which its script can end."""

import errno
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent.config import MergeTable
from decent.errors import DeclaredDead
from decent.files.run_folder import MERGED
from decent.files.writing import read_json
from decent.learning import result
from decent.learning.result import ResultWriter, save_merged_model
from decent.model.buffers import WeightedModel
from decent.model.model_file import load_state, save_run_model


def model() -> torch.nn.Module:
    return torch.nn.Linear(2, 1)


def outcome(folder: Path | None, me: int = 1) -> ResultWriter:
    return ResultWriter(me, folder, 30, {"loss": 0.5})


def told(folder: Path, me: int = 1) -> dict[str, Any]:
    result: dict[str, Any] = read_json(folder / "workers" / str(me) / "result.json")
    return result


def test_before_merge_nothing_is_merged(tmp_path: Path) -> None:
    outcome(tmp_path).write(steps=10)
    result = told(tmp_path)
    assert (result["id"], result["steps"], result["planned"]) == (1, 10, 30)
    assert (result["ended"], result["merged_among"]) == ("training", [])
    assert (result["metrics"], result["merged"]) == ({"loss": 0.5}, {})


def test_a_worker_interrupted_in_the_merge_is_not_merged(tmp_path: Path) -> None:
    """By Ctrl-C, say: what was not answered is not written."""
    one = outcome(tmp_path)
    one.begin_merge(model(), 30)
    one.record_current_metrics(accuracy=1.0)
    one.write(steps=30)
    result = told(tmp_path)
    assert (result["ended"], result["merged_among"]) == ("merging", [])
    assert (result["metrics"]["accuracy"], result["merged"]) == (1.0, {})
    assert (tmp_path / "workers/1/model.safetensors").is_file()
    assert not (tmp_path / MERGED).exists()


@given(among=st.lists(st.integers(0, 5), min_size=1, unique=True).map(sorted), me=st.integers(0, 5))
def test_the_lowest_worker_writes_the_merged_model(
    among: list[int], me: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("run")
    one, merged = outcome(folder, me), model()
    one.begin_merge(model(), 30)
    one.set_merged(among)
    one.record_current_metrics(accuracy=1.0)
    one.finish_merge([WeightedModel(merged)], MergeTable())
    one.write()
    result = told(folder, me)
    assert (result["ended"], result["merged_among"]) == ("merged", among)
    assert result["merged"] == {"accuracy": 1.0}
    assert (folder / MERGED).exists() == (me == among[0])
    if me == among[0]:
        assert torch.equal(load_state(folder / MERGED)["weight"], merged.weight)


def test_an_isolated_worker_is_not_merged(tmp_path: Path) -> None:
    one = outcome(tmp_path)
    one.begin_merge(model(), 30)
    one.set_merged([1], apart=True)
    one.write()
    assert (told(tmp_path)["ended"], told(tmp_path)["merged_among"]) == ("apart", [])


def test_a_worker_missing_in_the_result_has_slept(tmp_path: Path) -> None:
    one = outcome(tmp_path)
    one.check_included_in_merge()
    save_merged_model(tmp_path, model(), [0, 2, 3])
    with pytest.raises(DeclaredDead, match=r"without worker 1, .* 0, 2, 3"):
        one.check_included_in_merge()
    outcome(tmp_path, me=2).check_included_in_merge()  # it is in it
    outcome(None).check_included_in_merge()
    one.set_merged([1, 4])  # another result, which the summary will tell of
    one.check_included_in_merge()


@pytest.mark.parametrize("room", [0, 1, 2, 3])
def test_on_a_full_disk_the_merged_model_comes_first(
    room: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk has room for so many models. A file that replaces another needs its own room."""

    def save(path: Path, *arguments: Any) -> None:
        if len([*tmp_path.rglob("*.safetensors")]) >= room:
            raise OSError(errno.ENOSPC, "No space left on device")
        save_run_model(path, *arguments)

    monkeypatch.setattr(result, "save_run_model", save)
    one = outcome(tmp_path)
    one.begin_merge(model(), 30)
    one.save_own_model(model(), 30)
    one.set_merged([1, 2])
    one.finish_merge([WeightedModel(model(), 1.0)], MergeTable())
    one.write(steps=30)
    own = tmp_path / "workers/1/model.safetensors"
    files = {own, tmp_path / MERGED}
    assert (tmp_path / MERGED).exists() == (room >= 1)
    assert own.exists() == told(tmp_path)["saved"] == (room >= 2)
    assert {path for path in files if not path.exists()} == {
        Path(path) for path in told(tmp_path).get("unwritten", [])
    }
