"""A plain loop reports its quality with `decent.log`, and its schedule knows its progress."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from real.runs import Project, Run
from torch.optim import lr_scheduler as lr

import decent
from decent.config import Config
from decent.inputs.script import Script
from decent.launcher.sites.private import result_for_others
from decent.observe.curves import read_curves
from decent.process.attaching import names_used_with_decent
from decent.runtime.training_process.schedulers import total_advances
from decent.runtime.world import World

SCRIPT = """
import os, time, torch, decent
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset
rank = int(os.environ["RANK"])
torch.manual_seed(0)
x = torch.randn(ROWS, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 16, shuffle=True)
model = torch.nn.Linear(4, 1)

def test():
    model.eval()
    decent.log(weight=model.weight.sum(), site=SITE)
    model.train()

def train():
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    SCHEDULER
    for epoch in range(3):
        for x, y in loader:
            loss = (model(x) - y).square().mean()
            decent.log(before=loss.item())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            decent.log(after=loss)
            AFTER_STEP
        decent.log(of_epoch=loss)
        test()
        AFTER_EPOCH

test()
train()
END
"""
PARTS = {"ROWS": "320", "SITE": "0"} | dict.fromkeys(
    ["SCHEDULER", "AFTER_STEP", "AFTER_EPOCH", "END"], "pass"
)
SITES = {"ROWS": "160 * (rank + 1)", "SITE": "3 * rank"}
PRIVATE = "work.data=private"


def script(**parts: str) -> str:
    text = SCRIPT
    for name, code in (PARTS | parts).items():
        text = text.replace(name, code)
    return text


def curves(run: Run, worker: int = 0) -> dict[str, list[float]]:
    return {each.measure: each.steps for each in read_curves(run.folder) if each.worker == worker}


def check_merged_metrics(run: Run, steps: list[int], worker: int = 0) -> None:
    assert not run.faults
    found = curves(run, worker)
    assert {name for name in found if name.startswith("merged_")} == {
        "merged_weight",
        "merged_site",
    }
    assert found["merged_weight"] == steps
    assert found["local_after"] == [*range(1, steps[-1] + 1)]
    assert run.summary["merged"].keys() == {"weight", "site"}
    assert run.summary["merged"]["weight"] == pytest.approx(float(run.merged["weight"].sum()), 1e-3)


def test_outside_a_run_it_does_nothing_and_imports_nothing() -> None:
    code = (
        "import sys, decent; decent.log(accuracy=object());"
        "assert not {'torch', 'numpy', 'zmq', 'msgspec'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_package_has_all_names_that_it_lists() -> None:
    assert all(getattr(decent, name) for name in decent.__all__)
    assert {*dir(decent)} == {*decent.__all__, "__version__"}


@pytest.mark.parametrize(
    ("code", "counts"),
    [
        ("import decent\ndecent.log(a=1)", False),
        ("import decent as d\ndef f(): d.log(a=1)", False),
        ("from decent import log as note\nnote(a=1)", False),
        ("import decent\ndecent.log(a=decent.world().me)", True),
        ("import decent as d\nd.Gossip()", True),
        ("from decent import log, world", True),
        ("from decent import *", True),
        ("import decent.integrations.transformers", True),
    ],
)
def test_an_import_for_log_does_not_give_other_names_a_meaning(
    tmp_path: Path, code: str, counts: bool
) -> None:
    file = tmp_path / "train.py"
    file.write_text(f"{code}\nworld = Gossip = 1\n")
    world = World(config=Config().running(Script(file=str(file))))
    assert bool(names_used_with_decent(world)) == counts


@pytest.mark.real
@pytest.mark.long(unless=["all"])
@pytest.mark.parametrize("averaging", ["all", "gossip", "once", "local-sgd", "diloco"])
def test_tests_are_of_the_merged_model_and_training_losses_are_not(
    project: Project, averaging: str
) -> None:
    run = project.launch(script(), 2, f"averaging={averaging}")
    check_merged_metrics(run, [0, 20, 40, 60])
    assert run.summary["workers"][0]["initial"]["weight"] != run.summary["merged"]["weight"]


@pytest.mark.real
@pytest.mark.long(unless=["once"])
@pytest.mark.parametrize("averaging", ["all", "gossip", "once", "local-sgd", "diloco"])
def test_sites_get_the_mean_of_their_tests(project: Project, averaging: str) -> None:
    run = project.launch(script(**SITES), 2, f"averaging={averaging}", PRIVATE)
    check_merged_metrics(run, [0, 10, 20, 30])
    check_merged_metrics(run, [0, 20, 40, 60], worker=1)
    assert run.summary["merged"]["site"] == pytest.approx(2)


@pytest.mark.real
@pytest.mark.long
def test_the_baseline_has_the_same_metrics(project: Project) -> None:
    run = project.launch(script(**SITES), 2, PRIVATE, compare=True)
    alone = run.summary["compare"]["sites"]
    assert [alone[me]["site"] for me in "01"] == [0, 3]


@pytest.mark.real
@pytest.mark.long
def test_the_last_of_several_trainings_counts(project: Project) -> None:
    check_merged_metrics(project.launch(script(END="train()"), 2), [20, 40, 60])


@pytest.mark.real
@pytest.mark.long(unless=["1"])
@pytest.mark.parametrize("workers", [1, 2])
def test_each_row_is_there_once_after_a_resume(project: Project, workers: int) -> None:
    mark = project.folder / "marks" / "resumed"
    text = script(
        **BY_STEP, AFTER_EPOCH=f"if epoch == 1 and not os.path.exists('{mark}'): os._exit(1)"
    )
    settings = "runtime.checkpoint_every=10", "averaging=once", "schedule.intensity=late"
    assert project.launch(text, workers, *settings, may_die=[0, 1]).faults
    project.mark("resumed")
    check_merged_metrics(project.resume(), [0, 20, 40, 60])


@pytest.mark.real
@pytest.mark.long
def test_other_weights_and_earlier_steps_do_not_pass_for_the_merged_model(project: Project) -> None:
    halved = "model.load_state_dict({k: v / 2 for k, v in model.state_dict().items()})"
    text = script(AFTER_EPOCH="if epoch == 1: model.eval(); decent.log(early=1); model.train()",
                  END=f"{halved}; model.eval(); decent.log(halved=1)")  # fmt: skip
    run = project.launch(text, 2)
    assert run.summary["merged"].keys() == {"weight", "site", "early"}
    [notice] = [each for each in run.summary["notices"] if "had no part" not in each]
    assert "early was last logged at step 40 of 60" in notice


@pytest.mark.real
@pytest.mark.long
def test_under_opacus_other_sites_get_no_value(project: Project) -> None:
    noised = (
        "from opacus import GradSampleModule, optimizers; GradSampleModule(model); "
        "optimizer = optimizers.DPOptimizer("
        "optimizer, noise_multiplier=1, max_grad_norm=1, expected_batch_size=16)"
    )
    run = project.launch(script(SCHEDULER=noised, SITE="123.456"), 2)
    assert run.summary["merged"]["site"] == pytest.approx(123.456)
    result = (run.folder / "workers" / "0" / "result.json").read_text()
    assert "123.456" in result
    assert "123.456" not in result_for_others(result, is_private=False)


WITH_GOSSIP = """
import gc, torch, weakref, decent
def train():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    decent.log(weight=model.weight.sum())
    with decent.Gossip(model, optimizer, steps=20) as gossip:
        for step in range(1, 21):
            model(torch.ones(4)).square().backward()
            optimizer.step()
            optimizer.zero_grad()
            gossip.step()
            decent.log(own=step)
            if step == 10:
                with gossip.averaged():
                    decent.log(weight=model.weight.sum())
    return model.weight.sum().item(), weakref.ref(model.weight)
weight, parameter = train()
gc.collect()
decent.log(weight=weight, is_freed=parameter() is None)
"""


@pytest.mark.real
def test_it_works_with_a_gossip_and_does_not_keep_its_model(project: Project) -> None:
    run = project.launch(WITH_GOSSIP, 2)
    weight = pytest.approx(float(run.merged["weight"].sum()), 1e-4)
    assert run.summary["merged"] == {"weight": weight, "is_freed": True}
    assert curves(run)["merged_weight"] == [10, 20]
    assert "merged_own" not in curves(run)
    assert not any("last logged" in each for each in run.summary["notices"])


TRAINER = """
import torch, decent, transformers as tf
torch.manual_seed(0)
class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}
rows = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(320, 4)]
model = Model(4, 1)
class Logging(tf.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        decent.log(after=state.global_step)
    def on_evaluate(self, *_, **__):
        decent.log(weight=model.weight.sum(), site=0)
args = tf.TrainingArguments("out", per_device_train_batch_size=16, eval_strategy="epoch",
                            save_strategy="no", report_to=[], learning_rate=0.01)
tf.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:8], callbacks=[Logging]).train()
"""
LIGHTNING = """
import torch, decent, lightning as L
torch.manual_seed(0)
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))
    def training_step(self, x):
        loss = (x @ self.weight - x.sum(1)).square().mean()
        decent.log(before=loss)
        return loss
    def on_train_batch_end(self, *_):
        decent.log(after=self.global_step)
    def validation_step(self, x):
        pass
    def on_validation_epoch_end(self):
        decent.log(weight=self.weight.sum(), site=0)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.02)
loaders = [torch.utils.data.DataLoader(torch.randn(rows, 4), 16) for rows in (320, 16)]
trainer = L.Trainer(max_epochs=3, logger=False, enable_checkpointing=False, num_sanity_val_steps=0)
trainer.fit(Model(), *loaders)
"""


@pytest.mark.real
@pytest.mark.long
@pytest.mark.parametrize("text", [TRAINER, LIGHTNING], ids=["transformers", "lightning"])
def test_it_works_in_a_framework(project: Project, text: str) -> None:
    run = project.launch(text, 2, "averaging=gossip")
    found = curves(run)
    assert found["merged_weight"] == [20, 40, 60]
    assert not {"merged_before", "merged_after"} & found.keys()
    assert run.summary["merged"]["weight"] == pytest.approx(float(run.merged["weight"].sum()), 1e-3)


@pytest.mark.real
@pytest.mark.long
def test_a_worker_that_joins_again_logs_nothing_for_the_steps_that_it_passes(
    project: Project,
) -> None:
    is_first = f"'dies' not in open('{project.run.folder}/workers/1/log.txt').read()"
    text = script(
        ROWS="1600",
        AFTER_STEP="time.sleep(0.04)",
        AFTER_EPOCH=f"if rank == 1 and {is_first}: print('dies', flush=True); os._exit(1)",
    )
    run = project.launch(text, 2, "runtime.restarts=1", may_die=[1])
    assert curves(run)["merged_weight"] == [0, 100, 200, 300]
    for steps in curves(run, 1).values():
        assert steps == sorted({*steps})


# schedules

SCHEDULE = """
import json
def noting(view):
    with open(f"{NOTES}/{view.worker}.jsonl", "a", buffering=1) as notes:
        assert view.progress == 0
        for time in range(5, 1000, 5):
            yield time, None
            print(json.dumps([int(view.time), view.progress]), file=notes)
            yield time, view.draw_peer()
"""
BY_STEP = {
    "SCHEDULER": "decay = lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader))",
    "AFTER_STEP": "decay.step(); time.sleep(0.01)",
}
BY_EPOCH = {
    "SCHEDULER": "decay = lr_scheduler.CosineAnnealingLR(optimizer, 3)",
    "AFTER_STEP": "time.sleep(0.01)",
    "AFTER_EPOCH": "decay.step()",
}
LENGTHS = {
    "by step": (BY_STEP, []),
    "by epoch": (BY_EPOCH, []),
    "sites": (BY_STEP | SITES, [PRIVATE]),
    "sites by epoch": (BY_EPOCH | SITES, [PRIVATE]),
    "given": ({"AFTER_STEP": "time.sleep(0.01)"}, ["steps=60"]),
    "given for sites": (SITES, [PRIVATE, "steps=60"]),
}


@pytest.mark.real
@pytest.mark.long(unless=["sites"])
@pytest.mark.parametrize("case", LENGTHS)
def test_a_schedule_sees_the_progress_of_a_plain_loop(project: Project, case: str) -> None:
    parts, settings = LENGTHS[case]
    file = project.folder / "noting.py"
    file.write_text(f"NOTES = {str(project.folder)!r}\n{SCHEDULE}")
    text = script(**parts)
    run = project.launch(text, 2, "averaging=gossip", f"schedule={file}:noting", *settings)
    assert not run.faults
    assert [each["steps"] for each in run.summary["workers"]] == [30 if "ROWS" in parts else 60, 60]
    assert not any("steps" in each and "plan" in each for each in run.summary["notices"])
    for worker in (0, 1):
        lines = (project.folder / f"{worker}.jsonl").read_text().splitlines()
        times, progress = zip(*map(json.loads, lines), strict=True)
        assert progress[-1] > 0.5
        if PRIVATE in settings:  # otherwise a worker may have skipped steps
            assert progress == pytest.approx([time / 60 for time in times], abs=0.04)


@pytest.mark.real
def test_a_late_schedule_asks_for_the_steps_if_nothing_shows_them(project: Project) -> None:
    text = script(AFTER_STEP="time.sleep(0.01)")
    project.write(text)
    command = project.start(
        "launch", "-n", "2", "--averaging", "once", "--set", "schedule.intensity=late", "train.py"
    )
    project.check_exit(command, 1)
    output = " ".join((project.folder / "command-0.txt").read_text().split())
    assert "Add --set steps=N" in output
    assert "Traceback" not in output


@pytest.mark.real
@pytest.mark.long
def test_a_scheduler_of_another_length_is_named(project: Project) -> None:
    text = script(SCHEDULER="decay = lr_scheduler.CosineAnnealingLR(optimizer, 9)")
    run = project.launch(text, 2, "averaging=once", "schedule.intensity=late")
    assert not run.faults
    assert any("expected 180 steps" in each for each in run.summary["notices"])


def test_the_length_is_that_of_the_decay() -> None:

    sgd = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1, momentum=0.9)
    known = [
        lr.CosineAnnealingLR(sgd, 50),
        lr.OneCycleLR(sgd, 0.1, epochs=5, steps_per_epoch=10),
        lr.PolynomialLR(sgd, 50),
        lr.LinearLR(sgd, 1, 0, 50),
        lr.SequentialLR(sgd, [lr.LinearLR(sgd), lr.CosineAnnealingLR(sgd, 45)], [5]),
        lr.ChainedScheduler([lr.LinearLR(sgd), lr.CosineAnnealingLR(sgd, 50)]),
        lr.LambdaLR(sgd, partial(lambda step, num_training_steps: 1, num_training_steps=50)),
    ]
    unknown = [
        lr.LinearLR(sgd),
        lr.StepLR(sgd, 10),
        lr.CosineAnnealingWarmRestarts(sgd, 10),
        lr.LambdaLR(sgd, lambda step: 1),
        lr.SequentialLR(sgd, [lr.LinearLR(sgd), lr.ExponentialLR(sgd, 0.9)], [5]),
    ]
    assert {*map(total_advances, known)} == {50}
    assert {*map(total_advances, unknown)} == {0}
