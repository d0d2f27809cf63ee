"""A Windows path in TOML's double quotes gets advice, whether or not it is valid TOML."""

import tomllib
from pathlib import Path

import pytest

from decent.errors import ConfigError, InputWarning
from decent.inputs import toml


@pytest.mark.parametrize("path", [r"C:\Users\me", r"D:\data", "C:\\temp\\", r"data\set.csv"])
def test_a_path_that_is_no_toml(tmp_path: Path, path: str) -> None:
    (tmp_path / "a.toml").write_text(f'steps = 1\nwhere = "{path}"\n')
    with pytest.raises(ConfigError, match=r"a\.toml.*line 2.*single quotes"):
        toml.read(tmp_path / "a.toml")


@pytest.mark.parametrize("path", [r"C:\temp\new", r"c:\new folder", r".\texts", r"a\train.csv"])
def test_a_path_that_toml_changes(tmp_path: Path, path: str) -> None:
    (tmp_path / "a.toml").write_text(f'a = "{path}"')
    with pytest.warns(InputWarning, match=r"a\.toml.*single quotes"):
        toml.read(tmp_path / "a.toml")
    with pytest.warns(InputWarning, match="single quotes"):
        toml.apply_setting({}, f'a="{path}"')


@pytest.mark.parametrize(
    "line", [r"a = 'C:\temp'", r'a = "C:\\temp"', r'# not "C:\temp"', r'prompt = "Q:\nA:"']
)
@pytest.mark.filterwarnings("error::UserWarning")
def test_other_backslashes_get_no_advice(tmp_path: Path, line: str) -> None:
    (tmp_path / "a.toml").write_text(line)
    assert toml.read(tmp_path / "a.toml") == tomllib.loads(line)
