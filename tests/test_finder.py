"""A user's file runs once in a process, and again after it has changed."""

import os
import pickle
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import decent
from decent.config import load as load_config
from decent.config.objects import with_names
from decent.errors import ConfigError, TaskError, UntrustedCode
from decent.execution import make_plan
from decent.inputs.finder import load_object
from decent.launcher.resume import check_trusted

TASK = """
import torch
with open("runs.txt", "a") as file:
    file.write("x")
class Mine:
    name = "mine"
    def model(self): return torch.nn.Linear(2, 1)
    def data(self, worker, workers): return torch.utils.data.TensorDataset(torch.ones(16, 2))
    def loss(self, model, batch): return model(batch[0]).square().mean()
    def evaluate(self, model): return {}
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def load(reference: str) -> Any:
    return load_object(reference, TaskError)


def test_a_simulation_runs_the_file_of_its_task_once() -> None:
    Path("own.py").write_text(TASK)
    settings = {"task": "own.py:Mine", "steps": 5, "averaging": "pairs"}
    assert decent.run(None, workers=4, simulate=True, settings=settings).ok
    assert Path("runs.txt").read_text() == "x"


def test_threads_and_spellings_of_a_path_share_one_module() -> None:
    Path("own.py").write_text("import time\ntime.sleep(0.05)\nvalue = object()")
    references = ["own.py:value", "./own.py:value", f"{Path.cwd()}/own.py:value"]
    with ThreadPoolExecutor() as threads:
        assert len({*threads.map(load, references)}) == 1


def test_an_edit_is_seen_although_size_and_time_are_the_same() -> None:
    for value in (1, 2, 1):
        Path("own.py").write_text(f"value = {value}")
        os.utime("own.py", (1e9, 1e9))
        assert load("own.py:value") == value


def test_files_of_one_name_stay_apart() -> None:
    for folder in "ab":
        Path(folder).mkdir()
        Path(folder, "own.py").write_text("class Own: pass")
    first = load("a/own.py:Own")
    second = load("b/own.py:Own")
    assert first is not second
    assert load("a/own.py:Own") is first
    assert pickle.loads(pickle.dumps([first, second])) == [first, second]


def test_a_file_that_raised_runs_again() -> None:
    Path("needs_data.py").write_text("import pathlib\nvalue = pathlib.Path('data').read_text()")
    with pytest.raises(TaskError, match="FileNotFoundError"):
        load("needs_data.py:value")
    assert "decent_plugin_needs_data" not in sys.modules
    Path("data").write_text("there")
    assert load("needs_data.py:value") == "there"


@pytest.mark.parametrize(
    ("source", "task", "name"),
    [
        (None, "own.py:Mine", "Mine"),
        ("digits", "own.py:Mine", "Mine"),
        ("text", "own.py:Mine", "Mine"),
        ("study.toml", "own.py:Mine", "study"),
        (None, "ridge", "ridge"),
        (None, "digits", "digits"),
    ],
)
def test_a_run_is_named_after_the_task_that_it_trains(
    source: str | None, task: str, name: str
) -> None:
    Path("own.py").write_text(TASK)
    Path("study.toml").write_text("steps = 5")
    assert make_plan(source, [f"task={task}"], real=False).title.startswith(f"{name} · ")


def test_a_compressor_in_a_copied_folder_needs_trust(tmp_path: Path) -> None:
    with pytest.raises(UntrustedCode, match=r"stranger\.py:Signs"):
        check_trusted(tmp_path, load_config(None, ["compressor=stranger.py:Signs"]))


def test_bytecode_of_another_python_is_refused_until_its_source_is_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Mine:
        def seven(self) -> int:
            return 7

    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    reference = with_names({"schedule": Mine()})["schedule"]
    assert load_object(reference, TaskError).seven() == 7
    loader = Path(reference.rpartition(":")[0])
    loader.write_text(re.sub(r"python3\d+\.zip", "python311.zip", loader.read_text()))
    with pytest.raises(ConfigError, match=r"Mine is stored as code of Python 3\.11"):
        load_object(reference, TaskError)
    loader.write_text("class Mine:\n    def seven(self): return 7\nMine = Mine()")
    assert load_object(reference, TaskError).seven() == 7
