"""Unchanged scripts do on Python 3.14 what they do alone there.

That Python lists folders in another way, and starts a loader's processes from a fork server. PyPI
has its torch for Linux only with gigabytes of CUDA libraries, so both come from conda-forge.
"""

from __future__ import annotations

import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent

import pytest
from real.runs import PATIENCE_S, Project

from attached.compare import Comparison
from attached.scripts import Habits

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not shutil.which("micromamba"), reason="micromamba is not installed"),
    pytest.mark.timeout(900),
    pytest.mark.long,
]
ROOT = Path(__file__).parents[2]
START = """
import sys
from pathlib import Path
assert sys.version_info[:2] == (3, 14)
"""
LISTS = """
out = Path("out")
toy.note(same=sorted(each.name for each in out.glob("step-*")))
toy.note(same=sorted(map(str, out.rglob("*.pt"))))
toy.note(same=sorted(map(str, out.iterdir())))
toy.note(same=sorted((str(folder), files) for folder, _, files in out.walk()))
assert len([*out.glob("*/model.pt")]) == 2
"""
FORK_SERVER = """
import multiprocessing
assert multiprocessing.get_start_method() == "forkserver"
"""
SCRIPTS = {
    "lists its output": Habits().script() + LISTS,
    "loader processes": Habits(sampler="processes").script() + FORK_SERVER,
    "torchrun": Habits("torchrun", size=4, accumulated=2).script(),
}


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Python 3.14 with the dependencies of decent."""
    home = tmp_path_factory.mktemp("python") / "3.14"
    options = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    packages = ["python=3.14", "pytorch-cpu", "pip"]
    subprocess.run(["micromamba", "create", *options, "-p", home, *packages], check=True)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    others = [each for each in project["dependencies"] if not each.startswith("torch")]
    pip = [home / "bin/python", "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, *others], check=True)
    yield home / "bin/python"
    shutil.rmtree(home)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_does_the_same_job(
    python: Path, project: Project, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    script = START + "if __name__ == '__main__':" + indent(SCRIPTS[name], "    ")
    both = Comparison(project, script, python=python)
    both.run_alone()
    with both.together.entered():
        words = "launch", "-n", "2", "-o", project.run.folder, project.write(script)
        subprocess.run([python, "-m", "decent", *words], check=True, timeout=2 * PATIENCE_S)
    project.run.check_merged([0, 1])
    both.check_same_result()
    for worker in (0, 1):
        assert both.together.noted("same", worker) == both.alone.noted("same")
    both.check_divided(2)
    both.check_saved_is_merged()
    assert project.run.summary["notices"] == []
