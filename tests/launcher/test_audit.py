"""Ledgers of real workers in pairs balance if one is killed, and in low precision."""

from typing import Any

import pytest
import torch
from cli.conftest import decent

from decent.model.model_file import load_state
from launcher.averaging import check_outcome, config_with
from launcher.jobs import SCRIPT, Job, KillAt, Statuses, config

pytestmark = pytest.mark.real


def audited(job: Job, code: int = 0) -> str:
    done = decent("report", "--audit", job.folder / "run")
    assert done.exit_code == code, done.output
    return done.stdout


UNTIL_ENOUGH = """
from pathlib import Path
while not Path(__file__).with_name("enough").exists():
    if (sys.argv[1], me, gossip.steps) == ("merging", 1, 40):
        break
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    gossip.step()
    time.sleep(0.02)
gossip.merge()
"""


@pytest.mark.long(unless=["merging"])
@pytest.mark.parametrize("state", ["training", "merging"])
def test_survivors_balance(job: Job, state: str) -> None:
    """Worker 1 is killed. If that is in the merge, it waits there for the others."""
    kill = KillAt(1, state, 40)

    def act(statuses: Statuses) -> None:
        if all(statuses[me].get("exchanges") for me in (0, 2)):
            kill(statuses)
        if statuses[1]["state"] == "dead":
            (job.folder / "enough").touch()

    outcome = job.run(config_with("pairs", 3), SCRIPT + UNTIL_ENOUGH, [state], act=act)
    assert outcome["merged_among"] == [0, 2]
    check_outcome("pairs", outcome)
    assert "incomplete ledgers of worker 1" in audited(job)


def test_ledgers_can_be_turned_off(job: Job) -> None:
    job.run(config(2, steps=20, runtime__ledger="false"))
    assert not list(job.folder.glob("run/workers/*/ledger.jsonl"))
    assert "has no ledger" in _refused(job)


def _refused(job: Job) -> str:
    done: Any = decent("report", "--audit", job.folder / "run")
    assert done.exit_code == 2
    return str(done.stderr)


LOW_PRECISION = """
import time, torch, decent
from pathlib import Path
from runtime.late_results import delay_results

me = decent.world().me
if me == 0:
    delay_results()
model = torch.nn.Sequential(torch.nn.Linear(300, 200), torch.nn.Linear(200, 1)).bfloat16()
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
with decent.Gossip(model, optimizer) as gossip:
    while not Path(__file__).with_name("enough").exists():
        optimizer.zero_grad()
        (model(torch.randn(8, 300).bfloat16()) - me).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.002)
    gossip.merge()
"""


def test_models_of_low_precision_balance_also_on_a_device(job: Job) -> None:
    def stop_after_many_exchanges(statuses: Statuses) -> None:
        if all(each.get("exchanges", 0) > 12 for each in statuses):
            (job.folder / "enough").touch()

    settings = config(2, topology__rate=1.0, runtime__chunk_kib=32)
    outcome = job.run(settings, LOW_PRECISION, act=stop_after_many_exchanges)
    assert outcome["faults"] == []
    assert sum(result["stats"]["completed"] for result in outcome["results"]) > 10
    steps = sum(result["steps"] for result in outcome["results"])
    assert audited(job).startswith(f"audit passed: 2 workers, {steps:,} local steps, ")
    merged = load_state(job.folder / "run/merged.safetensors")
    assert {each.dtype for each in merged.values()} == {torch.bfloat16}
