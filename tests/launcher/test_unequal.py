"""Real workers of different speeds end together, and share the data by their speed."""

import json
from collections import Counter
from datetime import datetime, timedelta
from typing import Any

import pytest

from decent.files.run_folder import RunFolder
from decent.observe.live import describe_statuses
from decent.observe.summary import summarise
from launcher.jobs import Job, KillAt, Statuses, config

pytestmark = pytest.mark.real
FAST_S = 0.03
SLOW_S = 0.4
"""pauses in a step; they differ too little for the notice that a worker adds little"""
BEGINNING = """
import json, sys, time
import torch
from torch.utils.data import DataLoader, TensorDataset
import decent

me = decent.world().me
pause = json.loads(sys.argv[1])[me]
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-7)

def train(x):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
    scheduler.step()
    time.sleep(pause)
    gossip.step()
"""
STEPS = (
    BEGINNING
    + """
planned = int(sys.argv[2])
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-7, total_steps=planned)
with decent.Gossip(model, optimizer, steps=planned) as gossip:
    for step in LOOP:
        print("at", json.dumps([step, scheduler.last_epoch]))
        train(torch.randn(1))
print("the end")
"""
)
RANGE = STEPS.replace("LOOP", "gossip.range()")
PLAIN = STEPS.replace("LOOP", "range(planned)")
EPOCHS = (
    BEGINNING
    + """
options = json.loads(sys.argv[2])
rows = torch.arange(301.0)[:, None] + 1000 * me * options.pop("private", 0)
batch_size = options.pop("sizes", [4] * 3)[me]
loader = decent.shard(DataLoader(TensorDataset(rows), batch_size=batch_size, **options))
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-7, total_steps=3 * len(loader))
with decent.Gossip(model, optimizer, steps=3 * len(loader)) as gossip:
    gossip.keep(scheduler=scheduler)
    if not gossip.steps:  # later there may be nothing left
        next(iter(loader))
    for epoch in range(3):
        for [x] in loader:
            print("at", json.dumps(x.flatten().int().tolist()))
            train(x)
"""
)


def said(job: Job, worker: int) -> list[list[int]]:
    return [json.loads(line[3:]) for line in job.said(worker) if line.startswith("at ")]


def uses(job: Job, workers: int) -> Counter[int]:
    return Counter(row for me in range(workers) for batch in said(job, me) for row in batch)


def summary_of(job: Job, outcome: Any) -> Any:
    summary = summarise(job.config, job.config.make_topology(), outcome)
    assert summary["faults"] == []
    return summary


@pytest.mark.long
def test_a_slow_worker_skips_steps_and_accelerates_scheduler_follows(job: Job) -> None:
    """tests/real/test_data.py has a scheduler that is not wrapped."""
    prepare = """
import accelerate
model, optimizer, scheduler = accelerate.Accelerator(cpu=True).prepare(model, optimizer, scheduler)
with decent"""
    script = RANGE.replace("\nwith decent", prepare)
    script = script.replace("scheduler.last", "scheduler.scheduler.last")
    summary = summary_of(job, job.run(config(2), script, [f"{[FAST_S, SLOW_S]}", "150"]))
    assert said(job, 0) == [[step, step] for step in range(150)]
    slow = said(job, 1)
    assert all(step == scheduled for step, scheduled in slow)
    assert len(slow) < 75
    assert [each["steps"] for each in summary["workers"]] == [150, 150]
    assert [each["own_steps"] for each in summary["workers"]] == [150, len(slow)]
    assert summary["notices"] == []


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [{"num_workers": 1, "multiprocessing_context": "fork"}, {"shuffle": True, "sizes": [3, 5, 4]}],
    ids=["ahead", "sizes"],
)
def test_fast_workers_take_more_of_each_epoch(job: Job, options: dict[str, Any]) -> None:
    outcome = job.run(config(3), EPOCHS, [f"{[FAST_S, FAST_S, SLOW_S]}", json.dumps(options)])
    summary = summary_of(job, outcome)
    assert uses(job, 3) == dict.fromkeys(range(301), 3)
    assert sum(map(len, said(job, 2))) < 200
    assert summary["data_seen"] == 1.0
    assert summary["notices"] == []


def test_others_take_the_samples_of_a_worker_that_restarts(job: Job) -> None:
    settings = config(3, runtime__restarts=1, runtime__min_workers=2)
    outcome = job.run(settings, EPOCHS, ["[0.06, 0.06, 0.06]", "{}"], act=KillAt(2, step=10))
    counts = uses(job, 3)
    twice = {row for row, count in counts.items() if count > 3}
    assert min(counts[row] for row in range(301)) == 3
    assert twice <= {row for batch in said(job, 2) for row in batch}
    assert outcome["results"][0]["data_seen"] == 1.0


@pytest.mark.long
def test_a_second_training_divides_the_loader_again(job: Job) -> None:
    first, training = EPOCHS.split("scheduler = ")
    script = first + 2 * ("scheduler = " + training)
    summary_of(job, job.run(config(2), script, ["[0.005, 0.1]", '{"sizes": [8, 8]}']))
    assert uses(job, 2) == dict.fromkeys(range(301), 6)


@pytest.mark.long
def test_workers_with_other_data_read_all_of_their_own(job: Job) -> None:
    summary_of(job, job.run(config(2), EPOCHS, ["[0.01, 0.01]", '{"private": 1}']))
    assert {*uses(job, 2)} == {*range(301), *range(1000, 1301)}


def test_a_deadline_ends_the_run_with_a_merged_model(job: Job) -> None:
    until = (datetime.now() + timedelta(seconds=6)).isoformat()
    outcome = job.run(config(2, work__until=until), RANGE, ["[0.02, 0.02]", "20000"])
    summary = summary_of(job, outcome)
    assert summary["merged_among"] == [0, 1]
    assert RunFolder(job.folder / "run").merged.exists()
    assert "the end" in job.said(0)
    assert summary["workers"][0]["steps"] == 20_000
    assert all(step == scheduled for step, scheduled in said(job, 0))


def test_the_user_can_end_the_wait_for_a_plain_loop(job: Job) -> None:
    lines = []

    def finish(statuses: Statuses) -> None:
        lines.append(describe_statuses(statuses))
        if "waiting for about" in lines[-1]:
            RunFolder(job.folder / "run").worker(0).finish.touch()

    summary = summary_of(job, job.run(config(2), PLAIN, ["[0.001, 0.3]", "400"], act=finish))
    assert any("for worker 1 (`decent finish DIR` merges now)" in line for line in lines)
    assert summary["merged_among"] == [0, 1]
    assert "the rest of the script is skipped" in job.log(1)
    assert "the end" not in job.said(1)
    assert any(text.startswith("worker 1 was merged after") for text in summary["notices"])
