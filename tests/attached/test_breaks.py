"""A break leaves the best model, the history and the log of a script as they are without it."""

import json
import os
import re
import runpy
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, Phase, assume, example, given, settings
from hypothesis import strategies as st
from real.runs import Command, Project, wait_until

from attached.breaks import BATCHES, BEST, EPOCHS, LATER_EPOCH, UNSEEN, Habits, habits
from decent.launcher.rendezvous import RendezvousAddress

pytestmark = pytest.mark.real
CHECKPOINT_EVERY = 6
LAST_BREAK = BATCHES * 9
"""No script stops early before this step."""
NOISE = 0.1
"""Two runs without a break differ by less in their best test loss."""
MISSING = (
    "nothing",
    "large read",
    "edited script",
    "site without a checkpoint",
    "site with an old checkpoint",
)
"""the ways in which a past is missing. DECENT_MISSING chooses some, separated by commas"""
examples = settings(
    max_examples=int(os.environ.get("DECENT_BREAKS", "6")),
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)


@contextmanager
def new_project(parent: Path, ways: Habits) -> Iterator[Project]:
    project = Project(Path(mkdtemp(dir=parent)))
    project.write(ways.script())
    try:
        yield project
    finally:
        project.close()


def rows_in(text: str) -> dict[int, str]:
    return {int(epoch): row for row, epoch in re.findall(r"^row ((\d+),.*)$", text, re.MULTILINE)}


def run_alone(project: Project) -> dict[str, Any]:
    folder = project.folder / "alone"
    folder.mkdir()
    with chdir(folder), torch.random.fork_rng():
        runpy.run_path(str(project.folder / "train.py"))
    result: dict[str, Any] = json.loads((folder / "result.json").read_text())
    return result


def check_past(project: Project, disk: Path, true_rows: dict[int, str]) -> None:
    """Check the script's files on `disk` against the rows that it printed before the break."""
    result = json.loads((disk / "result.json").read_text())
    history = result["history"]
    header, *rows = (disk / "log.csv").read_text().split()
    assert header == "epoch,train,test"
    assert [int(row.split(",")[0]) for row in rows] == [*range(1, len(history) + 1)]
    assert [row.split(",")[2] for row in rows] == [f"{each:.4f}" for each in history]
    assert {epoch: rows[epoch - 1] for epoch in true_rows} == true_rows
    assert result["best"] == pytest.approx(min(history))
    assert result["loss"] == pytest.approx(min(history), abs=1e-5)
    alone = run_alone(project)
    assert result["loss"] == pytest.approx(alone["loss"], abs=NOISE)
    assert len(history) > LAST_BREAK // BATCHES


def wait_for_break(project: Project, log: Path, command: Command) -> None:
    def has_reached_it() -> bool:
        assert command.process.poll() is None, project.describe()
        return log.exists() and "has reached the break" in log.read_text()

    wait_until(has_reached_it, project.describe)


def break_and_resume(project: Project, workers: int, step: int, is_killed: bool) -> int:
    """Stop a run after `step`, and resume it. Return the last epoch that its checkpoint has."""
    stop = project.folder / "marks" / f"stop-{step}"
    stop.touch()
    every = ["--checkpoint-every", str(CHECKPOINT_EVERY)] if is_killed else []
    command = project.start("launch", "-n", str(workers), *every, "-o", "run", "train.py")
    wait_for_break(project, project.run.files.worker(0).log, command)
    if is_killed:
        kept = project.run.files.worker
        wait_until(
            lambda: all(any(kept(me).checkpoints.glob("*.pt.*")) for me in range(workers)),
            project.describe,
        )
        command.kill()
    else:
        command.press_ctrl_c()
    stop.unlink()
    if not is_killed:
        project.check_exit(command, 130)
    before = project.run.log(0)
    earlier_steps = (LATER_EPOCH - 1) * BATCHES if project.run.files.phases.exists() else 0
    project.check_exit(project.start("launch", "--resume", "run"), 0)
    [goal, *_] = re.findall(r"catching up from step 0 to (\d+)", project.run.log(0))
    last_epoch = (earlier_steps + int(goal) - 1) // BATCHES
    true_rows = {epoch: row for epoch, row in rows_in(before).items() if epoch <= last_epoch}
    check_past(project, project.folder, true_rows)
    if workers == 1:  # whose training loss is not that of a part
        own, alone = (
            np.loadtxt(each / "log.csv", delimiter=",", skiprows=1)[: LAST_BREAK // BATCHES, 1]
            for each in (project.folder, project.folder / "alone")
        )
        assert own == pytest.approx(alone, abs=NOISE / 2)
    return last_epoch


def replace_machine(project: Project, place: RendezvousAddress, step: int) -> None:
    """Let a machine join after `step`, and lose the first one once the newcomer has the past."""
    disks = [Project(Path(mkdtemp(dir=project.folder))) for _ in range(2)]
    words = "worker", "--rendezvous", str(place), "--averaging", "gossip", "-o", "run"
    words += (str(project.folder / "train.py"),)
    stop = disks[0].folder / "marks" / f"stop-{step}"
    stop.touch()
    try:
        first = disks[0].start(*words)
        wait_for_break(disks[0], disks[0].run.files.worker(0).log, first)
        second = disks[1].start(*words)
        own = disks[1].run.files.worker(1)
        wait_until(
            lambda: own.log.exists() and "catching up" in own.log.read_text(), disks[1].describe
        )
        for each in disks:
            each.mark("slow")
        stop.unlink()
        wait_until(lambda: "has caught up" in own.log.read_text(), disks[1].describe)
        arrived = len(rows_in(own.log.read_text().partition("has caught up")[0]))
        wait_until(lambda: len(rows_in(own.log.read_text())) > arrived + 2, disks[1].describe)
        first.kill()
        (disks[1].folder / "marks" / "slow").unlink()
        disks[1].check_exit(second, 0)
    finally:
        for each in disks:
            each.close()
    true_rows = rows_in(disks[0].run.log(0))
    check_past(project, disks[1].folder, {k: v for k, v in true_rows.items() if k <= arrived})


@pytest.mark.parametrize(
    ("ways", "workers", "step", "is_killed"),
    [
        (Habits("tensor", "state in memory", "kept open", "unfreezing", 7), 2, 34, False),
        (Habits("numpy", "copied file", "appended", "nothing", 7), 1, 35, True),
    ],
    ids=["Ctrl-C", "kill"],
)
def test_a_resumed_script_has_its_past(
    tmp_path: Path, ways: Habits, workers: int, step: int, is_killed: bool
) -> None:
    with new_project(tmp_path, ways) as project:
        assert break_and_resume(project, workers, step, is_killed) >= 6


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True], ids=["Ctrl-C", "kill"])
@pytest.mark.timeout(0)  # each wait has its own limit
@examples
@given(habits(), st.integers(1, 2), st.sampled_from(range(1, LAST_BREAK)))
@example(Habits("tensor", later="unfreezing"), 2, (LATER_EPOCH - 1) * BATCHES)
def test_any_script_resumes_after_any_step(
    tmp_path: Path,
    is_killed: bool,
    ways: Habits,
    workers: int,
    step: int,
) -> None:
    assume(step > CHECKPOINT_EVERY or not is_killed)  # before that, the run starts over
    with new_project(tmp_path, ways) as project:
        break_and_resume(project, workers, step, is_killed)


@pytest.mark.long
@pytest.mark.timeout(0)  # each wait has its own limit
@examples
@given(habits(later=("nothing",)), st.sampled_from(range(2, LAST_BREAK - 2 * BATCHES)))
@example(Habits("tensor", "model in memory", width=60_000), 26)  # too large for one answer
@example(Habits("item", "file", width=60_000), 26)
def test_any_script_goes_on_at_a_new_machine(
    tmp_path: Path, place: RendezvousAddress, ways: Habits, step: int
) -> None:
    with new_project(tmp_path, ways._replace(patience=EPOCHS)) as project:
        replace_machine(project, place, step)


def saved_models(folder: Path) -> dict[Path, bytes]:
    paths = [*folder.glob("best*"), *folder.glob("models/*")]
    return {each: each.read_bytes() for each in paths}


def check_no_better_model_is_lost(
    project: Project, before: dict[Path, bytes], true_rows: dict[int, str]
) -> None:
    """Check that a run has the best model of `true_rows`, or fails and has the files `before`."""
    if not project.run.faults:
        best = min(float(row.split(",")[2]) for row in true_rows.values())
        assert json.loads((project.folder / "result.json").read_text())["loss"] <= best + 1e-4
        return
    assert project.run.faults.keys() == {None}, project.describe()
    aside = project.run.files.script_files.rglob("best.before.bin")
    unmoved = [each.read_bytes() for each in aside]  # another program might have written these
    for path, content in before.items():
        assert content in (path.read_bytes(), *unmoved)


def crash_and_resume(project: Project, missing: str, step: int) -> None:
    """Let a script crash after `step`, and resume it with a past that is `missing` in this way."""
    script = (project.folder / "train.py").read_text()
    project.mark(f"crash-{step}")
    with chdir(project.folder):
        project.launch(script, 1, f"runtime.checkpoint_every={CHECKPOINT_EVERY}", may_die=[0])
        (project.folder / "marks" / f"crash-{step}").unlink()
        rows = rows_in(project.run.log(0))
        before = saved_models(project.folder)
        if missing == "edited script":
            project.write(script.replace(" loss = ", " loss =  "))
        project.resume()
    [goal, *_] = re.findall(r"catching up from step 0 to (\d+)", project.run.log(0))
    true_rows = {epoch: row for epoch, row in rows.items() if epoch * BATCHES < int(goal)}
    check_no_better_model_is_lost(project, before, true_rows)


def return_as_site(project: Project, place: RendezvousAddress, missing: str, step: int) -> None:
    """Kill a private site after `step`, and start it again. No peer may give it its past."""
    disks = [Project(Path(mkdtemp(dir=project.folder))) for _ in range(2)]
    every = CHECKPOINT_EVERY * 3 if missing == "site with an old checkpoint" else 1000
    words = "worker", "--rendezvous", str(place), "-n", "2", "--checkpoint-every", str(every)
    words += "--private", "-o", "run", str(project.folder / "train.py")
    try:
        disks[1].mark(f"stop-{step}")
        first = disks[0].start(*words)
        wait_until(disks[0].run.files.worker(0).path.exists, disks[0].describe)
        second = disks[1].start(*words)
        wait_for_break(disks[1], disks[1].run.files.worker(1).log, second)
        second.kill()
        (disks[1].folder / "marks" / f"stop-{step}").unlink()
        rows = rows_in(disks[1].run.log(1))
        before = saved_models(disks[1].folder)
        second = disks[1].start(*words)
        disks[0].check_exit(first, 0)
        wait_until(lambda: second.process.poll() is not None, disks[1].describe)
        assert second.process.returncode == bool(disks[1].run.faults)
    finally:
        for each in disks:
            each.close()
    if not before:  # what was only in memory is lost up to the checkpoint
        rows = {k: v for k, v in rows.items() if every > step or k * BATCHES < every}
    check_no_better_model_is_lost(disks[1], before, rows)


@pytest.mark.parametrize(
    ("best", "missing", "fault"),
    [
        ("file that is deleted first", "nothing", ""),
        ("file that a command deletes", "nothing", ""),
        ("private attribute", "nothing", ""),
        ("history in a tensor", "nothing", ""),
        ("file by a command", "edited script", "has changed best.pt, last.pt"),
        ("file by compiled code", "nothing", "has changed best.bin"),
        ("bytes in memory", "nothing", "keeps a copy of its model in `main.kept`"),
    ],
)
def test_a_resume_has_the_best_model_or_fails(
    tmp_path: Path, best: str, missing: str, fault: str
) -> None:
    with new_project(tmp_path, Habits(best=best, spoilt_epoch=7)) as project:
        crash_and_resume(project, missing, LAST_BREAK - 1)
        assert fault in project.run.faults[None] if fault else not project.run.faults


@pytest.mark.long
@pytest.mark.timeout(0)  # each wait has its own limit
@examples
@given(
    habits(later=("nothing",)),
    st.sampled_from([*BEST, *UNSEEN]),
    st.sampled_from(os.environ.get("DECENT_MISSING", ",".join(MISSING)).split(",")),
    st.sampled_from(range(CHECKPOINT_EVERY * 3 + 1, LAST_BREAK)),
)
def test_no_better_model_is_lost_whatever_is_missing(
    tmp_path: Path, place: RendezvousAddress, ways: Habits, best: str, missing: str, step: int
) -> None:
    test = "unrecorded" if missing == "large read" else ways.test
    ways = ways._replace(best=best, test=test, patience=EPOCHS, spoilt_epoch=step // BATCHES - 1)
    with new_project(tmp_path, ways) as project:
        if missing.startswith("site"):
            return_as_site(project, place, missing, step)
        else:
            crash_and_resume(project, missing, step)
        if missing == "nothing" and best in BEST:
            assert not project.run.faults


@pytest.mark.long
@pytest.mark.parametrize(
    ("lost", "options"),
    [([0, 1], []), ([0], []), ([0], ["--private"])],
    ids=["both", "one", "a site"],
)
def test_machines_go_on_in_a_later_training(
    tmp_path: Path, place: RendezvousAddress, lost: list[int], options: list[str]
) -> None:
    with new_project(tmp_path, Habits(later="new optimizer")) as project:
        disks = [Project(Path(mkdtemp(dir=project.folder))) for _ in range(2)]
        words = "worker", "--rendezvous", str(place), "-n", "2", "--checkpoint-every", "4"
        words += *options, "-o", "run", str(project.folder / "train.py")
        try:
            commands = []
            for me, disk in enumerate(disks):
                disk.mark("stop-26")
                commands.append(disk.start(*words))
                wait_until(disk.run.files.worker(me).path.exists, disk.describe)
            for me in range(2):
                wait_for_break(disks[me], disks[me].run.files.worker(me).log, commands[me])
            true_rows = rows_in(disks[0].run.log(0))
            for me in lost:
                commands[me].kill()
            for me in lost:
                commands[me] = disks[me].start(*words)
            log = disks[0].run.files.worker(0).log
            if 1 not in lost:  # which gives its model only between its steps
                wait_until(lambda: "waiting for the other" in log.read_text(), disks[0].describe)
                (disks[1].folder / "marks" / "stop-26").unlink()
            wait_until(lambda: "catching up" in log.read_text(), disks[0].describe)
            for me in lost:
                (disks[me].folder / "marks" / "stop-26").unlink()
            for disk, command in zip(disks, commands, strict=True):
                disk.check_exit(command, 0)
        finally:
            for disk in disks:
                disk.close()
        assert disks[0].run.summary["merged_among"] == [0, 1]
        check_past(project, disks[0].folder, {epoch: true_rows[epoch] for epoch in range(1, 5)})


TWO_FITS = """
import json, os, time, torch
from transformers import Trainer, TrainerCallback, TrainingArguments

class Network(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

class Break(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        is_break = args.output_dir == "second" and state.global_step == 9
        while is_break and os.path.exists("marks/stop"):
            print("has reached the break", flush=True)
            time.sleep(0.1)
        control.should_training_stop |= len(state.log_history) > 3 and args.output_dir == "first"

torch.manual_seed(0)
rows = [{"x": x, "labels": x[:1]} for x in torch.randn(320, 4)]
result = {}
for name in ("first", "second"):
    arguments = TrainingArguments(
        name, max_steps=60, learning_rate=0.05, logging_steps=10, disable_tqdm=True, use_cpu=True
    )
    trainer = Trainer(Network(4, 1), arguments, train_dataset=rows, callbacks=[Break()])
    trainer.train()
    logged = [each["loss"] for each in trainer.state.log_history if "loss" in each]
    result[name] = [logged, trainer.model.weight[0, 0].item()]
    print("said", json.dumps({name: result[name]}), flush=True)
"""


@pytest.mark.long
def test_a_trainer_passes_through_its_earlier_training(project: Project) -> None:
    project.write(TWO_FITS)
    project.mark("stop")
    command = project.start("launch", "-n", "2", "-o", "run", "train.py")
    wait_for_break(project, project.run.files.worker(0).log, command)
    command.press_ctrl_c()
    (project.folder / "marks" / "stop").unlink()
    project.check_exit(command, 130)
    project.check_exit(project.start("launch", "--resume", "run"), 0)
    before, after = project.run.said(0, "first")
    assert after == before
    [(losses, weight)] = project.run.said(0, "second")
    assert len(losses) == 6
    assert weight == pytest.approx(1, abs=0.1)
