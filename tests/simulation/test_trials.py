"""A trial leaves every file of the user's as it is, in whichever way its script writes."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from xxhash import xxh3_64_hexdigest

from decent.files.hidden import path_below
from decent.files.run_folder import RunFolder
from decent.files.trials import MOST_BYTES
from simulation import ways_to_write
from simulation.ways_to_write import OLD, WAYS

pytestmark = pytest.mark.real
NOBODY = 65534
WITHOUT_PRIVILEGES = ["unshare", f"--map-user={NOBODY}", f"--map-group={NOBODY}"]
NO_NAMESPACES = 'echo 0 > /proc/sys/user/max_mnt_namespaces && exec "$@"'
AS_IN_A_CONTAINER = ["unshare", "--map-root-user", "sh", "-c", NO_NAMESPACES, "sh"]
IS_PROTECTED = "which have replaced none of yours"


def require_namespaces() -> None:
    if subprocess.run(["unshare", "--map-root-user", "--mount", "true"]).returncode:
        pytest.skip("this system allows no user namespaces")


def prepare(top: Path, *folders: str) -> Path:
    """Return a project with the script. The `folders` are relative to it, and get the old files."""
    project = top / "project"
    project.mkdir()
    shutil.copy(ways_to_write.__file__, project / "train.py")
    for folder in folders:
        for name in WAYS:
            (project / folder / name).mkdir(parents=True)
            (project / folder / name / "old").write_bytes(OLD)
    return project


def contents(top: Path) -> dict[Path, str | None]:
    """Return all that is in this folder, apart from the run folder."""
    paths = (each for each in top.rglob("*") if not each.is_relative_to(top / "project/run"))
    return {
        each: xxh3_64_hexdigest(each.read_bytes()) if each.is_file() else None for each in paths
    }


def simulate(project: Path, *words: str, before: list[str], **variables: str) -> str:
    command = [*before, sys.executable, "-m", "decent", "simulate", "-n", "1", "-o", "run", *words]
    environment = os.environ | {"COLUMNS": "500", "PYTHONDONTWRITEBYTECODE": "1"} | variables
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def unchanged_files(project: Path) -> list[str]:
    """Return the files in which the script has seen no change."""
    log = RunFolder(project / "run").worker(0).log.read_text()
    return json.loads(re.findall("unchanged: (.*)", log)[0])


def check_own_files(project: Path) -> None:
    """The script has seen all its changes, and the run folder has them as plain files."""
    worker = RunFolder(project / "run").worker(0)
    assert unchanged_files(project) == []
    own = Path(path_below(worker.hidden, project))
    for way in "open", "os.system", "spawn":
        assert (own / way / "old").read_text().strip() == "new"
    assert not (own / "train.py").exists()
    assert all(e.is_file() or e.is_dir() or e.is_symlink() for e in worker.path.rglob("*"))


@pytest.mark.long(unless=["user"])
@pytest.mark.parametrize("before", [[], WITHOUT_PRIVILEGES], ids=["as started", "user"])
def test_the_system_protects_all_files(tmp_path: Path, before: list[str]) -> None:
    require_namespaces()
    folders = ".", "../beside", str(tmp_path / "home/.cache/models")
    project = prepare(tmp_path, *folders)
    old = contents(tmp_path)
    output = simulate(project, "train.py", *folders, before=before, HOME=str(tmp_path / "home"))
    assert contents(tmp_path) == old
    assert IS_PROTECTED in output
    check_own_files(project)


def test_without_namespaces_writes_outside_the_copy_fail(tmp_path: Path) -> None:
    require_namespaces()
    project = prepare(tmp_path, ".", "../beside")
    old = contents(tmp_path)
    output = simulate(project, "train.py", ".", "../beside", before=AS_IN_A_CONTAINER)
    assert contents(tmp_path) == old
    assert "can write only there" in output
    unchanged = unchanged_files(project)
    assert all(each.startswith("../beside/") for each in unchanged)
    assert "../beside/C creat/old" in unchanged
    assert "../beside/torch.save/old" not in unchanged


@pytest.mark.long
def test_otherwise_the_script_runs_in_a_copy_and_says_what_is_outside(tmp_path: Path) -> None:
    project = prepare(tmp_path, ".")
    (tmp_path / "rows.txt").write_text("beside the project")
    with (project / "large.bin").open("wb") as file:
        file.truncate(MOST_BYTES)
    with (project / "train.py").open("a") as file:
        file.write("    assert os.system('grep -q beside ../rows.txt') == 0\n")
        file.write("    os.system(f'touch {os.path.dirname(__file__)}/next-to-script')\n")
        file.write("    torch.save(1, 'large.bin')\n")
    old = contents(tmp_path)
    output = simulate(project, str(project / "train.py"), ".", before=[], DECENT_PORTABLE="1")
    assert contents(tmp_path) == old
    assert f"runs in a copy of {project}" in output
    assert output.index("only has links to large.bin") < output.index("training")
    assert IS_PROTECTED not in output
    check_own_files(project)
