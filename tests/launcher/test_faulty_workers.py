"""Real runs with means over all workers, in which one worker fails, harms the model, or sends
nothing. The summary names it, and the others get a good model."""

from collections.abc import Sequence
from typing import Any

import pytest
from cli.conftest import decent

from decent import config as configs
from decent.model.model_file import load_state
from decent.observe.summary import summarise
from launcher.jobs import Job

pytestmark = pytest.mark.real
SCRIPT = """
import time, torch, decent
me = decent.world().me
model = torch.nn.ParameterDict({{"x": torch.full((50,), 2.0)}})
x = model["x"]
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
steps = 80
{before}
with decent.Gossip(model, optimizer) as gossip:
    for step in range(gossip.steps, steps):
        x.grad = x.detach() - 1 + 0.1 * torch.randn(50)
        {fault}
        optimizer.step()
        {after}
        gossip.step()
        time.sleep(0.01)
        # steps take no time here, so wait for the means that are due, unless the others have ended
        end_s = time.perf_counter() + 1
        while step % 10 == 2 and time.perf_counter() < end_s:
            if gossip._session.status()["means"] >= step // 10:
                break
            time.sleep(0.01)
"""
"""Minimises ½‖x − 1‖²."""


def run(
    job: Job,
    n: int,
    before: str = "",
    fault: str = "",
    after: str = "",
    settings: Sequence[str] = (),
) -> tuple[Any, Any]:
    """Return the summary and the merged parameters."""
    script = SCRIPT.format(before=before, fault=fault, after=after)
    outcome = job.run(configs.load(None, [f"workers={n}", *settings]), script)
    summary = summarise(job.config, job.config.make_topology(), outcome)
    return summary, load_state(job.folder / "run/merged.safetensors")["x"]


def test_a_worker_that_is_done_early_follows_the_common_model(job: Job) -> None:
    summary, x = run(job, 2, "steps = 80 if me else 4")
    assert (x - 1).abs().max() < 0.2
    assert summary["left_out"] == []
    assert decent("report", "--audit", job.folder / "run").exit_code == 0


def test_loaded_values_stay(job: Job) -> None:
    load = "if step == 5: model.load_state_dict({'x': torch.full((50,), -3.0)})"
    summary, x = run(job, 2, fault="x.grad.zero_()", after=load)
    assert (x + 3).abs().max() < 1e-5
    assert not summary["notices"]


def test_workers_that_learn_nothing_are_named(job: Job) -> None:
    summary, _ = run(job, 2, "steps = 25", fault="x.grad.zero_()")
    [notice] = summary["notices"]
    assert "never changed the parameters" in notice
