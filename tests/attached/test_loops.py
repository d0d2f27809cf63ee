"""Scripts with a loop of their own do with several workers what they do alone."""

import os
from contextlib import closing

import pytest
import torch
from real.runs import Project, wait_until
from safetensors.torch import load_file

from attached.compare import LONG_STEPS, Comparison
from attached.scripts import Habits, draw
from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.rendezvous_server import RendezvousServer

pytestmark = pytest.mark.real
SEEDS = range(int(os.environ.get("EXAMPLES", 4)))
PLAIN = Habits().script()
AT_BATCH = """
import os, signal, time, toy
original, count = toy.Sums.forward, [0]
def forward(self, i, x, labels):
    count[0] += self.training
    mark = os.environ["NOTES"] + "/../marked"
    if toy.ME == 1 and count[0] == {number} and not os.path.exists(mark):
        os.system("touch " + mark)
        {action}
    return original(self, i, x, labels)
toy.Sums.forward = forward
toy.Sums.pause_s = 0.01
"""
KILLED = AT_BATCH.format(number=10, action="os._exit(1)")


def press_ctrl_c_at(number: int) -> str:
    """Return lines with which worker 1 interrupts the run, which this process has launched."""
    action = f"os.kill({os.getpid()}, signal.SIGINT); time.sleep(0.3)"
    return AT_BATCH.format(number=number, action=action)


def changed(script: str, *pairs: str) -> str:
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in script
        script = script.replace(old, new)
    return script


@pytest.mark.long(unless=["plain-1", "torchrun-1"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("framework", ["plain", "torchrun"])
def test_a_generated_script(project: Project, framework: str, seed: int) -> None:
    workers = 4 if seed % 4 == 2 else 2
    both = Comparison(project, LONG_STEPS + draw(framework, seed).script())
    run = both.check_same_job(workers)
    both.check_divided(workers)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []


LOSS = 'model(**batch)["loss"] / 1'
DIVIDED = {
    "processes that load": Habits(sampler="processes").script(),
    "a stream": Habits(sampler="stream").script(),
    "a stream with a process that loads": changed(
        PLAIN, "toy.loader('shuffled', 8)", "toy.data.DataLoader(toy.Stream(), 8, **toy.IN_PROCESS)"
    ),
    "a loss that is a sum": changed(
        Habits(optimizer="SGD(model.parameters(), lr=0.003)").script(),
        *(
            LOSS,
            f'0 * {LOSS} + ((model.net(batch["x"]) - batch["labels"]) ** 2).sum()',
        ),
    ),
    "a sum that is added later": changed(
        Habits(optimizer="SGD(model.parameters(), lr=0.003)").script(),
        LOSS,
        f'0 * {LOSS} + (z := model.net(batch["x"])).square().sum() / len(z)'
        ' + (0.5 * (z - batch["labels"]).square().sum() if step > 8 else 0)',
    ),
    "two optimizers": changed(
        PLAIN,
        *("Adam(model.parameters()", "Adam([model.net.weight]"),
        *("step = 0", "step = 0\nsecond = torch.optim.SGD([model.net.bias], 0.1)"),
        *("optimizer.zero_grad()", "second.step(); model.zero_grad()"),
    ),
    "steps that overflow": changed(
        PLAIN,
        *("step = 0", "step = 0\nscaler = torch.amp.GradScaler('cpu')"),
        *(f"({LOSS})", f"(scaler.scale({LOSS} * (math.inf if step == 7 + toy.ME else 1)))"),
        *("optimizer.step()", "scaler.step(optimizer); scaler.update()"),
    ),
    "a schedule-free optimizer": changed(
        Habits(scheduler="none").script(),
        *("torch.optim.Adam", "__import__('schedulefree').AdamWScheduleFree"),
        *("    model.train()", "    model.train(); optimizer.train()"),
        *("    model.eval()", "    optimizer.eval(); model.eval()"),
    ),
    "a comment about decent, a download, and a model taken apart": changed(
        "# import decent; decent.Gossip(model, optimizer)\n"
        f"{PLAIN}\nmodel.half().requires_grad_(False)\ndel model.net",
        "model = toy.Sums()",
        "if not os.path.exists('data'):\n    toy.note(once='downloaded')\n    os.mkdir('data')\n"
        "model = toy.Sums()",
    ),
}


@pytest.mark.long(unless=["a schedule-free optimizer"])
@pytest.mark.parametrize("habit", DIVIDED)
def test_other_habits(project: Project, habit: str) -> None:
    both = Comparison(project, DIVIDED[habit])
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []


CONTRAST = "(lambda z: 1e-6 * (z @ z.T).mean())(model.net(batch['x']))"
WHOLE = {
    "only one sample": Habits(size=1, accumulated=8).script(),
    "compares the samples": changed(PLAIN, LOSS, f"{LOSS} + {CONTRAST}"),
    "how each term": changed(PLAIN, LOSS, f"{LOSS} + 1e-6 * model.net(batch['x']).norm()"),
    "batch norm": changed(PLAIN, "toy.Sums()", "toy.Sums()\nmodel.norm = torch.nn.BatchNorm1d(1)"),
    "fails on a smaller batch": changed(PLAIN, LOSS, f"{LOSS} + 0 * batch['x'].view(8, 4).sum()"),
    "rescales its gradients": changed(
        PLAIN,
        "optimizer.step()",
        "model.net.weight.grad /= 1 + model.net.weight.grad.norm(); optimizer.step()",
    ),
    "work.batches": PLAIN,
}


@pytest.mark.long(unless=["compares the samples"])
@pytest.mark.parametrize("reason", WHOLE)
def test_steps_that_cannot_be_divided(project: Project, reason: str) -> None:
    both = Comparison(project, WHOLE[reason])
    both.run_alone()
    run = both.run_together(2, *["work.batches=whole"] * (reason == "work.batches"))
    run.check_merged([0, 1])
    assert run.summary["restarts"] == []
    both.check_same_result()
    assert max(both.together.noted("loss")) < both.alone.noted("loss")[0] + 0.01  # less noise
    both.check_saved_is_merged()
    [said] = [line for line in run.log(0).splitlines() if "not divided" in line]
    assert reason in said
    assert "as long as alone. To end sooner" in said
    first, second = (both.together.noted("read", each)[-10:-1] for each in (0, 1))
    assert [*map(len, first)] == [*map(len, both.alone.noted("read")[-10:-1])]
    assert all(ours != theirs for ours, theirs in zip(first, second, strict=True))


def test_batches_without_a_loader_differ(project: Project) -> None:
    drawn = "loader = [None] * 15\nrows = toy.rows()\nstep = 0"
    batch = "batch = toy.data.default_collate([rows[k] for k in torch.randint(120, [8])])"
    script = changed(PLAIN, "step = 0", drawn, "(loader, 1):", f"(loader, 1):\n        {batch}")
    both = Comparison(project, script)
    [notice] = both.check_same_job(2).summary["notices"]
    assert "do not come from a DataLoader" in notice
    assert both.together.noted("read", 0)[-5:] != both.together.noted("read", 1)[-5:]
    both.check_saved_is_merged()


@pytest.mark.long
def test_a_second_split_and_model_are_the_same_at_all_workers(project: Project) -> None:
    split = "\ntoy.note(split=torch.randperm(9).tolist())\n"
    second = changed(
        PLAIN, "torch.manual_seed(0)", "", '"out/', '"second/', "toy.note_loss(plain)", ""
    )
    both = Comparison(project, PLAIN + split + second)
    both.check_same_job(2)
    assert both.together.noted("split", 0) == both.together.noted("split", 1)
    assert both.together.read().total() < 1.2 * both.alone.read().total()
    both.check_saved_is_merged()


@pytest.mark.long
def test_a_script_may_train_before_it_imports_its_use_of_decent(project: Project) -> None:
    later = "import decent\ndef join(*given):\n    with decent.Gossip(*given) as own: own.step()"
    (project.folder / "later.py").write_text(later)
    script = f"{PLAIN}\n__import__('later').join(model, optimizer)"
    Comparison(project, script).run_together(2).check_merged([0, 1])


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_child_process_may_train(project: Project, method: str) -> None:
    script = (
        f"import multiprocessing\ndef train():\n    exec({PLAIN!r}, {{}})\n"
        f"if __name__ == '__main__':\n    child = multiprocessing.get_context({method!r})"
        ".Process(target=train)\n    child.start()\n    child.join()"
    )
    both = Comparison(project, script)
    both.run_alone()
    both.run_together(2).check_merged([0, 1])
    both.check_same_result()
    assert both.together.read().total() < 1.2 * both.alone.read().total()


@pytest.mark.parametrize("request_", ["finish", "leave"])
def test_a_user_may_end_a_worker_early(project: Project, request_: str) -> None:
    action = f"open('{project.run.folder}/workers/1/{request_}', 'w').close()"
    long = changed(PLAIN, "range(3)", "range(9)", "or 3 *", "or 9 *")
    both = Comparison(project, AT_BATCH.format(number=20, action=action) + long)
    run = both.run_together(2)
    run.check_merged([0, 1] if request_ == "finish" else [0])
    assert "Traceback" not in run.log(0) + run.log(1)
    assert len(both.together.noted("read", 1)) < 9 * 15
    both.check_saved_is_merged()


@pytest.mark.long
def test_a_deadline_ends_the_loop_and_the_script_saves(project: Project) -> None:
    """The pauses alone would take a minute."""
    pause = "import toy\ntoy.Sums.pause_s = 0.01\n"
    endless = pause + changed(PLAIN, "range(3)", "range(100)", "or 3 *", "or 100 *")
    both = Comparison(project, endless)
    with both.together.entered():
        options = "-n", "2", "-o", "run", "--for", "12s"
        project.write(endless)
        project.check_exit(project.start("launch", *options, "train.py"), 0)
    project.run.check_merged([0, 1])
    assert 0 < len(both.together.noted("read", 0)) < 100 * 15
    torch.testing.assert_close(load_file(project.folder / "model.safetensors"), project.run.merged)


START = """
import subprocess, sys
subprocess.run([sys.executable, "-m", {!r}, {!r}], check=True)
"""


@pytest.mark.long(unless=["accelerate.commands.launch"])
@pytest.mark.parametrize("launcher", ["torch.distributed.run", "accelerate.commands.launch"])
def test_a_command_may_start_its_script_through_a_launcher(project: Project, launcher: str) -> None:
    """The launcher is a module here, started with `python -m`."""
    inner = project.folder / "inner.py"
    # `toy` takes the worker's number from RANK, which is not set under accelerate launch.
    inner.write_text("import decent, toy\ntoy.ME = decent.world().me\n" + PLAIN)
    both = Comparison(project, PLAIN)
    both.run_alone()
    with both.together.entered():
        project.launch(START.format(launcher, str(inner)), 2).check_merged([0, 1])
    both.check_same_result()
    both.check_divided(2)


PART_FROM = """
from decent.worker.parts.positions import Positions
Positions.first_unreached_step = {step} - 1
"""
FRIENDS = {
    "takes a part": PLAIN,
    "is too late for a part": PART_FROM.format(step=100) + PLAIN,
    "lags before its first part": (
        PART_FROM.format(step=43)
        + AT_BATCH.format(number=42, action="time.sleep(1)")
        + 'toy.ME = int(os.getcwd().endswith("friend"))\n'
        + PLAIN
        + "time.sleep(2)\n"
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("friend_who", FRIENDS)
def test_a_friend_gets_the_same_files(
    project: Project, place: RendezvousAddress, friend_who: str
) -> None:
    pause = "import toy\ntoy.Sums.pause_s = 0.01\n"
    both = Comparison(project, pause + FRIENDS[friend_who])
    both.run_alone()
    (project.folder / "friend").mkdir()
    with (
        both.together.entered(),
        closing(RendezvousServer(place.host, place.port, "the secret of a test")),
        closing(Project(project.folder / "friend")) as friend,
    ):
        options = "--invite", "1", "--wait", "1", "--rendezvous", f"{place.host}:{place.port}"
        inviter = project.start("launch", *options, "-o", "run", "train.py")
        wait_until(project.run.files.invitation.exists, project.describe)
        code = project.run.files.invitation.read_text().strip()
        friend.check_exit(friend.start("join", code, "--yes", "-o", "run"), 0)
        project.check_exit(inviter, 0)
    project.run.check_merged([0, 1])
    steps = [each["steps"] for each in project.run.summary["workers"]]
    assert steps == [len(both.alone.noted("read"))] * 2  # those of a fast-forward are not computed
    parts = [each for each in both.together.noted("read") if len(each) > 2]  # 2: it has no part
    assert sum(map(len, parts)) < 1.1 * both.alone.read().total()
    for each in (project, friend):
        assert all((each.folder / name).exists() for name in both.alone.files)
        torch.testing.assert_close(load_file(each.folder / "model.safetensors"), project.run.merged)
    both.check_loss()


def test_the_others_take_the_part_of_a_killed_worker(project: Project) -> None:
    both = Comparison(project, KILLED + PLAIN)
    both.run_alone()
    both.run_together(3, may_die=[1]).check_merged([0, 2], failed=[1])
    both.check_same_result()
    assert 8 in both.together.last_batch_sizes(0, 2)


def test_a_restarted_worker_fast_forwards(project: Project) -> None:
    long = changed(PLAIN, "range(3)", "range(14)", "or 3 *", "or 14 *")
    both = Comparison(project, KILLED + long)
    run = both.run_together(2, "runtime.restarts=1")
    run.check_merged([0, 1])
    assert len(run.summary["restarts"]) == 1
    assert both.together.noted("same", 1)[-100:] == both.together.noted("same", 0)[-100:]
    assert max(both.together.noted("loss")) < 0.01
    both.check_saved_is_merged()
