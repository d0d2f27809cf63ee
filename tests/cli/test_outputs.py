"""An output path that cannot be written is refused before the work, with exit code 2."""

import os
from contextlib import suppress
from pathlib import Path

import click
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import save_file

from cli.conftest import decent
from decent.cli import main
from decent.errors import ConfigError
from decent.files.outputs import check_file, check_folder

PLACES = {
    "/proc": "/proc/{}",
    "within /proc": "/proc/a/b/{}",
    "in a file": "file/{}",
    "below a file": "file/a/{}",
    "a long name": "x" * 300 + "{}",
    "a long folder": "x" * 300 + "/{}",
    "nearly too long": "x" * 240 + "{}",
}
FOLDERS = {kind: place for kind, place in PLACES.items() if "nearly" not in kind}

OTHERS = {"report --csv": "--csv", "report --trace": "--trace"}
"""commands with another option than -o for the file"""
FILES = {
    "merge": (["merge", "a.safetensors", "a.safetensors"], "out.safetensors"),
    "topology optimize": (["topology", "optimize", "barbell", "-n", "8"], "out.toml"),
    "topology measure": (["topology", "measure", "a,b"], "out.toml"),
    "keygen": (["keygen"], "key"),
    "report": (["report", "used"], "out.html"),
    "report --csv": (["report", "used"], "out.csv"),
    "report --trace": (["report", "used"], "out.json"),
    "dev replay": (["dev", "replay", "run", "--until", "9"], "then.safetensors"),
}
RUNS = {
    "launch": ["launch", "digits", "-n", "2"],
    "worker": ["worker", "digits", "--place", "0", "-n", "2", "--rendezvous", "127.0.0.1:29400"],
    "simulate": ["simulate", "digits", "-n", "2", "--set", "steps=5"],
    "sweep": ["sweep", "sweep.toml"],
    "dev chaos": ["dev", "chaos", "digits", "-n", "2"],
    "experts partition": ["experts", "partition", "digits"],
    "experts run": ["experts", "run", "digits"],
    "experts learn": ["experts", "learn", "photos", "--base", "owner/model"],
    "experts combine": ["experts", "combine", "anna"],
    "experts export": ["experts", "export", "ensemble"],
}


@pytest.fixture
def crowded(here: Path) -> Path:
    """A folder with a model, a sweep, a file, and a folder that is in use."""
    save_file({"w": torch.ones(1)}, "a.safetensors")
    Path("file").write_text("precious")
    Path("sweep.toml").write_text("[methods.default]")
    Path("used").mkdir()
    Path("used/model").write_text("precious")
    return here


def refused(line: list[str], here: Path, option: str = "-o") -> str:
    before = sorted(here.rglob("*"))
    done = decent(*line)
    assert done.exit_code == 2, (done.output, done.exception)
    assert done.stdout == ""
    [said] = done.stderr.splitlines()
    assert said.startswith("decent: error: ")
    assert option in said
    assert sorted(here.rglob("*")) == before
    return said


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("command", FILES)
def test_a_file_that_cannot_be_written(command: str, place: str, crowded: Path) -> None:
    line, name = FILES[command]
    option = OTHERS.get(command, "-o")
    refused([*line, option, PLACES[place].format(name)], crowded, option)


@pytest.mark.parametrize("place", FOLDERS)
@pytest.mark.parametrize("command", RUNS)
def test_a_folder_that_cannot_be_created(command: str, place: str, crowded: Path) -> None:
    refused([*RUNS[command], "-o", FOLDERS[place].format("run")], crowded)


@pytest.mark.parametrize("command", FILES)
def test_existing_files_are_not_replaced(command: str, crowded: Path) -> None:
    line, name = FILES[command]
    for suffix in ("", ".key"):
        Path(f"{name}{suffix}").write_text("precious")
    option = OTHERS.get(command, "-o")
    assert "exists" in refused([*line, option, name], crowded, option)


@pytest.mark.parametrize("command", RUNS)
def test_folders_of_other_runs_are_not_used(command: str, crowded: Path) -> None:
    assert "not empty" in refused([*RUNS[command], "-o", "used"], crowded)
    assert "is a file" in refused([*RUNS[command], "-o", "file"], crowded)


def outputs(command: click.Command, name: tuple[str, ...] = ()) -> set[str]:
    """The commands that have -o."""
    if isinstance(command, click.Group):
        listed = [each for each in command.commands.items() if not each[1].hidden]
        return {each for key, inner in listed for each in outputs(inner, (*name, key))}
    return {" ".join(name)} if any("-o" in option.opts for option in command.params) else set()


def test_all_commands_with_an_output_are_tested() -> None:
    # tests/experts/test_sample_command.py, tests/cli/test_join.py; `template` writes no file
    elsewhere = {"experts sample", "join", "template"}
    assert outputs(main) == ({*FILES, *RUNS} - {*OTHERS}) | elsewhere


texts = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="/"), max_size=300)


@given(texts)
def test_any_name_can_be_written_or_is_refused(
    tmp_path_factory: pytest.TempPathFactory, name: str
) -> None:
    home = tmp_path_factory.getbasetemp()
    before = sorted(os.listdir(home))
    for check in (check_file, check_folder):
        with suppress(ConfigError):
            check(home / f"x{name}")
    assert sorted(os.listdir(home)) == before


def test_checking_a_path_leaves_no_files(tmp_path: Path) -> None:
    check_file(tmp_path / "new" / "deep" / "file")
    check_folder(tmp_path / "new" / "deep")
    assert not list(tmp_path.iterdir())
    (tmp_path / "old").write_text("")
    check_file(tmp_path / "old", replace=True)
    check_folder(tmp_path, replace=True)
