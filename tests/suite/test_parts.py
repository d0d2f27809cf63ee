"""Each test has one part, and pytest runs the part that was asked for."""

from __future__ import annotations

import shutil
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from suite import skips
from suite.parts import SEPARATE, TESTS, Part, part_of


@pytest.mark.parametrize(
    ("file", "name", "marked", "part"),
    [
        ("worker/test_means.py", "test_a", False, "core"),
        ("real/test_hosts.py", "test_a", True, "core"),
        ("launcher/test_ends.py", "test_a", False, "core"),
        ("launcher/test_ends.py", "test_a", True, "launcher"),
        ("launcher/test_homes.py", "test_a", True, "homes"),
        ("experts/remote/test_client.py", "test_a", False, "experts"),
        ("system/test_users.py", "test_a[wine]", True, "wine"),
        ("system/test_users.py", "test_a[portable]", True, "portable"),
        ("new/test_folder.py", "test_a", True, "commands"),
    ],
)
def test_the_part_of_a_test(file: str, name: str, marked: bool, part: str) -> None:
    assert part_of(file, name, marked).name == part


@pytest.mark.parametrize("part", SEPARATE, ids=lambda part: part.name)
def test_a_part_names_only_what_exists(part: Part) -> None:
    """Otherwise a file that was renamed would leave its part unnoticed."""
    files = [file.relative_to(TESTS).as_posix() for file in TESTS.rglob("test_*.py")]
    for pattern in part.tests:
        path, _, name = pattern.partition("::")
        assert any(fnmatchcase(file, path) for file in files), pattern
        assert not name or name.strip("*") in (TESTS / path).read_text("utf-8"), pattern
    for pattern in part.sources:
        assert any(TESTS.parent.glob(pattern)), pattern


@pytest.mark.parametrize(
    ("reason", "known"),
    [
        ("no network namespaces with routers: mount failed: Operation not permitted", True),
        ("no network namespaces with routers: No such file or directory: 'nft'", False),
        ("Slurm cannot be started without root", True),
        ("Slurm cannot be started without munged, root", False),
        ("could not import 'peft': No module named 'peft'", False),
    ],
)
def test_what_ci_installs_is_no_reason_to_skip(reason: str, known: bool) -> None:
    assert skips.is_known(reason) == known


MARK = "pytest.mark" + ".real"  # in one piece, it would put this file into a second part
FILES = {
    "conftest.py": "pytest_plugins = ['suite.plugin']",
    "experts/conftest.py": "raise ImportError",
    "experts/test_other_part.py": "raise ImportError",
    "cli/test_all_marked.py": f"pytestmark = {MARK}\nraise ImportError",
    "cli/test_no_library.py": "import pytest\npytest.importorskip('no_such_library')",
    "real/test_run.py": """
import subprocess
def test_real(): subprocess.run(["echo", "-m", "decent"])
""",
    "cli/test_mixed.py": f"""
import subprocess, pytest
def test_quick(): subprocess.run(["echo"])
def test_unmarked(): subprocess.run(["echo", "-m", "decent"])
def test_known(): pytest.skip("gpt2 cannot be downloaded")
def test_unknown(): pytest.skip("not today")
@{MARK}
def test_marked(): assert False
""",
}


def test_pytest_runs_the_core_with_its_guards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    shutil.copytree(TESTS / "suite", tmp_path / "suite", ignore=shutil.ignore_patterns("test_*"))
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    options = "--part=core --strict-skips --skips-to=skips --continue-on-collection-errors -rA"
    plugins = "--disable-plugin-autoload -W ignore"
    command = [sys.executable, "-m", "pytest", *options.split(), *plugins.split()]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    outcomes = [line.split()[:2] for line in output.splitlines() if line[:5].isupper()]
    assert [each for each in outcomes if each[0] in ("PASSED", "FAILED", "ERROR")] == [
        ["PASSED", "real/test_run.py::test_real"],
        ["PASSED", "cli/test_mixed.py::test_quick"],
        ["ERROR", "cli/test_no_library.py"],
        ["FAILED", "cli/test_mixed.py::test_unmarked"],
        ["FAILED", "cli/test_mixed.py::test_unknown"],
    ], output
    assert "starts a decent command" in output
    skipped = (tmp_path / "skips").read_text()
    assert skipped == "cli/test_mixed.py::test_known: gpt2 cannot be downloaded\n"
