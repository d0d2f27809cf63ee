"""The command that merges the saved models of workers if the run did not merge them."""

import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from decent.files.run_folder import RunFolder
from decent.observe.unmerged import how_to_merge


def outcome(folder: Path, *ended: str, **changes: Any) -> dict[str, Any]:
    """Return what a launcher does of workers that ended so; all have saved their models."""
    results = [
        {"id": me, "ended": how, "merged_among": [me] if how == "merged" else []}
        for me, how in enumerate(ended)
    ]
    saved = [*range(len(ended))]
    for me in saved:
        RunFolder(folder).worker(me).model.parent.mkdir(parents=True)
        RunFolder(folder).worker(me).model.touch()
    return {"results": results, "faults": [], "folder": str(folder), "saved": saved} | changes


def command(told: str | None) -> list[str]:
    """Return the arguments that a shell passes on when the command is pasted."""
    assert told is not None
    line = told.partition("run: ")[2].replace("decent", "printf '%s\\n'", 1)
    return subprocess.check_output(line, shell=True, text=True).splitlines()


def test_the_command_names_every_model(tmp_path: Path) -> None:
    folder = tmp_path / "my run's"
    told = command(how_to_merge(outcome(folder, "training", "merged", "merging")))
    models = [str(RunFolder(folder).worker(me).model) for me in range(3)]
    assert told == ["merge", *models, "-o", f"{folder}-merged.safetensors"]


def test_the_command_has_the_weights_of_the_merge(tmp_path: Path) -> None:
    told = outcome(tmp_path / "run", *["training"] * 11)
    for each in told["results"]:
        each["weight"] = 10.0 + each["id"]
    arguments = command(how_to_merge(told))
    assert arguments[1:12] == [
        str(RunFolder(tmp_path / "run").worker(me).model) for me in range(11)
    ]
    assert arguments[-1] == "10,11,12,13,14,15,16,17,18,19,20"


def test_one_model_is_named(tmp_path: Path) -> None:
    told = how_to_merge(outcome(tmp_path, "training"))
    assert told is not None
    assert shlex.split(told)[-1] == str(RunFolder(tmp_path).worker(0).model)


def test_models_on_other_machines_are_mentioned(tmp_path: Path) -> None:
    told = outcome(tmp_path, "training", "training", "training", saved=[0, 1])
    told["results"][2]["saved"] = True
    sentence = how_to_merge(told)
    assert sentence is not None
    assert "worker 2" in sentence
    assert len(command(sentence)) > 4


@pytest.mark.parametrize(
    ("ended", "changes", "apart"),
    [
        ("merged", {}, False),
        ("training", {"saved": []}, False),
        ("training", {"interrupted": True}, False),
        ("training", {}, True),
    ],
)
def test_no_command_is_shown_if_nothing_is_left_to_merge(
    tmp_path: Path, ended: str, changes: dict[str, Any], apart: bool
) -> None:
    assert how_to_merge(outcome(tmp_path, ended, **changes), apart) is None
