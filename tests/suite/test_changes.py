"""CI runs a part when it, or what it uses, has changed. The project here is a small imitation."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import run_parts

from suite import changes
from suite.loaded import ELSEWHERE, LoadedModules
from suite.parts import PARTS, SEPARATE, TESTS
from suite.passes import RECORD, Pass, read_passes, record_pass
from suite.selection import Verdict, select

FILES = {
    "pyproject.toml": "[project]\ndependencies = ['numpy>=1']\n",
    "constraints.txt": "",
    "README.md": "",
    "decent/__init__.py": "",
    "decent/config/__init__.py": "from decent.config.keys import K\nfrom decent.config.b import B",
    "decent/config/keys.py": "import decent.inner",
    "decent/config/b.py": "",
    "decent/inner.py": "",
    "decent/errors.py": "",
    "decent/experts/model.py": "def load():\n    from decent.config import K",
    "decent/experts/card.txt": "",
    "decent/simulation/cluster.py": "from decent.worker import worker",
    "decent/worker/worker.py": "",
    "decent/runtime/gossip.py": "",
    "decent/runtime/attached/script.py": "",
    "tests/lowest.py": "",
    "tests/experts/conftest.py": "",
    "tests/experts/test_a.py": "import cli.fakes, decent.worker.worker, decent.runtime.gossip",
    "tests/cli/fakes.py": "import cli.figures",
    "tests/cli/figures.py": "from decent.errors import InputError",
    "tests/cli/test_quick.py": "",
    "tests/cli/test_runs.py": "pytestmark = pytest.mark.real",
}


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project whose parts have all passed, and have loaded nothing."""
    for variable in (*ELSEWHERE, "PYTEST_ADDOPTS", "CONSTRAINTS"):
        monkeypatch.delenv(variable, raising=False)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for part in SEPARATE:
        digest = changes.digest_of(part, tmp_path)
        latest = Pass(digest, loaded={}, loaded_digest=changes.digest_of_loaded({}, {}))
        record_pass(part.name, latest, tmp_path)
    return tmp_path


def changed(root: Path, verdict: Verdict = Verdict.CHANGED, minutes: float = 0) -> set[str]:
    return {part.name for part, each in select(root, minutes).items() if each is verdict}


def edit(file: Path) -> None:
    with file.open("a") as opened:
        opened.write("\n# changed\n")


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("tests/experts/test_a.py", {"experts"}),
        ("tests/experts/test_new.py", {"experts"}),
        ("tests/experts/conftest.py", {"experts"}),
        ("tests/cli/figures.py", {"experts"}),
        ("decent/errors.py", {"experts"}),
        ("decent/experts/card.txt", {"experts"}),
        ("decent/config/keys.py", {"experts"}),
        ("decent/config/b.py", set()),
        ("decent/inner.py", set()),
        ("decent/worker/worker.py", {"quality", "simulators"}),
        ("decent/runtime/gossip.py", {"runtime"}),
        ("decent/worker/not_imported.py", {"quality", "simulators"}),
        ("decent/runtime/attached/script.py", {"python314", "runtime", "scripts", "trainers"}),
        ("tests/cli/test_quick.py", set()),
        ("tests/cli/test_runs.py", {"commands"}),
        ("tests/lowest.py", {"lowest"}),
        ("constraints.txt", {part.name for part in SEPARATE}),
        ("pyproject.toml", set()),
        ("README.md", set()),
    ],
)
def test_a_change_selects_the_parts_that_use_the_file(
    root: Path, file: str, expected: set[str]
) -> None:
    edit(root / file)
    assert changed(root) == expected


def test_a_new_command_in_a_page_selects_the_manual(root: Path) -> None:
    (root / "README.md").write_text("```console\ndecent launch\n```\n")
    assert changed(root) == {"manual"}


def test_a_new_bound_selects_the_lowest_versions(root: Path) -> None:
    (root / "pyproject.toml").write_text("[project]\ndependencies = ['numpy>=2']\n")
    assert "lowest" in changed(root)


def test_a_renamed_file_is_a_change(root: Path) -> None:
    (root / "decent/experts/card.txt").rename(root / "decent/experts/cart.txt")
    assert changed(root) == {"experts"}


def test_without_a_record_all_parts_run(root: Path) -> None:
    (root / RECORD).unlink()
    assert len(changed(root)) == len(SEPARATE)


@pytest.mark.parametrize("event", ["passes", "fails", "skips", "is edited", "is filtered"])
def test_only_a_complete_pass_of_the_present_files_is_recorded(
    root: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    def fake_pytest(command: list[str], cwd: Path) -> int:
        if event == "skips":
            option = next(word for word in command if word.startswith("--skips-to="))
            Path(option.partition("=")[2]).write_text("test_a: no network\n")
        if event == "is edited":
            edit(root / "decent/experts/model.py")
        return int(event == "fails")

    monkeypatch.setenv("PYTEST_ADDOPTS", "-k a" if event == "is filtered" else "--strict-skips")
    monkeypatch.setattr(run_parts, "ROOT", root)
    monkeypatch.setattr(subprocess, "call", fake_pytest)
    edit(root / "decent/experts/model.py")
    assert run_parts.run(PARTS["experts"]).passed == (event != "fails")
    assert changed(root) == (set() if event == "passes" else {"experts"})


@pytest.mark.parametrize(
    ("file", "name"),
    [
        ("decent/runtime/process/attaching.py", "scripts"),
        ("decent/runtime/process/attaching.py", "trainers"),
        ("decent/launcher/machine/decisions.py", "homes"),
    ],
)
def test_the_subject_of_a_real_part_always_selects_it(file: str, name: str) -> None:
    assert TESTS.parent / file in changes.files_of(PARTS[name], TESTS.parent)


GRANDCHILD = """
import subprocess, sys
program = "import importlib, os; importlib.import_module('decent.config.' + 'keys'); os._exit(0)"
subprocess.run([sys.executable, "-c", program], env={}, check=True)
"""
KEYS = {"decent/__init__.py", "decent/config/__init__.py", "decent/config/keys.py"}
only_on_linux = pytest.mark.skipif(sys.platform != "linux", reason="no such device on this system")


@only_on_linux
@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_part_is_selected_by_what_its_processes_have_loaded(
    root: Path, monkeypatch: pytest.MonkeyPatch, is_compiled: bool
) -> None:
    """The process has no variables of its parents, and runs no handlers at its exit."""
    (root / "decent/config/__init__.py").write_text("")
    if is_compiled:
        subprocess.run([sys.executable, "-m", "compileall", "-q", "decent"], cwd=root, check=True)
    monkeypatch.setattr(run_parts, "ROOT", root)
    monkeypatch.setattr(run_parts, "commands", lambda *_: [[sys.executable, "-c", GRANDCHILD]])
    assert run_parts.run(PARTS["ray"]).passed
    selecting = set()
    for name in changes.module_digests(root):
        edit(root / name)
        if changed(root, Verdict.LOADS_CHANGE, minutes=1000) == {"ray"}:
            selecting.add(name)
        (root / name).write_text((root / name).read_text().removesuffix("\n# changed\n"))
    assert selecting == {*KEYS, "decent/inner.py"}
    (root / "decent/inner.py").unlink()
    assert changed(root, Verdict.NO_TIME) == {"ray"}


@only_on_linux
@pytest.mark.parametrize("event", ["none", "no bytecode", "removed", "nothing loaded"])
def test_an_incomplete_observation_is_none(
    root: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    variables = {**os.environ}
    if event == "no bytecode":
        monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    with LoadedModules(root / "decent") as watched:
        if event == "removed":
            (root / "decent/worker/__pycache__").rmdir()
        if event != "nothing loaded":
            command = [sys.executable, "-c", "import decent"]
            subprocess.run(command, cwd=root, env=variables, check=True)
    assert watched.files == ({root / "decent/__init__.py"} if event == "none" else None)


@pytest.mark.parametrize(
    ("minutes", "added"),
    [
        (0, set()),
        (12, {"slurm"}),
        (15, {"homes"}),
        (16, {"homes", "slurm"}),
        (18, {"homes", "ray"}),
        (19, {"homes", "ray", "slurm"}),
    ],
)
def test_the_oldest_passes_get_the_time_that_is_left(
    root: Path, minutes: float, added: set[str]
) -> None:
    """`experts` runs in any case. The others have no record of modules, so they may load any."""
    passes = read_passes(root)
    everything = changes.digest_of_loaded(None, changes.module_digests(root))
    durations = {"experts": 10, "homes": 5, "ray": 3, "slurm": 1}
    for year, (name, duration) in enumerate(durations.items(), 2020):
        latest = replace(passes[name], loaded=None, loaded_digest=everything)
        record_pass(name, replace(latest, date=str(year), minutes=duration), root)
    assert {*select(root).values()} == {Verdict.UNCHANGED}
    edit(root / "decent/experts/model.py")
    assert changed(root, Verdict.CHANGED, minutes) == {"experts"}
    assert changed(root, Verdict.LOADS_CHANGE, minutes) == added
    assert changed(root, Verdict.NO_TIME, minutes) == {"homes", "ray", "slurm"} - added


def test_passes_at_the_same_time_are_all_recorded(root: Path) -> None:
    with ThreadPoolExecutor(8) as threads:
        [*threads.map(lambda part: record_pass(part.name, Pass("new"), root), SEPARATE)]
    assert [each.digest for each in read_passes(root).values()] == ["new"] * len(SEPARATE)
