"""`decent launch` as a user starts it, interrupts it, and resumes it."""

import pytest
from cli.conftest import decent

from real.runs import Project, Run, read_lines

pytestmark = pytest.mark.real

PLAIN = """
import os, random, sys
import numpy as np
import torch
import decent
from learner import Learner, say

world = decent.world()
say(called=[__name__, *sys.argv[1:], os.environ["RANK"], os.environ["WORLD_SIZE"]])
say(before=[random.random(), np.random.rand(), torch.rand(()).item()])

class Other(torch.optim.SGD):
    def __init__(self, parameters, lr):
        parameters[0].data[3] += world.me  # as if each worker had seeded itself
        super().__init__(parameters, lr)

own = Learner(optimizer=Other)
with own.gossip:
    say(initial=own.rows[3].unique().tolist())
    say(after=[random.random(), np.random.rand(), torch.rand(()).item()])
    own.learn(0)
    own.train_to(20)
    own.end_together()
own.gossip.log(answer=42.0)
say(merged=own.rows.tolist())
"""


def test_the_plain_command(project: Project) -> None:
    """All workers begin alike, then draw their own random numbers, and end with one model."""
    project.write(PLAIN)
    command = project.start("launch", "-n", "3", "train.py", "--lr", "1", "x y")
    project.wait_for_marks(["lesson-0-0"], command)
    project.check_exit(command, 0)
    [folder] = project.folder.glob("runs/train-*")
    run = Run(folder)
    run.check_merged(range(3))
    run.check_exact_mean(range(3))
    run.check_learned(0, range(3))
    assert "3 of 3 workers" in command.output
    assert f"runs/{folder.name}" in command.output
    assert run.summary["schedule"] == "continuous"
    assert run.summary["merged"] == {"answer": 42.0}
    steps = run.summary["workers"][0]["steps"]
    for me in range(3):
        assert run.said(me, "called") == [["__main__", "--lr", "1", "x y", str(me), "3"]]
        assert run.said(me, "before") == run.said(0, "before")
        assert run.said(me, "initial") == [[1.0]]
        assert run.said(me, "step") == [*range(steps)]
        assert run.said(me, "merged") == [run.merged["rows"].tolist()]
        assert run.summary["workers"][me]["loss"] == steps - 1
    assert len({draw for me in range(3) for draw in run.said(me, "after")[0]}) == 9
    assert "differed from worker 0's" in run.log(2)
    assert run.audit().startswith(f"audit passed: 3 workers, {3 * steps:,} local steps")


RESUMES = """
import torch
from learner import Learner, mark, say

class Draws:
    '''What this worker has drawn from torch's generator, and the state of that before.'''

    def __init__(self):
        self.first = torch.get_rng_state()
        self.values = []

    def state_dict(self):
        return {"first": self.first, "values": self.values}

    def load_state_dict(self, state):
        self.first = state["first"]
        self.values = state["values"]

own = Learner(optimizer=torch.optim.Adam)
draws = Draws()
own.gossip.keep(draws=draws)
own.optimizer.register_step_post_hook(lambda *_: draws.values.append(torch.rand(()).item()))
with own.gossip:
    if not own.gossip.resumed:
        own.learn(0)
        own.train_to(25)
        BEFORE_THE_STOP
        mark(f"trains-{own.me}")
        own.train_until(lambda: False)
    say(resumed=own.gossip.steps, known=own.rows[0].min().item())
    own.learn(1)
    own.end_together()

assert own.optimizer.state[own.rows]["step"] == own.gossip.steps
torch.set_rng_state(draws.first)
assert draws.values == [torch.rand(()).item() for _ in range(own.gossip.steps)]
"""
"""fails unless the optimizer, the random numbers and a kept object continue where they were"""
ALL_TRAIN = [f"trains-{me}" for me in range(3)]


def check_resumed(run: Run) -> None:
    run.check_merged(range(3))
    run.check_learned(0, range(3))
    run.check_learned(1, range(3))
    steps = run.summary["workers"][0]["steps"]
    for me in range(3):
        assert run.said(me, "known")[0] > 1
        logged = [each["step"] for each in read_lines(run.files.worker(me).metrics)]
        assert logged == sorted({*logged})
    assert run.audit().startswith(f"audit passed: 3 workers, {3 * steps:,} local steps")
    refused = decent("launch", "--resume", run.folder)
    assert refused.exit_code == 2
    assert "this run has finished" in refused.stderr


def test_after_ctrl_c_a_run_resumes_at_the_very_step(project: Project) -> None:
    project.write(RESUMES.replace("BEFORE_THE_STOP", ""))
    command = project.start("launch", "-n", "3", "-o", "run", "train.py")
    project.wait_for_marks(ALL_TRAIN, command)
    command.press_ctrl_c()
    project.check_exit(command, 130)
    project.check_nothing_runs()
    run = project.run
    assert "decent launch --resume run" in command.output
    assert run.summary["interrupted"]
    assert run.faults == {}
    assert not run.files.merged.exists()

    project.resume()
    check_resumed(run)
    for me in range(3):
        assert run.said(me, "step") == [*range(run.result_of(me)["steps"])]


TWO_MORE_CHECKPOINTS = """
        from decent.runtime.shared.checkpoint_files import resume_points

        def common_cut():
            spans = resume_points(own.gossip.world.folder, 3)
            return min(span.cut for span in spans.values()) if len(spans) == 3 else 0

        own.meet("learned")
        cut = common_cut()
        own.train_until(lambda: common_cut() >= cut + 3)
"""


def test_a_run_ends_with_its_launcher_and_resumes_from_its_checkpoints(project: Project) -> None:
    project.write(RESUMES.replace("BEFORE_THE_STOP", TWO_MORE_CHECKPOINTS))
    options = "-n", "3", "-o", "run", "--checkpoint-every", "10"
    command = project.start("launch", *options, "train.py")
    project.wait_for_marks(ALL_TRAIN, command)
    refused = decent("launch", "--resume", project.run.folder)
    assert "this run is still running" in refused.stderr
    command.process.kill()
    project.check_nothing_runs()
    run = project.run
    assert "the launcher has ended" in "".join(map(run.log, range(3)))
    assert not run.files.summary.exists()

    project.resume()
    check_resumed(run)
    assert all(each["checkpoints"]["taken"] for each in run.summary["workers"])
