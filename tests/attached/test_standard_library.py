"""Unchanged scripts list a folder as they do alone, in all the ways that Python has."""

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


def test_a_script_lists_its_output(project: Project) -> None:
    both = Comparison(project, Habits().script() + LISTS)
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []
