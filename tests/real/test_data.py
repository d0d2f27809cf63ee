"""Workers of unequal speed end together, and read each sample once in each epoch."""

import signal
from collections import Counter

import pytest

from decent.files.records import WorkerStatus
from real.runs import Project, Run

pytestmark = pytest.mark.real

SAMPLES = 151
EPOCHS = f"""
import time, torch, decent
from torch.utils.data import DataLoader
from learner import Learner, die, mark, marked, say

loader = decent.shard(DataLoader(range({SAMPLES}), batch_size=4, shuffle=True))
own = Learner(steps=3 * len(loader))
with own.gossip:
    for epoch in range(3):
        for batch in loader:
            AT_EACH_STEP
            say(samples=batch.tolist())
            own.step()
"""


def samples_of(run: Run, *workers: int) -> list[int]:
    return [each for me in workers for batch in run.said(me, "samples") for each in batch]


def test_fast_workers_take_over_samples_of_a_slow_one(project: Project) -> None:
    """Alone, the slow worker would need 20 s for its third."""
    run = project.launch(EPOCHS.replace("AT_EACH_STEP", "time.sleep(0.5 * (own.me == 2))"), 3)
    run.check_merged(range(3))
    assert Counter(samples_of(run, 0, 1, 2)) == dict.fromkeys(range(SAMPLES), 3)
    assert len(samples_of(run, 2)) < SAMPLES
    assert samples_of(run, 0)[:20] != sorted(samples_of(run, 0)[:20])
    batches = [tuple(batch) for batch in run.said(0, "samples") if len(batch) == 4]
    assert len({*batches}) == len(batches)  # each epoch has another order
    assert run.summary["data_seen"] == 1
    assert all(text.endswith("adds little") for text in run.summary["notices"])


DEATH = """
            if own.gossip.steps >= 3 and own.me == 2:
                mark("dying")
                die()
            while own.gossip.steps >= 3 and not marked("dying"):
                time.sleep(0.01)
"""


def test_others_read_the_samples_of_a_killed_worker(project: Project) -> None:
    """Only what it had read, and not yet reported, may be read again."""
    run = project.launch(EPOCHS.replace("AT_EACH_STEP", DEATH), 3, may_die=[2])
    run.check_merged([0, 1], failed=[2])
    counts = Counter(samples_of(run, 0, 1, 2))
    assert min(counts[sample] for sample in range(SAMPLES)) == 3
    assert {sample for sample, count in counts.items() if count > 3} <= {*samples_of(run, 2)}
    assert run.summary["data_seen"] == 1


STOP = """
            if own.gossip.steps >= 5 and not own.gossip.resumed:
                mark(f"waits-{own.me}")
                while not own.gossip.world.stop.asked:
                    time.sleep(0.01)
"""


def test_a_resumed_run_reads_no_sample_again(project: Project) -> None:
    def interrupt(statuses: list[WorkerStatus]) -> None:
        if project.marked("waits-0", "waits-1") and not project.marked("interrupted"):
            project.mark("interrupted")
            signal.raise_signal(signal.SIGTERM)

    with pytest.raises(KeyboardInterrupt):
        project.launch(EPOCHS.replace("AT_EACH_STEP", STOP), 2, act=interrupt)
    run = project.resume()
    run.check_merged([0, 1])
    assert Counter(samples_of(run, 0, 1)) == dict.fromkeys(range(SAMPLES), 3)


FOLLOWS = """
import time, torch
from learner import Learner, mark, say

own = Learner(steps=100_000)
scheduler = torch.optim.lr_scheduler.LinearLR(own.optimizer, 1.0, 0.5, 100_000)
with own.gossip:
    for made, step in enumerate(own.gossip.range()):
        say(at=[step, scheduler.last_epoch])
        if step > made + 20:
            mark("skipped")
        time.sleep(0.2 * own.me)
        own.optimizer.zero_grad()
        own.loss().backward()
        own.optimizer.step()
        scheduler.step()
        own.gossip.step()
        time.sleep(0.01)
say(ended=True)
"""


def test_a_slow_worker_skips_steps_until_the_user_finishes_the_run(project: Project) -> None:
    def finish(statuses: list[WorkerStatus]) -> None:
        if project.marked("skipped") and not project.marked("asked"):
            project.mark("asked")
            project.run.files.worker(0).finish.touch()  # what `decent finish` does

    run = project.launch(FOLLOWS, 2, act=finish)
    run.check_merged([0, 1])
    for me, worker in enumerate(run.summary["workers"]):
        made = run.said(me, "at")
        assert all(step == scheduled for step, scheduled in made)
        assert worker["own_steps"] == len(made)
        assert worker["steps"] < 100_000
        assert run.said(me, "ended") == [True]
