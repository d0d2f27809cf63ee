"""Machines that are killed and started again end with the run's model, or save none."""

import os
import signal
import time

import pytest
import torch

from decent.files.run_folder import RunFolder
from decent.files.writing import read_json
from launcher.two_machines import METHODS, STEPS, TRAINED, Machine, until

pytestmark = pytest.mark.real


@pytest.mark.long(unless=["default"])
@pytest.mark.parametrize("method", METHODS)
def test_two_that_resume_together_meet_and_keep_their_logs(
    pair: list[Machine], method: str
) -> None:
    """The logs are lost with the machines, as on a mounted bucket."""
    options = f"{METHODS[method]} --checkpoint-every 5"
    for machine in pair:  # they begin together, so that each has logs of many steps
        machine.start(options, AT="step 18", DO="while kill -0 $PPID; do sleep 0.1; done")
    until(lambda: all(machine.count(18) for machine in pair))
    for machine in pair:
        machine.kill()
    workers = [RunFolder(machine.run).worker(me) for me, machine in enumerate(pair)]
    beginnings = {}
    for path in (each for own in workers for each in (own.log, own.trace)):
        beginnings[path] = path.read_bytes()[:100]
        path.unlink()
    for machine in pair:
        machine.start(f"{options} --min-workers 1")
    assert [machine.wait() for machine in pair] == [0, 0], pair[0].said + pair[1].said
    assert torch.equal(pair[0].saved(), pair[1].saved())
    assert pair[0].loss < TRAINED
    assert {path: path.read_bytes()[:100] for path in beginnings} == beginnings
    assert not any(own.saved_logs.exists() for own in workers)


def restart_after_last_step(restarted: Machine, other: Machine, options: str, saves: bool) -> None:
    """Kill a worker while the other waits for it in the last mean, and let it restart.

    Its script waits after its last step until it finds a file `go`. Unless the other script
    `saves` a model, it has begun the merge, and then a download of the model is given up.
    """
    options += " --restarts 1 --set merge.alone=true"
    pause = {"AT": f"step {STEPS}", "DO": "until [ -e go ]; do sleep 0.1; done"}
    restarted.start(options, **pause)
    other.start(options, **({} if saves else {"SAVES_NOTHING": ""}))
    until(lambda: restarted.count(STEPS) and other.count(STEPS))
    time.sleep(1)
    [status] = read_json(RunFolder(restarted.run).status)["workers"]
    os.kill(status["pid"], signal.SIGKILL)
    until(lambda: restarted.count(STEPS) == 2)


@pytest.mark.long(unless=["0-gossip-merges"])
@pytest.mark.parametrize("saves", [True, False], ids=["saves", "merges"])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("me", [0, 1])
def test_a_machine_that_restarts_in_the_last_mean_gets_the_result(
    pair: list[Machine], me: int, method: str, saves: bool
) -> None:
    restarted, other = pair[me], pair[1 - me]
    restart_after_last_step(restarted, other, METHODS[method], saves)
    (restarted.home / "go").touch()
    assert [machine.wait() for machine in pair] == [0, 0], restarted.said + other.said
    assert restarted.loss < TRAINED
    assert len({RunFolder(machine.run).merged.read_bytes() for machine in pair}) == 1


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
def test_it_saves_no_untrained_model_if_the_other_is_lost_too(
    pair: list[Machine], method: str
) -> None:
    other, restarted = pair
    restart_after_last_step(restarted, other, METHODS[method], saves=False)
    other.kill()
    (restarted.home / "go").touch()
    assert restarted.wait() == 1, restarted.said
    assert "Traceback" not in restarted.said
    if (restarted.home / "final.pt").exists():  # it was quick enough to download the model
        assert restarted.loss < TRAINED
    else:
        assert "did not get the model" in restarted.said
        assert [*restarted.run.rglob("*.safetensors")] == []
