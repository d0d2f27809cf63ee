"""Paths of Windows in settings, and in commands that are printed."""

import pytest

from decent.inputs.trust import is_import_path
from decent.launcher.agreement import must_match_on_all_machines
from decent.system import shell


@pytest.mark.parametrize(
    ("name", "names_code"),
    [
        (r"C:\my data\photos", False),
        ("d:/graphs/lab.toml", False),
        (r"C:\code\line.py:Line", True),
        ("c:Task", True),
        ("package.module:Task", True),
    ],
)
def test_a_drive_is_not_a_module(name: str, names_code: bool) -> None:
    assert is_import_path(name) == names_code


@pytest.mark.parametrize("folder", [r"D:\images", "/data/images"])
def test_each_machine_has_its_own_folders(folder: str) -> None:
    assert not must_match_on_all_machines("task.options.path", folder)


def test_windows_knows_no_single_quotes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "WINDOWS", True)
    assert shell.quote(r"runs\first", r"my runs\first") == r'runs\first "my runs\first"'
