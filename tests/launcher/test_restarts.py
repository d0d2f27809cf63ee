"""Single workers that are killed and restarted, while the others continue."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from cli.conftest import decent

from launcher.averaging import PROBE, Probe, check_outcome, config_with
from launcher.jobs import SCRIPT, Job, config

pytestmark = pytest.mark.real

STEPS = """
for step in range(gossip.steps, 20):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    print("step", step, gossip.resumed, flush=True)
    gossip.step()
print("merged", gossip.merge(), flush=True)
"""


def stepped(job: Job, worker: int) -> list[int]:
    lines = [line.split() for line in job.said(worker)]
    return [int(words[1]) for words in lines if words[0] == "step"]


@pytest.mark.long(unless=["pairs-0"])
@pytest.mark.parametrize(("averaging", "every"), [("all", 10), ("pairs", 10), ("pairs", 0)])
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


def test_a_worker_that_fails_before_it_connects_is_given_up(job: Job) -> None:
    """It is restarted as often as is allowed. Then the others begin, and merge without it."""
    failing = "import decent\nif decent.world().me == 1: raise ValueError('again')\n"
    code = failing + SCRIPT + STEPS
    outcome = job.run(config(3, runtime__restarts=2), code)
    assert [each["worker"] for each in outcome["restarts"]] == [1, 1]
    [fault] = outcome["faults"]
    assert "ValueError: again" in fault["what"]
    assert outcome["merged_among"] == [0, 2]


def test_a_worker_that_is_restarted_too_late_is_ended(job: Job) -> None:
    """The others are done. It does not wait for them, and there is no second result."""
    late = SCRIPT.replace("model =", """
from pathlib import Path
restarted = decent.world().folder / "restarted"
if decent.world().rejoins:
    restarted.touch()
    while not Path(sys.argv[1]).exists(): time.sleep(0.1)
model =""", 1)  # fmt: skip
    fails = "if me == 1: raise ValueError('once')\n"
    code = late + fails + "while not restarted.exists(): time.sleep(0.1)\n" + STEPS
    merged = job.folder / "run/merged.safetensors"
    settings = config(3, runtime__restarts=1)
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
    code = SCRIPT + late + STEPS.replace("step()\nprint", f"step()\n    {dying}\nprint")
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
