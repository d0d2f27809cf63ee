"""Sites of unequal sizes save one model that knows all their classes, also after a fault."""

import pytest
import torch
from real.runs import Project, Run

pytestmark = pytest.mark.real
EPOCHS = 8
BATCHES = [3, 13]
PRIVATE = "work.data=private"

SITES = """
import json, os, signal, torch, decent
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
say = lambda **values: print("said", json.dumps(values))
fault = os.path.join(os.path.dirname(__file__), "marks", "fault")
me = int(os.environ["RANK"])
torch.manual_seed(0)
labels = torch.arange(1600) % 4
x = torch.randn(4, 16)[labels] + 0.7 * torch.randn(1600, 16)
own = (labels // 2 == me).nonzero()[: (40, 200)[me], 0]
data = TensorDataset(x[own], labels[own])
loader = DataLoader(data, 16, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.ReLU(), torch.nn.Linear(16, 4))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
steps = []
optimizer.register_step_post_hook(lambda *_: steps.append(1))

def learn(batch, is_last=True):
    cross_entropy(model(batch[0]), batch[1]).backward()
    if is_last:
        optimizer.step()
        optimizer.zero_grad()

def at_epoch(epoch):
    if me == 0 and epoch == 3 and os.path.exists(fault):
        os.remove(fault)
        os.kill(os.getpid(), signal.SIGKILL)
{loop}
say(state={{name: value.tolist() for name, value in model.state_dict().items()}}, steps=len(steps))
say(accuracy=(model(x).argmax(1) == labels).float().mean().item())
"""
LOOPS = {
    "plain": """
for epoch in range(8):
    at_epoch(epoch)
    for batch in loader:
        learn(batch)
""",
    "accumulating": """
for epoch in range(8):
    for number, batch in enumerate(loader, 1):
        learn(batch, is_last=number % 2 == 0 or number == len(loader))
""",
    "skipping the short batch": """
for epoch in range(8):
    for batch in loader:
        if len(batch[1]) == 16:
            learn(batch)
""",
    "Gossip": """
with decent.Gossip(model, optimizer) as gossip:
    for epoch in range(8):
        for batch in loader:
            learn(batch)
            gossip.step()
""",
    "Gossip with a plan": """
with decent.Gossip(model, optimizer, steps=8 * len(loader), samples=len(data)) as gossip:
    for step in gossip.range():
        at_epoch(step // len(loader))
        learn(data[torch.randint(len(data), (16,))])
        gossip.step()
""",
    "Trainer": """
from transformers import Trainer, TrainingArguments
class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = model
    def forward(self, x, labels):
        return {"loss": cross_entropy(self.layers(x), labels)}
arguments = TrainingArguments(
    "out", per_device_train_batch_size=16, num_train_epochs=8, save_strategy="no", report_to=[],
    disable_tqdm=True, lr_scheduler_type="constant",
)
rows = [{"x": row, "labels": label} for row, label in data]
Trainer(Classifier(), arguments, train_dataset=rows, optimizers=(optimizer, None)).train()
""",
    "Lightning": """
import lightning
class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = model
    def training_step(self, batch):
        return cross_entropy(self.layers(batch[0]), batch[1])
    def configure_optimizers(self):
        return optimizer
options = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
lightning.Trainer(max_epochs=8, **options).fit(Classifier(), loader)
""",
}
STEPS = {"accumulating": [2, 7], "skipping the short batch": [2, 12]}
"""in a pass, where that is not the number of batches"""


def check_one_good_model(run: Run) -> None:
    run.check_merged([0, 1])
    states = [run.said(site, "state")[-1] for site in (0, 1)]
    assert states[0] == states[1]
    for name, merged in run.merged.items():
        saved = torch.tensor(states[0][name.removeprefix("layers.")])
        torch.testing.assert_close(saved, merged, atol=1e-4, rtol=0)
    assert run.said(0, "accuracy")[-1] > 0.9


@pytest.mark.parametrize(
    "kind",
    [*(f"all, {loop}" for loop in LOOPS), "gossip, plain", "gossip, Gossip", "gossip, Trainer"]
    + [f"{method}, plain" for method in ("local-sgd", "diloco", "pairs")],
)
@pytest.mark.long(unless=["all, plain", "gossip, Gossip"])
def test_each_site_makes_all_its_steps_and_saves_the_common_model(
    project: Project, kind: str
) -> None:
    method, loop = kind.split(", ")
    often = ["schedule.every=4"] if method in ("local-sgd", "diloco") else []
    script = SITES.format(loop=LOOPS[loop])
    run = project.launch(script, 2, PRIVATE, f"averaging={method}", *often)
    check_one_good_model(run)
    expected = [EPOCHS * each for each in STEPS.get(loop, BATCHES)]
    assert [run.said(site, "steps")[-1] for site in (0, 1)] == expected
    assert [run.result_of(site)["own_steps"] for site in (0, 1)] == expected
    assert not run.summary["notices"]


@pytest.mark.parametrize("loop", ["plain", "Gossip"])
@pytest.mark.long
def test_a_site_with_more_epochs_does_not_train_on_alone(project: Project, loop: str) -> None:
    script = SITES.format(loop=LOOPS[loop].replace("range(8)", "range(8 + 40 * me)"))
    run = project.launch(script, 2, PRIVATE)
    run.check_merged([0, 1])
    assert all(run.said(site, "accuracy")[-1] > 0.9 for site in (0, 1))
    assert any("another site has ended" in each for each in run.summary["notices"])


@pytest.mark.parametrize("method", ["all", "gossip"])
@pytest.mark.parametrize("loop", ["plain", "Gossip with a plan"])
@pytest.mark.long
def test_the_others_wait_for_a_site_that_restarts(project: Project, method: str, loop: str) -> None:
    project.mark("fault")
    settings = PRIVATE, f"averaging={method}", "runtime.restarts=1"
    run = project.launch(SITES.format(loop=LOOPS[loop]), 2, *settings, may_die=[0])
    assert len(run.summary["restarts"]) == 1
    check_one_good_model(run)


@pytest.mark.parametrize("loop", ["plain", "Gossip with a plan"])
@pytest.mark.long(unless=["plain"])
def test_a_run_fails_without_a_site_and_resumes_with_it(project: Project, loop: str) -> None:
    project.mark("fault")
    settings = PRIVATE, "runtime.restarts=0", "runtime.silent_s=1", "runtime.dead_s=3"
    run = project.launch(SITES.format(loop=LOOPS[loop]), 2, *settings, may_die=[0, 1])
    assert "worker 0 has ended, and without it the model would forget" in run.faults[1]
    assert not run.said(1, "steps")
    assert run.model_of(1)
    check_one_good_model(project.resume())
