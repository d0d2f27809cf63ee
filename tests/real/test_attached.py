"""A plain loop that knows nothing of decent does what it does alone. tests/attached has more."""

import pytest
import torch
from attached.compare import Comparison
from attached.scripts import Habits
from attached.test_loops import press_ctrl_c_at

from real.runs import Project

pytestmark = pytest.mark.real


def test_a_plain_loop_is_divided_and_resumes_where_it_was_stopped(project: Project) -> None:
    both = Comparison(project, press_ctrl_c_at(24) + Habits(scheduler="halving").script())
    both.run_alone()
    early = both.together.folder / "out/step-16/model.pt"
    before = []
    both.stop_and_resume(2, between=lambda: before.append(torch.load(early)))
    both.check_same_result()
    both.check_saved_is_merged()
    torch.testing.assert_close(torch.load(early), before[0], rtol=0, atol=0)
    alone = both.alone.noted("same")
    assert both.together.noted("same", 0)[-len(alone) :] == alone
    parts = [each for each in both.together.noted("read") if len(each) > 2]  # 2: a repeated step
    assert sum(map(len, parts)) < 1.2 * both.alone.read().total()
    assert both.together.noted("noise", 0)[-1] != both.together.noted("noise", 1)[-1]
