"""Whole runs of the examples, in which a worker dies on the way."""

from pathlib import Path

import pytest
from launcher.averaging import check_counters
from launcher.jobs import Job, config

EXAMPLES = Path(__file__).parents[2] / "examples"
FAULT = """
import gc, os, signal, time
from pathlib import Path

steps = []

def has_averaged():
    return '"event":"mean"' in Path("run/workers/0/trace.jsonl").read_text()

def wait_until(condition):
    while not condition():
        time.sleep(0.01)

def after_step(step):
    '''Kill worker 1 at its 40th step, once the two have averaged.

    They keep in step up to 35, where worker 0 waits until the other is back and done. So neither
    skips steps, or takes over the other's samples.
    '''
    steps.append(step)
    me, is_restarted = decent.world().me, steps[0] > 1
    if step <= 35 and not is_restarted:
        Path(f"step-{step}-of-{me}").touch()
        wait_until(Path(f"step-{step}-of-{1 - me}").exists)
        if not has_averaged():
            time.sleep(0.3)  # worker 0 may send its first change only after a heartbeat and a step
    if me == 0 and step == 35:
        [gossip] = [each for each in gc.get_objects() if issubclass(type(each), decent.Gossip)]
        while not Path("done").exists():
            gossip._session.pause(0.01)  # in which it hands out its model
    if me == 1 and step == 40 and not is_restarted:
        wait_until(has_averaged)
        os.kill(os.getpid(), signal.SIGKILL)
    if me == 1 and step == 60:
        Path("done").touch()
"""
"""Code for a script, whose Trainer calls `after_step`."""
DIES_ONCE = """
import os, signal, time
import decent
from decent.runtime.shared.checkpoint_files import Checkpoints

def die_once(step):
    '''Kill the only worker of a run, once the checkpoint of a recent step is written.'''
    folder = decent.world().folder
    if not (folder / "died").exists():
        (folder / "died").touch()
        while not any(span.cut >= step - 2 for span in Checkpoints(folder, 0, 1).spans()):
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
"""
"""The beginning of a script that takes a checkpoint at each step."""


def dies_and_comes_back(
    job: Job, patch: pytest.MonkeyPatch, example: str, training: str, failing: str
) -> None:
    """Of two workers the second one, at its 40th step of 60, with `failing` in place of the line
    `training`, which says "steps FIRST to LAST rate EPOCH" at its end. Nobody trains a step too
    many."""
    patch.chdir(job.folder)
    script = (EXAMPLES / example).read_text()
    assert training in script
    given = {"runtime__checkpoint_every": 10, "runtime__restarts": 1}
    outcome = job.run(config(2, **given), script.replace(training, FAULT + failing))
    assert outcome["faults"] == []
    assert len(outcome["restarts"]) == 1
    assert outcome["merged_among"] == [0, 1]
    assert [result["steps"] for result in outcome["results"]] == [60, 60]
    check_counters("all", [outcome["results"][0]["stats"]])
    [said] = [line.split() for line in job.said(1) if line.startswith("steps ")]
    assert 10 <= int(said[1]) <= 41
    assert (said[3], said[5]) == ("60", "60")


def require_whole_epochs(lines: list[str]) -> None:
    """Check lines "batch STEP EPOCH SAMPLE …" of three epochs of five batches of 20 samples.

    A worker that was restarted has repeated some steps: then the latest line counts.
    """
    found = [line.split()[1:] for line in lines if line.startswith("batch ")]
    assert len(found) < 15 + 10
    batches = {int(step): (float(epoch), samples) for step, epoch, *samples in found}
    assert sorted(batches) == [*range(15)]
    for epoch in range(3):
        steps = [batches[5 * epoch + k] for k in range(5)]
        assert {int(each) for each, _ in steps} == {epoch}
        assert len({sample for _, samples in steps for sample in samples}) == 20
