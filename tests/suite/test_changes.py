"""CI runs a part when it, or what it uses, has changed. The project here is a small imitation."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import run_parts

from suite import changes
from suite.parts import PARTS, SEPARATE

FILES = {
    "pyproject.toml": "[project]\ndependencies = ['numpy>=1']\n",
    "constraints.txt": "",
    "README.md": "",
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
def root(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for part in SEPARATE:
        changes.record_pass(part, changes.digest_of(part, tmp_path), tmp_path)
    return tmp_path


def changed(root: Path) -> set[str]:
    return {part.name for part in SEPARATE if changes.has_changed(part, root)}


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
        ("decent/runtime/attached/script.py", {"runtime", "scripts", "trainers"}),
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
    (root / changes.RECORD).unlink()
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
