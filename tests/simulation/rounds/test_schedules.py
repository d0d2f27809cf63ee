"""Local SGD and DiLoCo: the round-based form and the schedule with a dynamics agree."""

import pytest
import torch

from decent import config as configs
from decent.simulation.ideal.run import IdealRun
from decent.simulation.rounds.run import RoundsRun
from decent.simulation.stacked_run import StackedRun

COMMON = ["workers=3", "steps=11", "simulation.records=1", "simulation.step_jitter=0"]
LOCAL_SGD = (
    ["method.name=local_sgd", "method.period=4"],
    ["dynamics=gossip"],
)
DILOCO = (
    ["method.name=diloco", "method.period=4"],
    ["dynamics.name=diloco", "dynamics.every=4"],
)


def finish(kind: type[StackedRun], settings: list[str]) -> tuple[torch.Tensor, torch.Tensor]:
    """Run to the end and return the workers' models and the merged model."""
    run = kind(configs.load("digits", [*COMMON, *settings]), None)
    run.run(lambda statuses: None)
    return run.points(), run.merge_points(run.points_to_merge())


@pytest.mark.parametrize("merge", ["mean", "weighted"])
@pytest.mark.parametrize(
    ("by_rounds", "dynamics"), [LOCAL_SGD, DILOCO], ids=["local_sgd", "diloco"]
)
def test_rounds_and_schedule_give_the_same_models(
    merge: str, by_rounds: list[str], dynamics: list[str]
) -> None:
    everyone = ["method=ideal", "schedule.name=everyone", "schedule.every=4"]
    expected = finish(IdealRun, [f"merge={merge}", *everyone, *dynamics])
    found = finish(RoundsRun, [f"merge={merge}", *by_rounds])
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)
