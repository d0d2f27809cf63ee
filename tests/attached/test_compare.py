"""The comparison with the run alone can fail."""

import math

import pytest
from real.runs import Project

from attached import toy
from attached.compare import Comparison
from attached.scripts import Habits
from attached.test_loops import changed


@pytest.mark.parametrize(
    ("alone", "together"),
    [(0, [0.011]), (0.03, [0.02, 0.08]), (2, [2.3]), (0.03, [0.02, math.nan]), (math.nan, [0])],
)
def test_one_bad_worker_is_enough(project: Project, alone: float, together: list[float]) -> None:
    both = Comparison(project, "")
    for work, losses in ((both.alone, [alone]), (both.together, together)):
        with work.entered():
            for loss in losses:
                toy.note(loss=loss)
    with pytest.raises(AssertionError, match="the loss is"):
        both.check_loss()


@pytest.mark.real
def test_workers_that_skip_every_other_step_are_noticed(project: Project) -> None:
    skips = 'if "WITHOUT_PAUSES" not in os.environ and step % 2: model.zero_grad(False)'
    script = Habits(limit=16, optimizer="SGD(model.parameters(), 0.05)").script()
    both = Comparison(
        project, changed(script, "optimizer.step()", f"{skips}\n{' ' * 12}optimizer.step()")
    )
    both.run_alone()
    both.run_together(2).check_merged([0, 1])
    with pytest.raises(AssertionError, match="the loss is"):
        both.check_loss()
