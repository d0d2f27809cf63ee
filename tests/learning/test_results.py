"""Several results of a run as files: the one with most workers counts, and none is lost."""

import multiprocessing
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from decent.files.run_folder import MERGED
from decent.learning.result import read_merged_workers, save_merged_model
from decent.merge import sets
from decent.model.model_file import load_metadata, load_state

subsets = st.lists(st.integers(0, 30), min_size=1, unique=True).map(sorted)


def model_of(among: list[int]) -> nn.Module:
    """A model that says of whom it is."""
    model = nn.Linear(3, 1)
    with torch.no_grad():
        model.weight.fill_(float(sum(2.0**each for each in among)))
    return model


def holds(path: Path, among: list[int]) -> bool:
    return torch.equal(load_state(path)["weight"], model_of(among).weight)


@settings(max_examples=50, deadline=None)
@given(arrivals=st.lists(subsets, min_size=1, max_size=5))
def test_every_result_is_kept_and_the_largest_is_the_runs(
    arrivals: list[list[int]], tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("run")
    for among in arrivals:
        save_merged_model(folder, model_of(among), among, {"steps": "7"})
    expected = sets.result_files(arrivals)
    assert {path.name for path in folder.glob("*.safetensors")} == expected.keys()
    for name, among in expected.items():
        assert holds(folder / name, among)
    first = sets.main_result(arrivals)
    assert read_merged_workers(folder) == first
    assert all(len(each) <= len(first) for each in arrivals)
    assert load_metadata(folder / MERGED)["steps"] == "7"


@given(found=st.lists(subsets, max_size=6))
def test_the_selected_result_does_not_depend_on_the_order(found: list[list[int]]) -> None:
    first = sets.main_result(found)
    assert first == sets.main_result(reversed(found))
    assert (first in found) == bool(found)
    names = sets.result_files(found)
    assert len(names) == len({*map(tuple, found)})
    assert list(names)[:1] == [MERGED] * bool(found)


def test_file_names_contain_the_workers() -> None:
    assert sets.result_file_name([3, 0, 2]) == "merged-0-2-3.safetensors"
    assert sets.result_file_name(range(500)).startswith("merged-500-workers-")
    assert len(sets.result_file_name(range(100_000))) < 64


def test_no_result() -> None:
    assert sets.main_result([]) == []
    assert sets.main_result([[], []]) == []
    assert sets.result_files([[]]) == {}


def test_files_of_unknown_origin_are_kept(tmp_path: Path) -> None:
    (tmp_path / MERGED).write_bytes(b"not a model")
    assert read_merged_workers(tmp_path) == []
    save_merged_model(tmp_path, model_of([0, 1]), [0, 1])
    assert read_merged_workers(tmp_path) == [0, 1]
    assert (tmp_path / "merged-unknown.safetensors").read_bytes() == b"not a model"


def test_a_failed_write_keeps_the_previous_result(tmp_path: Path) -> None:
    save_merged_model(tmp_path, model_of([1]), [1])

    class Odd(nn.Linear):
        def get_extra_state(self) -> object:
            return object()

    with pytest.raises(Exception, match="extra"):
        save_merged_model(tmp_path, Odd(3, 1), [0, 1])
    assert holds(tmp_path / MERGED, [1])


def _keep(folder: Path, among: list[int]) -> None:
    torch.set_num_threads(1)
    save_merged_model(folder, model_of(among), among)


def test_two_workers_can_write_at_the_same_time(tmp_path: Path) -> None:
    (tmp_path / "workers").mkdir()
    context = multiprocessing.get_context("fork")
    found = [[each, *range(10, 10 + each)] for each in range(6)]
    writers = [context.Process(target=_keep, args=(tmp_path, among)) for among in found]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    assert all(writer.exitcode == 0 for writer in writers)
    for name, among in sets.result_files(found).items():
        assert holds(tmp_path / name, among)
