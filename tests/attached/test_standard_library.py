"""Unchanged scripts do what they do alone, where they use parts of Python that change often.

These are the ways to list a folder, and the fork server that starts a loader's processes.
"""

from textwrap import indent

import pytest
from real.runs import Project

from attached.compare import Comparison
from attached.scripts import Habits

pytestmark = pytest.mark.real
LISTS = """
from pathlib import Path
out = Path("out")
toy.note(same=sorted(each.name for each in out.glob("step-*")))
toy.note(same=sorted(map(str, out.rglob("*.pt"))))
toy.note(same=sorted(map(str, out.iterdir())))
toy.note(same=sorted((str(folder), files) for folder, _, files in out.walk()))
assert len([*out.glob("*/model.pt")]) == 2
"""
FORK_SERVER = """
import multiprocessing, toy
assert multiprocessing.get_start_method() == "forkserver"
del toy.FORKED["multiprocessing_context"]
"""
SCRIPTS = {
    "lists its output": Habits().script() + LISTS,
    "loader processes": FORK_SERVER + Habits(sampler="processes").script(),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_does_the_same_job(project: Project, name: str) -> None:
    both = Comparison(project, "if __name__ == '__main__':" + indent(SCRIPTS[name], "    "))
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []
