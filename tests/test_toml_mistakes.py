"""Windows paths in TOML, and configurations in other formats, get advice."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from decent.errors import ConfigError, InputWarning
from decent.inputs import toml


@pytest.mark.parametrize("path", [r"C:\Users\me", r"D:\data", "C:\\temp\\", r"data\set.csv"])
def test_a_windows_path_that_is_no_toml(tmp_path: Path, path: str) -> None:
    (tmp_path / "a.toml").write_text(f'steps = 1\nwhere = "{path}"\n')
    with pytest.raises(ConfigError, match=r"line 2.*single quotes"):
        toml.read(tmp_path / "a.toml")


@pytest.mark.parametrize(
    "line",
    [
        r'a = "C:\temp\new"',
        r'a = ["b", "c:\new folder\run"]',
        r'a = ".\texts"',
        r'a = "\\server\texts"',
        r'a = "texts\train.csv"',
        r'task.data = "texts\new"',
    ],
)
def test_a_windows_path_that_toml_changes(tmp_path: Path, line: str) -> None:
    (tmp_path / "a.toml").write_text(line)
    with pytest.warns(InputWarning, match="single quotes"):
        toml.read(tmp_path / "a.toml")
    with pytest.warns(InputWarning, match="single quotes"):
        toml.apply_setting({}, line)


@pytest.mark.parametrize(
    "line",
    [
        r"data = 'C:\temp\new'",
        r'data = "C:\\temp\\new"',
        r'data = "caf\u00e9.txt"  # not "C:\temp"',
        r'prompt = "Q:\nA:"',
        r'prompt = "Say \"hi\".\nThen stop."',
        "text = '''\n\"C:\\temp\"'''",
    ],
)
@pytest.mark.filterwarnings("error")
def test_other_backslashes_get_no_advice(tmp_path: Path, line: str) -> None:
    (tmp_path / "a.toml").write_text(line)
    assert toml.read(tmp_path / "a.toml") == tomllib.loads(line)


@pytest.mark.parametrize(
    ("name", "text", "form"),
    [
        ("a.yml", "- a", "YAML"),
        ("a.toml", "steps: 5\ntask:\n  name: digits", "YAML"),
        ("a.json", '{"steps": 5}', "JSON"),
    ],
)
def test_another_format_is_named(tmp_path: Path, name: str, text: str, form: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError, match=f"Convert this {form} to TOML"):
        toml.read(tmp_path / name)
