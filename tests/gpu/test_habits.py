"""With each common habit of GPU scripts, two workers do about as well as the script alone."""

import pytest

from gpu.project import MARKS, PAUSE, Project

pytestmark = MARKS

# xdist hands out neighbours together, so each slow habit stands next to a fast one.
HABITS = [
    *("compile", "plain"),
    *("compile-graphs", "fused"),
    *("compile-optimizer", "fp16"),
    *("trainer", "fp16-fused"),
    *("lightning", "bf16"),
    *("conv", "pinned", "data-on-gpu", "no-loader", "muon", "ema", "moved-late"),
]


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("averaging", ["default", "gossip"])
def test_a_habit_trains_as_it_does_alone(project: Project, averaging: str, habit: str) -> None:
    options = [] if averaging == "default" else ["--averaging", averaging]
    alone = project.alone(habit)
    assert project.launch(2, *options, "habits.py", habit, PAUSE).wait() == 0
    project.check_merged([0, 1])
    project.check_near(alone, [0, 1])
