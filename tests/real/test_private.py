"""Runs of sites: what is refused before the first step, and what a healthy one says."""

from contextlib import closing

import pytest

from decent.errors import ModelError, TaskError
from decent.launcher.rendezvous import RendezvousAddress
from decent.observe.console import make_console
from decent.observe.result_tables import render_results
from decent.transport.rendezvous_server import RendezvousServer
from real.runs import Command, Project, Run, wait_until

pytestmark = pytest.mark.real

START = """
import os, torch
from torch.utils.data import DataLoader, TensorDataset

me = int(os.environ["RANK"])
torch.manual_seed(me)
data = TensorDataset(torch.randn({samples}[me], 4))
data.classes = {classes}[me].split()
model = torch.nn.Linear(4, len(data.classes))
optimizer = torch.optim.SGD(model.parameters(), 0.01)

def step(x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
LOOPS = {
    "plain": """
for epoch in range(3):
    for (x,) in DataLoader(data, 8, shuffle=True, drop_last=True):
        step(x)
""",
    "mean loss": """
loader = DataLoader(data, 8, drop_last=True)
for (x,) in loader:
    step(x)
print(1 / len(loader))
""",
    "endless": """
def batches(loader):
    while True:
        yield from loader

for _, (x,) in zip(range(20), batches(DataLoader(data, 8, shuffle=True, drop_last=True))):
    step(x)
""",
    "Gossip": """
import decent

with decent.Gossip(model, optimizer) as gossip:
    for (x,) in DataLoader(data, 8, shuffle=True, drop_last=True):
        step(x)
        gossip.step()
    gossip.merge()
    gossip.log(score=10.0 * me)
""",
    "Trainer": """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

arguments = TrainingArguments(
    "out", per_device_train_batch_size=8, dataloader_drop_last=True, save_strategy="no",
    report_to=[], remove_unused_columns=False,
)
collate = lambda rows: {"x": torch.stack([x for (x,) in rows])}
Trainer(Model(4, 2), arguments, collate, data).train()
""",
    "Lightning": """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.inner = model

    def training_step(self, batch):
        return self.inner(batch[0]).square().mean()

    def configure_optimizers(self):
        return optimizer

trainer = lightning.Trainer(max_epochs=3, logger=False, enable_checkpointing=False)
trainer.fit(Model(), DataLoader(data, 8, shuffle=True, drop_last=True))
""",
}
EQUAL = "cat dog", "cat dog"
UNEQUAL = "cat dog fox", "cat fox"
DIFFER = "the sites' classes differ: number 1 is 'dog' at worker 0, but 'fox' at worker 1"
TOO_FEW = "worker 1 has no batch to train on: drop_last leaves nothing of its 5 samples"
EMPTY = "worker 1 has no batch to train on: its data set is empty"


def script(loop: str, samples: tuple[int, ...], classes: tuple[str, ...] = EQUAL) -> str:
    if loop in ("Trainer", "Lightning"):
        pytest.importorskip({"Trainer": "transformers", "Lightning": "lightning"}[loop])
    return START.format(samples=samples, classes=classes) + LOOPS[loop]


@pytest.mark.long(unless=["plain"])
@pytest.mark.parametrize("loop", ["plain", "Gossip", "Trainer", "Lightning"])
def test_other_classes_are_refused_before_the_first_step(project: Project, loop: str) -> None:
    with pytest.raises(ModelError, match=DIFFER):
        project.launch(script(loop, (80, 80), UNEQUAL), 2, private=True, may_die=[0, 1])
    assert not any(each["step"] for each in project.statuses)


@pytest.mark.long(unless=["plain-5"])
@pytest.mark.parametrize(
    ("loop", "samples"), [*((loop, 5) for loop in LOOPS), ("plain", 0), ("Trainer", 0)]
)
def test_a_site_without_a_batch_is_named(project: Project, loop: str, samples: int) -> None:
    with pytest.raises(TaskError, match=TOO_FEW if samples else EMPTY):
        project.launch(script(loop, (80, samples)), 2, private=True, may_die=[1])


@pytest.mark.long(unless=["plain"])
@pytest.mark.parametrize("loop", ["plain", "Gossip", "Trainer", "Lightning"])
def test_a_healthy_run_has_no_warning_and_no_word_on_speed(project: Project, loop: str) -> None:
    run = project.launch(script(loop, (240, 80)), 2, private=True)
    run.check_merged([0, 1])
    assert not run.summary["notices"]
    console = make_console(width=200)
    with console.capture() as shown:
        console.print(render_results(run.summary))
    for text in (shown.get(), run.log(0), run.log(1)):
        assert not any(word in text for word in ("divide", "as fast as", "no gain"))
    if loop == "Gossip":
        assert run.summary["merged"] == {"score": 2.5}
        assert "mean of all sites" in shown.get()


@pytest.mark.long
@pytest.mark.parametrize(
    ("samples", "classes", "error"),
    [((80, 80), UNEQUAL, "the sites' classes differ: number 1 is"), ((80, 5), EQUAL, TOO_FEW)],
    ids=["classes", "batch"],
)
def test_invited_sites_all_end_with_the_same_error(
    project: Project,
    place: RendezvousAddress,
    samples: tuple[int, int],
    classes: tuple[str, str],
    error: str,
) -> None:
    project.write(script("plain", samples, classes))
    invitation = Run(project.folder / "a").files.invitation
    with closing(RendezvousServer(place.host, place.port, "the secret of a test")):
        options = "--invite", "1", "--private", "--rendezvous", f"{place.host}:{place.port}"
        sites: list[Command] = [project.start("launch", *options, "-o", "a", "train.py")]
        wait_until(invitation.exists, project.describe)
        sites.append(project.start("join", invitation.read_text().strip(), "--yes", "-o", "b"))
        for site in sites:
            project.check_exit(site, 2)
    for site in sites:
        output = " ".join(site.output.split())
        assert "This run is private" in output
        assert output.count(error) == 1
    assert "'dog'" not in sites[1].output
