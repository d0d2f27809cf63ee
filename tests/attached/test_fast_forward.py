"""A second machine joins a run that has a past. Each script has a folder `OUT` as its disk."""

from pathlib import Path

import pytest
import torch
from real.runs import Project, Run

from decent.launcher.rendezvous import RendezvousAddress

pytestmark = pytest.mark.real
PAST = 200
COMMON = f"""
import json, sys, time, torch
from pathlib import Path
from torch import nn
from torch.utils.data import DataLoader

me = sys.modules["decent.runtime.world"].here().me
OUT = Path(f"disk-{{me}}")
OUT.mkdir(exist_ok=True)
LAST = Path("marks/last")
torch.manual_seed(0)
_counts = {{"loaded": 0, "computed": 0}}  # of this process; decent replays no private name

class Rows(torch.utils.data.Dataset):
    def __init__(self, count):
        self.x = torch.randn(count, 1, 8) + 1
    def __len__(self):
        return len(self.x)
    def __getitem__(self, row):
        _counts["loaded"] += 1
        return {{"x": self.x[row], "labels": self.x[row, 0, :1]}}

class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(1)
        self.last = nn.Linear(8, 1)
    def forward(self, x, labels):
        _counts["computed"] += 1
        y = self.last(self.norm(x).flatten(1))
        return {{"loss": (y - labels).square().mean(), "logits": y}}

train_data, test_data, model = Rows(320), Rows(64), Network()
optimizer = torch.optim.Adam(model.parameters(), 0.01)

def say(**values):
    print("said", json.dumps(values), flush=True)

def is_last(step):
    '''Go on until the newcomer has trained, and for some epochs more.'''
    if step == {PAST} and not me:
        Path("marks/old").touch()
    if me and optimizer.state and not LAST.exists():
        say(arrived=step, **_counts)
        LAST.write_text(str(step // 10 * 10 + 60))
    if step > {PAST} and optimizer.state:
        time.sleep(0.1)
    return LAST.exists() and step >= float(LAST.read_text() or "inf")
"""
LOOP = """
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.95, patience=2)
loaders = DataLoader(train_data, 32, shuffle=True), DataLoader(test_data, 32)
opened = open(OUT / "opened.csv", "w")
print("step,loss", file=opened, flush=True)
step, has_ended = 0, False
while not has_ended:
    model.train()
    for batch in loaders[0]:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        step += 1
        has_ended = is_last(step)
    model.eval()
    with torch.no_grad():
        loss = sum(model(**batch)["loss"].item() for batch in loaders[1])
    scheduler.step(loss)
    say(epoch=[step, optimizer.param_groups[0]["lr"], scheduler.last_epoch, loss])
    with open(OUT / "log.csv", "a") as log:
        print(step, loss, sep=",", file=log)
    print(step, loss, sep=",", file=opened, flush=True)
    if step == 50:
        torch.save(me, OUT / "best.pt")
        torch.save(Path(), OUT / "object.pt")
    if me and step == LAST_STEP:
        break
torch.save(model.state_dict(), OUT / "final.pt")
"""
# The metric is best after five epochs.
TRAINER = """
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

class End(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= is_last(state.global_step)

stopping = EarlyStoppingCallback(10**4)
arguments = TrainingArguments(
    OUT, max_steps=10**5, per_device_train_batch_size=32, per_device_eval_batch_size=32,
    eval_strategy="steps", eval_steps=10, save_steps=10, save_total_limit=2, disable_tqdm=True,
    load_best_model_at_end=True, metric_for_best_model="off", greater_is_better=False, use_cpu=True,
)
trainer = Trainer(
    model, arguments, train_dataset=train_data, eval_dataset=test_data,
    compute_metrics=lambda _: {"off": abs(trainer.state.global_step - 50) + 1},
    callbacks=[End(), stopping], optimizers=(optimizer, None),
)
trainer.train()
tested = [each["step"] for each in trainer.state.log_history if "eval_off" in each]
best = Path(trainer.state.best_model_checkpoint).name
say(end=[tested, trainer.state.best_metric, stopping.early_stopping_patience_counter, best])
"""
LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = model
    def training_step(self, batch):
        return self.network(**batch)["loss"]
    def on_train_batch_end(self, *_):
        self.trainer.should_stop |= is_last(self.global_step)
    def validation_step(self, batch):
        self.log("off", abs(self.global_step - 50) + 1.0, batch_size=32)
    def configure_optimizers(self):
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "off"}}

scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.95, patience=2)
stopping, saving = EarlyStopping("off", patience=10**4), ModelCheckpoint(OUT, monitor="off")
trainer = lightning.Trainer(
    max_epochs=10**4, callbacks=[stopping, saving], logger=False, enable_progress_bar=False
)
trainer.fit(Module(), DataLoader(train_data, 32), DataLoader(test_data, 32))
assert Path(saving.best_model_path).exists()
say(end=[optimizer.param_groups[0]["lr"], float(saving.best_model_score), stopping.wait_count])
"""


def join(project: Project, place: RendezvousAddress, script: str, code: int = 0) -> list[Run]:
    """Return the runs of both machines. The newcomer's has this exit `code`."""
    project.write(COMMON + script)
    words = "worker", "--rendezvous", str(place), "--averaging", "gossip", "-o"
    first = project.start(*words, "host-0", "train.py")
    project.wait_for_marks(["old"], first)
    second = project.start(*words, "host-1", "train.py")
    project.check_exit(second, code)
    if code:
        (project.folder / "marks" / "last").write_text("0")
    project.check_exit(first, 0)
    return [Run(project.folder / f"host-{me}") for me in range(2)]


def steps_in(log: Path) -> list[int]:
    return [int(row.split(",")[0]) for row in log.read_text().split() if row != "step,loss"]


def test_a_plain_loop_gets_the_past_of_the_run(project: Project, place: RendezvousAddress) -> None:
    disk = project.folder / "disk-1"
    disk.mkdir()
    torch.save("an earlier one", disk / "best.pt")
    first, second = join(project, place, "LAST_STEP = -1" + LOOP)
    (arrived,) = second.said(1, "arrived")
    assert second.said(1, "loaded")[0] < 3 * arrived  # all of them would be 38 for each step
    assert second.said(1, "computed")[0] < arrived / 2

    theirs = {row[0]: row for row in first.said(0, "epoch")}
    later = [row for row in second.said(1, "epoch") if row[0] > arrived]
    assert len(later) >= 5
    for step, rate, tests, _ in later:
        assert rate == pytest.approx(theirs[step][1], rel=0.06)  # one cut may differ
        assert tests == step // 10
    assert later[-1][3] < 0.1 * theirs[10][3]

    assert torch.load(disk / "best.pt") == 0
    [notice] = [each for each in second.summary["notices"] if "could not be fetched" in each]
    assert notice.startswith("object.pt was saved while worker 1 was not in the run")
    assert second.said(1, "epoch")[5][3] == theirs[60][3]
    assert (disk / "opened.csv").read_text().startswith("step,loss\n")
    for log in ("log.csv", "opened.csv"):
        assert steps_in(disk / log) == [*range(10, later[-1][0] + 1, 10)]
    saved = torch.load(disk / "final.pt")
    assert saved["norm.num_batches_tracked"] >= PAST


@pytest.mark.long
def test_a_loop_that_stops_while_it_fast_forwards_fails_alone(
    project: Project, place: RendezvousAddress
) -> None:
    first, second = join(project, place, "LAST_STEP = 40" + LOOP, code=1)
    assert "early stopping may have ended it" in second.faults[1]
    assert not (project.folder / "disk-1" / "final.pt").exists()
    assert first.said(0, "epoch")[-1][0] > PAST


@pytest.mark.long(unless=["HF"])
@pytest.mark.parametrize(
    ("script", "best"),
    [(TRAINER, "*-50/model.safetensors"), (LIGHTNING, "*step=50.ckpt")],
    ids=["HF", "PL"],
)
def test_a_trainer_takes_over_its_history_and_its_best_model(
    project: Project, place: RendezvousAddress, script: str, best: str
) -> None:
    first, second = join(project, place, script)
    assert second.said(1, "end") == first.said(0, "end")
    assert second.said(1, "end")[0][1] == 1
    [theirs], [own] = (project.folder.glob(f"disk-{me}/{best}") for me in range(2))
    assert own.read_bytes() == theirs.read_bytes()
    assert not [each for each in second.summary["notices"] if "was not in the run" in each]
