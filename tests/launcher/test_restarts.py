"""Single workers that are killed and restarted, while the others continue."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from cli.conftest import decent

from launcher.averaging import PROBE, Probe, both_ways, check_counters, check_outcome, config_with
from launcher.jobs import SCRIPT, Job, Statuses, config

SLOW = """
for step in range(gossip.steps, 60):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    print("step", step, gossip.resumed, flush=True)
    gossip.step()
    time.sleep(0.04)
print("merged", gossip.merge(), flush=True)
"""
DYING = """
    if (me, step) == (1, 25) and not gossip.world.rejoins:
        logs = [gossip.world.folder / f"workers/{peer}/log.txt" for peer in (0, 2, 3)]
        while not all("step 35" in log.read_text() for log in logs):
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
    back = Path(__file__).with_name("back")
    if gossip.world.rejoins:
        back.touch()
    while step == 40 and not back.exists():
        time.sleep(0.05)
    gossip.step()"""
DIES = "import os, signal\nfrom pathlib import Path" + SLOW.replace("\n    gossip.step()", DYING)
"""Worker 1 dies in step 25, when the others are ahead. They wait in step 40 until it is back."""


def stepped(job: Job, worker: int) -> list[int]:
    lines = [line.split() for line in job.said(worker)]
    return [int(words[1]) for words in lines if words[0] == "step"]


@both_ways
@pytest.mark.parametrize("every", [10, 0])
def test_a_killed_worker_is_restarted(job: Job, every: int, averaging: str) -> None:
    """From its checkpoint, or from a neighbour's parameters; all are merged, and nobody else was
    disturbed."""
    seen = []

    def act(statuses: Statuses) -> None:
        seen.append([status["pid"] for status in statuses])

    settings = config_with(
        averaging, 4, runtime__checkpoint_every=every, runtime__restarts=1, runtime__dead_s=60
    )
    outcome = job.run(settings, SCRIPT + DIES, act=act)
    assert outcome["faults"] == []
    [restart] = outcome["restarts"]
    assert restart["worker"] == 1
    assert restart["what"] == "killed by signal 9 (SIGKILL)"
    assert outcome["merged_among"] == [0, 1, 2, 3]
    for me, result in enumerate(outcome["results"]):
        assert result["steps"] == 60
        assert len({pids[me] for pids in seen}) == (2 if me == 1 else 1)
        assert stepped(job, me) == list(range(60)) or me == 1
    steps = stepped(job, 1)
    [back] = [k for k in range(1, len(steps)) if steps[k] != steps[k - 1] + 1]
    if every:
        assert steps[back] <= 25
        assert "True" in job.log(1)
    else:
        assert steps[back] > steps[back - 1]  # where a neighbour was
    assert steps[-1] == 59
    for me in (0, 2):
        events = [event for event in job.events(me) if event["event"] == "fault"]
        assert any(event["what"] == "peer restarted" and event["peer"] == 1 for event in events)
    check_counters(averaging, [outcome["results"][me]["stats"] for me in (0, 2, 3)])
    audited = decent("report", "--audit", job.folder / "run")
    assert audited.exit_code == 0, audited.output


@both_ways
@pytest.mark.parametrize("every", [10, 0])
def test_restarted_workers_learn_from_each_other_again(
    job: Job, every: int, averaging: str
) -> None:
    """Each worker is killed in turn, so that none of the first processes is left."""
    probe = Probe(job.folder, 3)
    settings = config_with(averaging, 3, runtime__checkpoint_every=every, runtime__restarts=1)
    with ThreadPoolExecutor() as threads:
        run = threads.submit(job.run, settings, PROBE, probe.command[1:])
        try:
            probe.learn_from_each_other()
            for pid in probe.pids():
                os.kill(pid, signal.SIGKILL)
                probe.learn_from_each_other()
        finally:
            probe.stop()
    outcome = run.result()
    assert outcome["faults"] == []
    assert [each["worker"] for each in outcome["restarts"]] == [0, 1, 2]
    assert outcome["merged_among"] == [0, 1, 2]
    check_outcome(averaging, outcome)
    audited = decent("report", "--audit", job.folder / "run")
    assert audited.exit_code == 0, audited.output


@both_ways
def test_a_worker_is_not_restarted_more_often_than_allowed(job: Job, averaging: str) -> None:
    """One that fails each time; the others merge without it."""
    failing = "import decent\nif decent.world().me == 1: raise ValueError('again')\n"
    code = failing + SCRIPT + SLOW.replace("60", "10")
    outcome = job.run(config_with(averaging, 3, runtime__restarts=2, runtime__dead_s=4.0), code)
    assert [each["worker"] for each in outcome["restarts"]] == [1, 1]
    [fault] = outcome["faults"]
    assert "ValueError: again" in fault["what"]
    assert outcome["merged_among"] == [0, 2]


@both_ways
def test_a_worker_that_is_restarted_too_late_is_ended(job: Job, averaging: str) -> None:
    """The others are done. It does not wait for them, and there is no second result."""
    late = SCRIPT.replace("model =", """
from pathlib import Path
if decent.world().rejoins:
    while not Path(sys.argv[1]).exists(): time.sleep(0.1)
model =""", 1)  # fmt: skip
    code = late + "if me == 1: raise ValueError('once')\n" + SLOW.replace("60", "20")
    merged = job.folder / "run/merged.safetensors"
    settings = config_with(averaging, 3, runtime__restarts=1, runtime__dead_s=3.0)
    outcome = job.run(settings, code, [str(merged)])
    [fault] = outcome["faults"]
    assert fault["worker"] == 1
    assert "too late" in fault["what"]
    assert outcome["merged_among"] == [0, 2]


def test_a_worker_trained_apart_can_always_be_restarted(job: Job) -> None:
    """The others may be done already, as nothing is merged."""
    late = """
from pathlib import Path
home = gossip.world.folder / "workers"
while me == 1 and not gossip.resumed and not all(
    (home / other / "result.json").exists() for other in "02"
): time.sleep(0.1)
"""
    dying = 'if me == 1 and step == 15 and not gossip.resumed: raise ValueError("once")'
    code = SCRIPT + late + SLOW.replace("60", "20").replace("0.04)", f"0)\n    {dying}")
    settings = config(
        3, merge="apart", schedule="never", runtime__checkpoint_every=5, runtime__restarts=1
    )
    outcome = job.run(settings, code)
    assert outcome["faults"] == []
    assert [each["worker"] for each in outcome["restarts"]] == [1]
    assert outcome["merged_among"] == []
    steps = stepped(job, 1)
    assert steps[:16] == list(range(16))
    assert steps[16:] in (list(range(10, 20)), list(range(15, 20)))
    for me in range(3):
        home = job.folder / "run/workers" / str(me)
        assert job.said(me)[-1] == f"merged [{me}]"
        assert (home / "model.safetensors").is_file()
        assert not (home / "endpoint.json").exists()
    assert not (job.folder / "run/merged.safetensors").exists()
