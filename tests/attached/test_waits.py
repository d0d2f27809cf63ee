"""Scripts with which workers could wait for each other, or for themselves, for ever."""

import os

import pytest
from real.runs import Project

from attached.compare import Comparison
from attached.test_loops import AT_BATCH, PLAIN, changed
from decent.runtime.shared.waiting import IF_STUCK
from decent.user_scripts.division.waits import STALLED

pytestmark = pytest.mark.real
IMPATIENT = """
from decent.runtime.shared import waiting
waiting.REMIND_S = waiting.STALLED_S = 1.0
def stall_until_logged(worker, text, within_s=1e6):
    until_s = time.perf_counter() + within_s
    log = f"{os.environ['NOTES']}/../../run/workers/{worker}/log.txt"
    while text not in open(log).read() and time.perf_counter() < until_s:
        time.sleep(0.05)
"""
TWO_STAGES = """
import gc, toy, torch
from accelerate import PartialState
state = PartialState()
for stage in range(2):
    with state.main_process_first(), state.local_main_process_first():
        {prepare}
        model = toy.Sums()
        toy.note(prepared=stage)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in toy.loader("in order", 8):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
"""


@pytest.mark.long(unless=["model = optimizer = None; gc.collect()"])
@pytest.mark.parametrize("prepare", ["pass", "model = optimizer = None; gc.collect()"])
@pytest.mark.usefixtures("preloaded")
def test_nested_preparations_after_a_training(project: Project, prepare: str) -> None:
    """TRL nests them. If the model is freed there, the first training merges within the block."""
    both = Comparison(project, TWO_STAGES.format(prepare=prepare))
    both.run_together(2).check_merged([0, 1])
    assert [both.together.noted("prepared", each) for each in (0, 1)] == [[0, 1]] * 2


@pytest.mark.long
def test_a_meeting_gives_up_a_peer_that_stalls_near_the_end_of_an_epoch(project: Project) -> None:
    stall = AT_BATCH.format(number=14, action="stall_until_logged(0, 'tested 0')")
    script = changed(PLAIN, "    model.eval()", "    model.eval(); print('tested', epoch)")
    run = Comparison(project, stall + IMPATIENT + script).run_together(2)
    run.check_merged([0, 1])
    assert STALLED.format(worker=1) in run.summary["notices"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "awaited"), [(14, "the updates of worker 0 at step 15"), (17, "worker 0 to reach")]
)
def test_a_stalled_main_process_is_awaited_and_named(
    project: Project, number: int, awaited: str
) -> None:
    action = f"stall_until_logged(1, 'waiting for {awaited}'); time.sleep(3)"
    stall = changed(AT_BATCH.format(number=number, action=action), "ME == 1", "ME == 0")
    stall += "toy.Sums.pause_s = 0.03\n"
    both = Comparison(project, stall + IMPATIENT + PLAIN)
    run = both.run_together(2)
    run.check_merged([0, 1])
    both.check_saved_is_merged()
    assert IF_STUCK in run.log(1)
    assert STALLED.format(worker=0) not in run.summary["notices"]


SLOW_FIRST_STEP = """
from decent.user_scripts import main_process
main_process.PATIENCE_S = 0.0
main_process.here().asked_for_rank.clear()  # toy reads its rank only for its notes
slow_forward = toy.Sums.forward
def forward(self, i, x, labels):
    if toy.ME != 1 and count[0] == 6:
        {meanwhile}
    return slow_forward(self, i, x, labels)
toy.Sums.forward = forward
"""


def with_slow_first_step(action: str, meanwhile: str = "pass", script: str = PLAIN) -> str:
    """Return a script in which worker 1 runs `action` in its first step, and the others run
    `meanwhile` in their seventh."""
    stall = AT_BATCH.format(number=1, action=action)
    return stall + IMPATIENT + SLOW_FIRST_STEP.format(meanwhile=meanwhile) + script


@pytest.mark.long(unless=["gossip"])
@pytest.mark.parametrize("averaging", ["gossip", "all"])
def test_a_worker_with_a_slow_first_step_joins_later(project: Project, averaging: str) -> None:
    """The others hand out their model between two steps, so they slow down until it has joined."""
    script = with_slow_first_step(
        "stall_until_logged(0, 'seventh step')",
        "print('seventh step'); stall_until_logged(1, 'attached to', within_s=3)",
    )
    both = Comparison(project, changed(script, "count[0] == 6", "count[0] >= 6"))
    run = both.run_together(3, f"averaging={averaging}")
    run.check_merged([0, 1, 2])
    both.check_saved_is_merged()
    assert "worker 1 is slow in its first step" in run.log(0)


@pytest.mark.long(unless=["one-training"])
@pytest.mark.parametrize(
    "script", [PLAIN, TWO_STAGES.format(prepare="pass")], ids=["one-training", "two-trainings"]
)
def test_a_run_ends_without_a_worker_that_is_still_in_its_first_step(
    project: Project, script: str
) -> None:
    both = Comparison(project, with_slow_first_step("time.sleep(1e6)", script=script))
    run = both.run_together(3)
    run.check_merged([0, 2])
    assert any("worker 1 took no part" in each for each in run.summary["notices"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "settings"),
    [("os.environ['RANK']", []), ("", ["work.data=private"]), ("", ["runtime.min_workers=3"])],
)
def test_a_slow_first_step_is_awaited_if_its_worker_is_needed(
    project: Project, line: str, settings: list[str]
) -> None:
    action = "stall_until_logged(0, 'waiting for worker 1'); time.sleep(5)"
    script = with_slow_first_step(action, script=line + PLAIN)
    run = Comparison(project, script).run_together(3, *settings)
    run.check_merged([0, 1, 2])
    assert "is slow in its first step" not in run.log(0)


@pytest.mark.long
def test_a_run_resumes_that_was_stopped_during_a_slow_first_step(project: Project) -> None:
    once = "os.environ['NOTES'] + '/../stopped'"
    stop = f"open({once}, 'w'); os.kill({os.getpid()}, signal.SIGINT); time.sleep(0.3)"
    meanwhile = f"if toy.ME == 0 and not os.path.exists({once}): {stop}"
    Comparison(project, with_slow_first_step("time.sleep(1e6)", meanwhile)).stop_and_resume(3)
