"""A plain loop does the job that it does alone with each named method, as with the default."""

import pytest
from real.runs import Project

from attached.compare import LONG_STEPS, Comparison
from attached.scripts import Habits
from attached.test_loops import PLAIN, changed
from decent.worker import Limits

pytestmark = pytest.mark.real
LARGE = changed(
    PLAIN,
    "model = toy.Sums()",
    f"""model = toy.Sums()
model.spare = torch.nn.Parameter(torch.randn({Limits.dense_from}))""",
    'model(**batch)["loss"]',
    '(model(**batch)["loss"] + (model.spare * torch.randn_like(model.spare)).mean())',
)
"""has enough parameters for the dense code, and each worker moves them in its own way"""
RARELY = "a worker averaged its model only"
CASES = {
    "gossip with the dense code": ("gossip", 2, LARGE),
    "gossip on a sparse graph": ("gossip", 6, Habits(size=12).script()),
    "local SGD": ("local-sgd", 2, PLAIN),
    "DiLoCo": ("diloco", 2, LONG_STEPS + PLAIN),
    "a single merge": ("once", 2, PLAIN),
}


@pytest.mark.long(unless=["gossip with the dense code", "local SGD", "DiLoCo", "a single merge"])
@pytest.mark.parametrize("case", CASES)
def test_a_plain_loop_is_divided_and_saves_the_merged_model(project: Project, case: str) -> None:
    averaging, workers, script = CASES[case]
    both = Comparison(project, script)
    run = both.check_same_job(workers, f"averaging={averaging}")
    both.check_divided(workers)
    both.check_saved_is_merged()
    assert run.summary["averaging"] == averaging
    notices = run.summary["notices"]
    assert all(RARELY in each for each in notices)  # how often workers average depends on the load
    assert notices or averaging != "once"  # which has three contacts in so few steps
    run.audit()
