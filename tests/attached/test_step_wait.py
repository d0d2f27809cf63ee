"""Real workers that wait for each other's steps begin the next one with nearly the same model."""

import json
import re

import numpy as np
import pytest
from real.runs import Project

from decent.observe.terminal.account import describe_account

STEPS = 24
ON_A_CARD = """
from runtime.late_results import delay_results
delay_results()
"""
SCRIPT = f"""
import pathlib, time, torch

# Neither the parts nor the awaited peers are to depend on the load of this machine.
from decent.worker.parts.times import StepTimes
from decent.worker.wire.messages import StepCost
StepTimes.pace = lambda self: StepCost(0, 10**6)
def step_of_last_worker():
    logs = pathlib.Path(__file__).parent.glob("run/workers/*/log.txt")
    return min(each.read_text().count("WEIGHTS") for each in logs)

torch.manual_seed(0)
model = torch.nn.Linear(256, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(24 * {STEPS}, 256), 24)):
    while step_of_last_worker() < step - 1:  # a worker that is far ahead would not wait
        time.sleep(0.01)
    time.sleep(0.15)
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()
    print("WEIGHTS", model.weight[0].tolist())
"""


@pytest.mark.real
@pytest.mark.long(unless=["all-2-True", "gossip-3-False"])
@pytest.mark.parametrize("has_card", [False, True])
@pytest.mark.parametrize(("averaging", "workers"), [("all", 2), ("gossip", 3), ("gossip", 6)])
def test_models_differ_by_less_than_one_step(
    project: Project, averaging: str, workers: int, has_card: bool
) -> None:
    script = ON_A_CARD + SCRIPT if has_card else SCRIPT
    run = project.launch(script, workers, f"averaging={averaging}", "exchange.wait=10")
    run.check_merged(range(workers))
    weights = [[*map(json.loads, re.findall("WEIGHTS (.*)", run.log(me)))] for me in range(workers)]
    variances = np.var(weights, axis=0, ddof=1).mean(1)
    of_one_step = 0.001**2 * workers / 24  # which a late exchange always leaves
    assert np.median(variances[STEPS // 2 :]) < 0.8 * of_one_step
    assert "of the steps waited for other workers" in describe_account(run.summary)
