"""A fault of one worker ends that worker only. The others learn on, are merged, and name it."""

import signal

import pytest
from launcher.jobs import below

from decent.files.records import WorkerStatus
from decent.launcher.supervisor import FILES_MISSING
from real.learner import START, STRIDE
from real.runs import Project, send

pytestmark = pytest.mark.real

KILLED = "killed by signal 9 (SIGKILL)"
TWO_DIE = """
from learner import Learner, die, marked

own = Learner()
with own.gossip:
    own.learn(0)
    if own.me == 0:
        die()
    own.train_until(lambda: marked("dead-0"))
    own.learn(1, among=[1, 2, 3])
    if own.me != 3:
        own.train_until(lambda: marked("dead-3"))
        own.end_together([1, 2])
"""


def test_workers_are_killed_in_training_and_in_the_merge(project: Project) -> None:
    """One of them is worker 0, which would write the merged model."""

    def kill_in_the_merge(statuses: list[WorkerStatus]) -> None:
        if statuses[3]["state"] == "merging":
            send(signal.SIGKILL, [statuses[3]["pid"]])
        for status in statuses:
            if status["state"] == "dead":
                project.mark(f"dead-{status['worker']}")

    run = project.launch(TWO_DIE, 4, act=kill_in_the_merge, may_die=[0, 3])
    run.check_merged([1, 2], failed=[0, 3])
    assert run.faults == {0: f"{KILLED}. {FILES_MISSING}", 3: KILLED}
    assert run.summary["restarts"] == []
    assert [each["state"] for each in project.statuses] == ["dead", "done", "done", "dead"]
    assert [each["alive"] for each in run.summary["workers"]] == [False, True, True, False]
    run.check_exact_mean([1, 2])
    run.check_learned(0, [0, 1, 2, 3])
    run.check_learned(1, [1, 2, 3])
    for me in (1, 2):
        told = [each for each in run.events(me, "fault") if "died" in each.get("why", "")]
        assert {each["peer"] for each in told} == {0, 3}
    assert "incomplete ledgers of workers 0" in run.audit()


RESTARTS = """
import decent
from learner import Learner, die, say
from decent.runtime.shared.checkpoint_files import Checkpoints

own = Learner()
world = decent.world()
with own.gossip:
    say(began=[own.gossip.steps, own.gossip.resumed])
    if not world.rejoins:
        own.learn(0)
        checkpoints = Checkpoints(world.folder, own.me, world.n)
        if world.config.runtime.checkpoint_every:
            own.train_until(checkpoints.newest)
        if own.me == 1:
            die()
        own.meet("back")
    else:
        say(known=own.rows[0].min().item())
        own.meet("back")
    own.learn(1)
    own.end_together()
"""


def check_restart_of_worker_1(project: Project) -> None:
    run = project.run
    run.check_merged(range(3))
    run.check_exact_mean(range(3))
    run.check_learned(1, range(3))
    assert [(each["worker"], each["what"]) for each in run.summary["restarts"]] == [(1, KILLED)]
    for me in (0, 2):
        assert run.said(me, "step") == [*range(run.result_of(me)["steps"])]
        restarted = [each for each in run.events(me, "fault") if each["what"] == "peer restarted"]
        assert [each["peer"] for each in restarted] == [1]
    run.audit()


def test_a_killed_worker_restarts_from_its_checkpoint(project: Project) -> None:
    run = project.launch(RESTARTS, 3, "runtime.restarts=1", "runtime.checkpoint_every=10")
    check_restart_of_worker_1(project)
    _, (step, resumed) = run.said(1, "began")
    assert resumed
    assert step > 0


def test_a_killed_worker_without_a_checkpoint_reads_the_model_of_others(project: Project) -> None:
    run = project.launch(RESTARTS, 3, "runtime.restarts=1")
    check_restart_of_worker_1(project)
    _, (step, resumed) = run.said(1, "began")
    assert not resumed
    assert step > 0
    assert run.said(1, "known")[0] > START


BAD_ENDS = """
import sys
import decent
from learner import Learner, marked

if decent.world().me == 1:
    sys.exit(3)
own = Learner()
own.learn(0, among=[0, 2, 3, 4, 5])
if own.me == 2:
    raise ValueError("no such word")
if own.me == 3:
    sys.exit(0)
if own.me == 4:
    own.train_until(lambda: False)
own.train_until(lambda: marked("four have ended"))
own.learn(1, among=[0, 5])
own.end_together([0, 5])
own.gossip.merge()
"""


def test_scripts_that_end_badly_are_named(project: Project) -> None:
    """Worker 1 ends before it has connected. Worker 4 loses its communicator."""

    def kill_communicator(statuses: list[WorkerStatus]) -> None:
        if statuses[3]["state"] == "done" and not project.marked("killed"):
            project.mark("killed")
            send(signal.SIGKILL, [statuses[4]["communicator"]])
        if all(each["state"] in ("dead", "done") for each in statuses[1:5]):
            project.mark("four have ended")

    never = "runtime.start_s=3600"  # the others must not wait for worker 1 at all
    run = project.launch(BAD_ENDS, 6, never, act=kill_communicator, may_die=[1, 2, 4])
    run.check_merged([0, 5], failed=[1, 2, 3, 4])
    run.check_learned(1, [0, 5])
    assert run.faults[1].startswith("ended with exit code 3")
    assert run.faults[2].startswith("ended with exit code 1: ValueError: no such word")
    assert str(run.files.worker(2).log) in run.faults[2]
    assert "Traceback" in run.log(2)
    assert "without calling gossip.merge(); its model is saved" in run.faults[3]
    assert "communicator" in run.faults[4]
    assert run.model_of(2)["rows"][0, 2].min() > START


NOT_FINITE = """
import torch
from learner import Learner, marked

own = Learner()
with own.gossip:
    if not own.gossip.world.rejoins:
        own.learn(0)
    if own.me == 0:
        own.loss = lambda: own.rows[0, 0, 3] * torch.nan
        own.train_until(lambda: False)
    own.train_until(lambda: marked("dead"))
    own.learn(1, among=[1, 2])
    own.end_together([1, 2])
"""


def test_a_nan_ends_only_its_worker_each_time_that_it_is_restarted(project: Project) -> None:
    def mark_death(statuses: list[WorkerStatus]) -> None:
        if statuses[0]["state"] == "dead":
            project.mark("dead")

    run = project.launch(NOT_FINITE, 3, "runtime.restarts=1", act=mark_death, may_die=[0])
    run.check_merged([1, 2], failed=[0])
    [restart] = run.summary["restarts"]
    assert "not finite" in restart["what"]
    assert "not finite" in run.faults[0]
    assert run.merged["rows"].isfinite().all()
    run.check_learned(1, [1, 2])


TOO_LARGE = """
import decent
from learner import Learner

own = Learner()
with own.gossip:
    own.learn(0)
    own.train_to(20)
    own.meet("trained")
    if own.me == 1:
        own.loss = lambda: -10_000 * own.rows[2].sum()
        log = decent.world().folder / "workers/0/log.txt"
        own.train_until(lambda: "worker 1 changes the model far more" in log.read_text())
    else:
        own.learn(1, among=[0, 2])
    own.meet("named")
    own.end_together()
"""


def test_far_too_large_steps_are_left_out(project: Project) -> None:
    run = project.launch(TOO_LARGE, 3)
    run.check_merged(range(3))
    run.check_learned(1, [0, 2])
    assert (run.merged["rows"][2] - START).abs().max() < STRIDE
    notices = run.summary["notices"]
    assert any(each.startswith("worker 1 changed the model far more") for each in notices)
    run.audit()


SLEEPS = """
import time
from learner import Learner, mark, marked

own = Learner()
with own.gossip:
    own.learn(0)
    if own.me == 0:
        mark("tired")
    own.train_until(lambda: marked("asleep"))
    if own.me != 0:
        own.learn(1, among=[1, 2])
        own.end_together([1, 2])
mark(f"merged-{own.me}")
while not marked("sleeper has ended"):
    time.sleep(0.01)
"""


def test_a_worker_that_sleeps_through_the_merge_does_not_replace_its_result(
    project: Project,
) -> None:
    """No connection closes, so only its silence tells the others. It is not restarted either."""
    asleep: set[int] = set()
    results: list[bytes] = []

    def sleep_and_wake(statuses: list[WorkerStatus]) -> None:
        if project.marked("tired") and not asleep:
            asleep.update({statuses[0]["pid"], *below(statuses[0]["pid"])})
            send(signal.SIGSTOP, asleep)
            project.mark("asleep")
        if project.marked("merged-1", "merged-2") and not results:
            results.append(project.run.files.merged.read_bytes())
            send(signal.SIGCONT, asleep)
        if statuses[0]["state"] == "dead":
            project.mark("sleeper has ended")

    run = project.launch(SLEEPS, 3, "runtime.restarts=1", act=sleep_and_wake, may_die=[0])
    run.check_merged([1, 2], failed=[0])
    assert [path.read_bytes() for path in run.folder.glob("*.safetensors")] == results
    assert "have merged without worker" in run.faults[0]
    assert run.summary["restarts"] == []
    for me in (1, 2):
        about_sleeper = [each["what"] for each in run.events(me, "fault") if each.get("peer") == 0]
        assert "peer silent" in about_sleeper
