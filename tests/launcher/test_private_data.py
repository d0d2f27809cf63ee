"""Sites with data of their own: whether joining has paid, and what their peers learn."""

import json
import re
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from opacus.accountants import RDPAccountant
from real.conftest import project  # noqa: F401
from real.runs import Project, Run, wait_until

from decent.launcher.rendezvous import RendezvousAddress
from decent.transport.rendezvous_server import RendezvousServer

# ruff: noqa: F811
pytestmark = pytest.mark.real
EXAMPLES = Path(__file__).parents[2] / "examples"

SITE = """
import os, time, numpy, torch, decent
me = decent.world().me
model = torch.nn.Embedding(1, 1, _weight=torch.zeros(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
distance = lambda: (model.weight.sum() - (1 + 2 * me)).abs()
with decent.Gossip(model, optimizer, steps=40, merge="weighted") as gossip:
    gossip.log(distance=distance())
    for _ in range(40):
        optimizer.zero_grad()
        (distance() ** 2 / 2).backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
    gossip.merge()
    gossip.mean(numpy.ones(1))
    gossip.log(distance=distance())
if me and os.path.exists("fails") and os.path.exists("weight-1.txt"):
    raise SystemExit("the result exists already")
open(f"weight-{me}.txt", "w").write(str(model.weight.item()))
"""


@pytest.mark.long
def test_each_site_compares_with_training_alone_and_keeps_its_files(
    project: Project, place: RendezvousAddress
) -> None:
    project.write(SITE)
    sites = Run(project.folder / "a"), Run(project.folder / "b")
    relay = "--rendezvous", f"{place.host}:{place.port}"
    with closing(RendezvousServer(place.host, place.port, "the secret of a test")):
        options = "--invite", "1", "--wait", "1", *relay, "--compare", "-o", "a"
        commands = [project.start("launch", *options, "train.py")]
        wait_until(sites[0].files.invitation.exists, project.describe)
        code = sites[0].files.invitation.read_text().strip()
        commands.append(project.start("join", code, "--yes", "--compare", "-o", "b"))
        for command in commands:
            project.check_exit(command, 0)

    for me, (site, command) in enumerate(zip(sites, commands, strict=True)):
        target = 1 + 2 * me
        weight = site.merged["weight"].item()
        alone = target * 0.9**40
        expected = {str(me): {"distance": pytest.approx(alone, rel=1e-3)}}
        assert site.summary["compare"] == {"sites": expected}
        row = f"worker {me} distance {target:.3f} {alone:.3f} {abs(weight - target):.3f}"
        assert row in command.output
        assert not site.summary["local_mean"]
        assert float((project.folder / f"weight-{me}.txt").read_text()) == weight


def test_a_failure_alone_does_not_spoil_the_run(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(project.folder)
    Path("fails").touch()
    run = project.launch(SITE, 2, compare=True)
    run.check_merged([0, 1])
    assert [*run.summary["compare"]["sites"]] == ["0"]
    assert re.search("worker 1 could not be trained alone.*exists", run.summary["notices"][0])


CLASSES = """
import os, time, torch
from torch.utils.data import DataLoader, TensorDataset
torch.manual_seed(0)
labels = torch.arange(1200) % 4
x = torch.randn(4, 16)[labels] + torch.randn(1200, 16)
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.ReLU(), torch.nn.Linear(32, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
{data}
for batch, wanted in DataLoader(TensorDataset(*own), len(own[0]) // 150):
    time.sleep(0.08)
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(batch), wanted).backward()
    optimizer.step()
model.eval()
print("accuracy", (model(x).argmax(1) == labels).float().mean().item())
"""


def outputs_of_two_sites(
    project: Project, place: RendezvousAddress, data: str, *more: str
) -> list[str]:
    """Run `CLASSES` on two machines. The code in `data` chooses each one's `own` samples."""
    project.write(CLASSES.format(data=f"import decent; me = decent.world().me\n{data}"))
    options = (
        "-n",
        "2",
        "--rendezvous",
        f"{place.host}:{place.port}",
        "--private",
        *more,
        "train.py",
    )
    commands = [project.start("worker", "--place", me, "-o", me, *options) for me in "01"]
    for command in commands:
        project.check_exit(command, 0)
    return [each.output for each in commands]


@pytest.mark.long
def test_sites_with_other_classes_learn_all(project: Project, place: RendezvousAddress) -> None:
    data = "own = x[me::2], labels[me::2]"
    outputs = outputs_of_two_sites(project, place, data, "--set", "schedule.correct_drift=true")
    for me, output in enumerate(outputs):
        run = Run(project.folder / str(me))
        log = run.log(me)
        assert run.result_of(me)["stats"]["drift_rounds"]
        assert float(re.search(r"accuracy ([\d.]+)", log)[1]) > 0.9
        assert "harms" not in output


@pytest.mark.long
def test_a_site_with_wrong_labels_is_named(project: Project, place: RendezvousAddress) -> None:
    data = "own = x, labels[torch.randperm(1200)] if me else labels"
    for output in outputs_of_two_sites(project, place, data):
        assert "(worker 1) probably harms the model" in output


TRAINER = """
import os, torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments
name = "EleutherAI/pythia-14m"
text = ["The cat sat on the warm mat.", "for row in rows: print(row)"][int(os.environ["RANK"])]
ids = AutoTokenizer.from_pretrained(name)(text)["input_ids"]
rows = [{"input_ids": ids, "labels": ids}] * 4
model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
model.requires_grad_(False).gpt_neox.layers[-1].requires_grad_(True)
args = TrainingArguments("out", max_steps=8, eval_on_start=True, report_to=[], use_cpu=True)
trainer = Trainer(model, args, train_dataset=rows, eval_dataset=rows)
trainer.train()
trainer.save_metrics("eval", trainer.evaluate())
"""


@pytest.mark.long
def test_an_unchanged_trainer_is_compared(project: Project) -> None:
    project.write(TRAINER)
    project.check_exit(
        project.start("launch", "-n", "2", "--private", "--compare", "-o", "run", "train.py"), 0
    )
    summary = project.run.summary
    for worker in summary["workers"]:
        alone = summary["compare"]["sites"][str(worker["id"])]["eval_loss"]
        together = worker["merged"]["eval_loss"]
        assert alone != together
        assert max(alone, together) < worker["initial"]["eval_loss"]
    saved = json.loads((project.folder / "out" / "eval_results.json").read_text())
    assert saved["eval_loss"] == summary["workers"][0]["merged"]["eval_loss"]


TASK = """
import torch
from torch.utils.data import TensorDataset

class Point:
    name = "point"
    def model(self):
        return torch.nn.Embedding(1, 1, _weight=torch.zeros(1, 1))
    def data(self, worker, workers):
        return TensorDataset(torch.full((4,), 1.0 + 2 * worker))
    def loss(self, model, batch):
        return (model.weight[0] - batch[0]).square().mean() / 2
    def evaluate(self, model):
        return {"weight": model.weight.item()}
    def held_out_loss(self, model, worker, workers):
        return 5 * abs(model.weight.item() - 1 - 2 * worker), 5
"""
OF_TASK = "-n", "2", "--compare", "--set", "task=train.py:Point", "--set", "steps=10"


@pytest.mark.long
def test_a_task_is_compared_on_one_machine(project: Project) -> None:
    project.write(TASK)
    command = project.start("launch", *OF_TASK)
    project.check_exit(command, 0)
    assert f"worker 1 loss 3.000 {3 * 0.9**10:.3f}" in command.output


@pytest.mark.long
def test_a_task_is_compared_on_each_machine(project: Project, place: RendezvousAddress) -> None:
    project.write(TASK)
    options = *OF_TASK, "--rendezvous", f"{place.host}:{place.port}"
    commands = [project.start("worker", "--place", me, "-o", me, *options) for me in "01"]
    for me, command in enumerate(commands):
        project.check_exit(command, 0)
        target = 1 + 2 * me
        assert f"worker {me} loss {target:.3f} {target * 0.9**10:.3f}" in command.output


SHOWS_NOISE = """
import torch
import json
from torch.optim.optimizer import register_optimizer_step_post_hook

def show(optimizer, *_):  # the last feature is 0, so its gradient is nothing but noise
    noise = optimizer.param_groups[0]["params"][0].grad[:, -1].tolist()
    print("said", json.dumps({"noise": noise}))

register_optimizer_step_post_hook(show)
torch.manual_seed(0)
"""


def test_peers_cannot_repeat_the_noise_of_opacus_and_get_no_loss(project: Project) -> None:
    y = np.arange(1000) % 10
    x = np.eye(11)[y]
    np.savez(project.folder / "site.npz", x=x, y=y, x_test=x, y_test=y)
    script = project.write(SHOWS_NOISE + (EXAMPLES / "differential_privacy.py").read_text())
    arguments = "--data", str(project.folder / "site.npz"), "--epochs", "5"
    accountant = RDPAccountant()
    for _ in range(50):
        accountant.step(noise_multiplier=3.0, sample_rate=0.1)

    noise = []
    for name in ("first", "second"):
        run = project.run = Run(project.folder / name)
        project.carry_out(script, run.folder, workers=2, arguments=arguments)
        run.check_merged([0, 1])
        for me in (0, 1):
            assert "accuracy 1.000" in run.log(me)
            assert f"epsilon {accountant.get_epsilon(1e-5):.2f}" in run.log(me)
            assert run.result_of(me)["loss"] is None
            assert "first_batch" not in run.result_of(me)
            noise += run.said(me, "noise")
    assert len({*map(tuple, noise)}) == len(noise) == 200
    assert np.std(noise) == pytest.approx(3.0 / 100, rel=0.1)
