"""The model, the logs and the output of a script stay the script's, whatever happens to the run."""

import sys
from pathlib import Path

import pytest
import torch
from real.runs import Project
from safetensors.torch import load_file

from attached.compare import Comparison
from attached.scripts import Habits
from attached.test_loops import AT_BATCH, PLAIN, changed, press_ctrl_c_at

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]
SAVING = 'if True:\n    save_file(plain.state_dict(), "model.tmp")'
TRAINER = Habits("transformers").script()
LIGHTNING = Habits("lightning").script()
LBFGS = """
second = torch.optim.LBFGS(model.parameters(), max_iter=5)
whole = toy.data.default_collate(toy.rows())
def closure():
    second.zero_grad()
    loss = (model.net(whole["x"]) - 2 * whole["labels"]).square().mean()
    loss.backward()
    return loss
for _ in range(3):
    second.step(closure)
"""
HALVED = "model.load_state_dict({name: each / 2 for name, each in model.state_dict().items()})\n"
ENDS = {
    "L-BFGS": changed(PLAIN, SAVING, LBFGS + SAVING),
    "other weights": changed(PLAIN, SAVING, HALVED + SAVING),
    "weights written in place": changed(PLAIN, SAVING, f"model.net.weight.data /= 2\n{SAVING}"),
    "other weights after a Trainer": changed(
        TRAINER, "trainer.save_model", f"{HALVED}trainer.save_model"
    ),
}


def distance(ours: dict[str, torch.Tensor], merged: dict[str, torch.Tensor]) -> float:
    vectors = [torch.cat([each[name].flatten() for name in merged]) for each in (ours, merged)]
    return float(torch.dist(*vectors) / vectors[1].norm())


@pytest.mark.long(unless=["weights written in place"])
@pytest.mark.parametrize("end", ENDS)
def test_the_summary_says_how_far_the_result_is_from_the_merged_model(
    project: Project, end: str
) -> None:
    both = Comparison(project, ENDS[end])
    run = both.run_together(2)
    run.check_merged([0, 1])
    true = distance(load_file(both.together.folder / "model.safetensors"), run.merged)
    assert true > 0.3
    assert run.summary["changed_after_merge"] == pytest.approx(true, rel=1e-4)
    assert run.summary["notices"] == []
    assert len({*both.together.noted("loss")}) == 1


@pytest.mark.long(unless=["plain"])
@pytest.mark.parametrize("script", [f"{PLAIN}model.half()", TRAINER], ids=["plain", "Trainer"])
def test_an_unchanged_result_gets_no_remark(project: Project, script: str) -> None:
    assert "changed_after_merge" not in Comparison(project, script).run_together(2).summary


CONSTRAINTS = {
    "clamp": ("weight.data.clamp_(max=0.5)", "weight.max() == 0.5"),
    "mask": ("weight.data = weight.data * torch.tensor([1, 0, 1, 1])", "weight[0, 1] == 0"),
    "norm": ("weight.detach().div_(weight.norm().item())", "(weight.norm() - 1).abs() < 1e-6"),
}
NOTED = "\ntoy.note(weights=model.net.weight.tolist())"


def constrained(habits: Habits, write: str) -> str:
    start = "weight = model.net.weight\nloader ="
    script = changed(habits.script(), "loader = toy", f"{start} toy") + NOTED
    if habits.framework == "plain":
        return changed(script, "optimizer.step()", f"optimizer.step(); {write}")
    if habits.framework == "transformers":
        return changed(script, "toy.note(same=[state.g", f"{write}; toy.note(same=[state.g")
    hook = "def optimizer_step(self, *given):\n        super().optimizer_step(*given)\n"
    return changed(script, "def prepare_data", f"{hook}        {write}\n\n    def prepare_data")


@pytest.mark.long(unless=["habits1-norm-all", "habits3-mask-all"])
@pytest.mark.parametrize(
    ("habits", "constraint", "averaging"),
    [
        (Habits(), "clamp", "all"),
        (Habits(size=4, accumulated=4), "norm", "all"),
        (Habits(size=4, limit=50), "mask", "gossip"),
        (Habits(limit=27), "mask", "all"),
        (Habits(limit=27), "clamp", "gossip"),
        (Habits("transformers", limit=27), "mask", "all"),
        (Habits("lightning"), "clamp", "all"),
    ],
)
def test_constrained_weights_are_the_same_everywhere(
    project: Project, habits: Habits, constraint: str, averaging: str
) -> None:
    write, check = CONSTRAINTS[constraint]
    both = Comparison(project, constrained(habits, write))
    run = both.run_together(2, f"averaging={averaging}")
    run.check_merged([0, 1])
    first, second = both.together.noted("weights")
    assert first == second
    assert "replaced its weights" not in run.log(0) + run.log(1)
    saved = load_file(both.together.folder / "model.safetensors")["net.weight"]
    assert saved.tolist() == first
    assert eval(check, {"weight": saved})
    assert run.summary["notices"] == []


def test_weights_that_are_normalised_at_an_unexpected_end_stay_so(project: Project) -> None:
    write, check = CONSTRAINTS["norm"]
    both = Comparison(project, constrained(Habits(limit=27), write))
    [notice] = both.run_together(2).summary["notices"]
    assert "saved a worker's own model" in notice
    assert all(eval(check, {"weight": torch.tensor(w)}) for w in both.together.noted("weights"))


LOGS = """
import csv, logging, os, shutil
def write(name, mode, row):
    with open(name, mode) as file:
        print(row, file=file)
write("reopened.csv", "w", "header")
write("appended.csv", "a", "header")
if os.path.exists("removed.csv"):
    os.remove("removed.csv")
write("removed.csv", "x", "header")
shutil.rmtree("logs", ignore_errors=True)
os.mkdir("logs")
write("logs/in a new folder.csv", "w", "header")
table = csv.writer(open("kept open.csv", "w", newline=""))
table.writerow(["header"])
logger = logging.getLogger("rows")
logger.addHandler(logging.FileHandler("logging.txt"))
logger.addHandler(logging.FileHandler("opened late.txt", "w", delay=True))
write("process.txt", "w", os.getpid())
is_resumed = os.path.exists(os.environ["NOTES"] + "/../marked")

def log(epoch):
    row = f"{epoch} {not is_resumed or step >= 37}"  # false in the steps that are repeated
    for name in ("reopened.csv", "appended.csv", "removed.csv", "logs/in a new folder.csv"):
        write(name, "a", row)
    table.writerow([row])
    logger.error(row)
"""
LOGGING = LOGS + changed(
    PLAIN,
    *("range(3)", "range(4)", "or 3 *", "or 4 *", "    model.eval()", "    log(epoch)"),
    *('os.makedirs(f"out/step-{step}")', 'os.makedirs(f"out/step-{step}", exist_ok=True)'),
)


def rows_of_logs(folder: Path) -> dict[str, list[str]]:
    logs = [*folder.rglob("*.csv"), *folder.glob("*.txt")]
    return {each.name: each.read_text().splitlines() for each in logs if each.stem != "process"}


def test_a_resumed_script_keeps_each_row_of_its_logs(project: Project) -> None:
    both = Comparison(project, press_ctrl_c_at(37) + LOGGING, sys.executable)  # which flushes
    both.run_alone()
    process = both.together.folder / "process.txt"
    earlier = []
    both.stop_and_resume(2, lambda: earlier.append(process.read_text()))
    assert len(rows_of_logs(both.alone.folder)) == 7
    assert rows_of_logs(both.together.folder) == rows_of_logs(both.alone.folder)
    assert [process.read_text()] != earlier


@pytest.mark.long
def test_logs_survive_a_resumed_script_that_fails_before_its_first_step(project: Project) -> None:
    failing = changed(LOGGING, "def log(", "if os.path.exists('fail'):\n    os._exit(1)\ndef log(")
    both = Comparison(project, press_ctrl_c_at(37) + failing)
    with pytest.raises(KeyboardInterrupt):
        both.run_together(2)
    before = rows_of_logs(both.together.folder)
    assert before["reopened.csv"] == ["header", "0 True", "1 True"]
    (both.together.folder / "fail").touch()
    with both.together.entered():
        assert project.carry_out(resume=project.run.folder, may_die=[0, 1]).faults
    assert rows_of_logs(both.together.folder) == before


def test_the_output_goes_on_when_the_first_worker_dies(project: Project) -> None:
    dying = AT_BATCH.format(number=20, action="os._exit(1)").replace("ME == 1", "ME == 0")
    script = dying + changed(PLAIN, "    model.eval()", "    print(f'<epoch {epoch}>')") + LBFGS
    both = Comparison(project, script)
    project.write(script)
    with both.together.entered():
        command = project.start("launch", "-n", "2", "-o", "run", "train.py")
        project.check_exit(command, 1)
    before_summary, _ = command.output.split("train.py ·")
    assert [before_summary.count(f"<epoch {epoch}>") for epoch in range(3)] == [1, 1, 1]
    assert "the output of worker 1 follows" in command.output
    assert "The script has changed them since, by about" in command.output


def test_another_trainer_prints_the_logs_when_the_first_worker_dies(project: Project) -> None:
    dying = AT_BATCH.format(number=20, action="os._exit(1)").replace("ME == 1", "ME == 0")
    run = Comparison(project, dying + TRAINER).run_together(2, may_die=[0])
    assert [run.log(me).count("'eval_loss'") for me in (0, 1)] == [1, 2]


STOPPING = {
    "transformers": changed(
        TRAINER,
        'toy.note(same=["tested", state.global_step])',
        "control.should_training_stop = True",
    ),
    "lightning": changed(
        LIGHTNING,
        'toy.note(same=len(batch["i"]))',
        "self.trainer.should_stop = self.global_step > 0",
    ),
}


@pytest.mark.long(unless=["transformers"])
@pytest.mark.parametrize("framework", STOPPING)
def test_early_stopping_is_no_warning(project: Project, framework: str) -> None:
    run = Comparison(project, STOPPING[framework]).run_together(2)
    run.check_merged([0, 1])
    assert (run.result_of(0)["steps"], run.result_of(0)["planned"]) == (15, 45)
    assert run.summary["notices"] == []
