"""Files are written completely or not at all: their modes and names, and what errors leave."""

import os
import stat
from pathlib import Path

import pytest
import torch

from decent.files.writing import (
    remove_incomplete_files,
    replacing_atomically,
    replacing_durably,
    write_atomic,
    write_json,
)
from decent.model.model_file import save_model


def test_incomplete_files_are_removed(tmp_path: Path) -> None:
    names = ".git", ".x.txt", "a.0123abcd", "workers/.hidden.01234567x"
    mine = [tmp_path / name for name in names]
    for path in mine:
        path.parent.mkdir(exist_ok=True)
        path.touch()
    with replacing_atomically(tmp_path / "workers/0/model") as temporary:
        left = temporary.with_suffix(".0123abcd")
        left.touch()
    remove_incomplete_files(tmp_path)
    assert not left.exists()
    assert all(path.exists() for path in mine)


@pytest.mark.parametrize("umask", [0o022, 0o077, 0o002])
def test_file_modes_follow_the_umask(tmp_path: Path, umask: int) -> None:
    before = os.umask(umask)
    try:
        write_atomic(tmp_path / "a", b"x")
        write_json(tmp_path / "b", {})
        with replacing_durably(tmp_path / "c") as file:
            file.write(b"x")
        save_model(tmp_path / "d.safetensors", torch.nn.Linear(2, 1))
    finally:
        os.umask(before)
    modes = {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}
    assert modes == {0o666 & ~umask}


@pytest.mark.parametrize("name", ["a", "n" * 250, "é" * 120])
def test_an_error_keeps_the_old_file(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    write_atomic(path, b"old")

    def break_off() -> None:
        with replacing_atomically(path) as temporary:
            temporary.write_bytes(b"half")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        break_off()
    assert path.read_bytes() == b"old"
    assert [each.name for each in tmp_path.iterdir()] == [name]
