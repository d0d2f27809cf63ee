"""Lightning's Trainer as a worker: its steps, its checkpoints, and the merged model."""

import pytest
import torch
from launcher.conftest import job as job
from launcher.jobs import Job, config

from decent.model.model_file import load_state
from integrations.common import DIES_ONCE, dies_and_comes_back, require_whole_epochs

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]

FAILS = """
from lightning.pytorch import Callback

class Fails(Callback):
    def on_train_batch_end(self, trainer, *_):
        after_step(trainer.global_step)

trainer.callbacks.append(Fails())
trainer.fit(module, loader)
rate = trainer.lr_scheduler_configs[0].scheduler.last_epoch
print("steps", steps[0], "to", steps[-1], "rate", rate)
torch.save(module.state_dict(), f"{decent.world().me}.pt")
"""


@pytest.mark.long
def test_a_killed_trainer_resumes_and_has_the_merged_model(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    dies_and_comes_back(
        job, monkeypatch, "lightning_trainer.py", "trainer.fit(module, loader)\n", FAILS
    )
    merged = load_state(job.folder / "run/merged.safetensors")
    for me in (0, 1):
        held = torch.load(job.folder / f"{me}.pt")
        assert all(torch.equal(held[name], tensor) for name, tensor in merged.items())


VALIDATES = """
import torch
from lightning.pytorch import LightningModule, Trainer
from torch.utils.data import DataLoader, TensorDataset
import decent
from decent.integrations.lightning import Gossip

class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch, _):
        return self.layer(batch[0]).square().mean()
    def validation_step(self, batch, _):
        self.log("size", self.layer(batch[0]).square().mean())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

loader = DataLoader(TensorDataset(torch.ones(40, 1)), batch_size=2)
trainer = Trainer(
    max_steps=10, accelerator="cpu", devices=1, logger=False, enable_checkpointing=False,
    enable_progress_bar=False, callbacks=[Gossip()],
)
module = Model()
trainer.fit(module, decent.shard(loader), loader)
[found] = trainer.validate(module, loader)
print("merged", found["size"])
"""


@pytest.mark.long
def test_a_second_fit_continues_and_its_validations_are_in_the_summary(job: Job) -> None:
    fit = "trainer.fit(module, decent.shard(loader), loader)\n"
    script = VALIDATES.replace(fit, f"{fit}trainer.fit_loop.epoch_loop.max_steps = 25\n{fit}")
    outcome = job.run(config(2), script)
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1]
    assert [(result["steps"], result["planned"]) for result in outcome["results"]] == [(15, 15)] * 2
    assert (job.folder / "run/phases/1/merged.safetensors").exists()
    [size] = [float(line.split()[1]) for line in job.said(0) if line.startswith("merged ")]
    assert outcome["merged"] == {"size": size}
    assert all("size" in result["metrics"] for result in outcome["results"])


EPOCHS = """
import sys
import torch
from lightning.pytorch import LightningModule, Trainer
from torch.utils.data import DataLoader, TensorDataset
import decent
from decent.integrations.lightning import Gossip

by_hand = sys.argv[1] == "manual"

class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.automatic_optimization = not by_hand
    def training_step(self, batch, _):
        [x] = batch
        print("batch", self.global_step, self.current_epoch, *map(int, x), flush=True)
        if self.global_step == int(sys.argv[2]):
            die_once(self.global_step)
        loss = self.layer(x / 100).square().mean()
        if by_hand:
            optimizer = self.optimizers()
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

data = TensorDataset(torch.arange(20.0)[:, None])
planned = {"max_steps": 15} if by_hand else {"max_epochs": 3}
trainer = Trainer(
    **planned, accelerator="cpu", devices=1, logger=False, enable_checkpointing=False,
    enable_progress_bar=False, callbacks=[Gossip()],
)
trainer.fit(Model(), decent.shard(DataLoader(data, batch_size=4, shuffle=True)))
"""


@pytest.mark.long(unless=["automatic-11"])
@pytest.mark.parametrize(("optimization", "dies_at"), [("automatic", 11), ("manual", 8)])
def test_a_killed_trainer_continues_in_its_epoch(job: Job, optimization: str, dies_at: int) -> None:
    given = {"runtime__checkpoint_every": 1, "runtime__restarts": 1}
    outcome = job.run(config(1, **given), DIES_ONCE + EPOCHS, [optimization, str(dies_at)])
    assert outcome["faults"] == []
    assert len(outcome["restarts"]) == 1
    [result] = outcome["results"]
    assert (result["steps"], result["planned"]) == (15, 15)
    require_whole_epochs(job.said(0))


def test_a_slow_trainer_ends_with_the_fast_one(job: Job) -> None:
    step = "        return self.layer(batch[0]).square().mean()"
    script = "import time\n" + VALIDATES.replace("max_steps=10", "max_steps=100")
    script = script.replace(step, f"        time.sleep([0.02, 0.5][decent.world().me])\n{step}")
    outcome = job.run(config(2), script)
    assert outcome["faults"] == []
    assert [result["steps"] for result in outcome["results"]] == [100, 100]
    assert outcome["results"][1]["own_steps"] < 50


AVERAGES = """
import os, torch, decent
from lightning.pytorch import LightningModule, Trainer, callbacks
from torch.utils.data import DataLoader, TensorDataset
from decent.integrations.lightning import Gossip

class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, batch, _):
        return (self.layer(batch[0]) - batch[0].sum(1, keepdim=True)).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)

for averaging in callbacks.WeightAveraging(), callbacks.StochasticWeightAveraging(0.02, 2):
    trainer = Trainer(
        max_epochs=5, accelerator="cpu", devices=1, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, callbacks=[Gossip(), averaging],
    )
    module = Model()
    data = TensorDataset(torch.randn(160, 4))
    trainer.fit(module, decent.shard(DataLoader(data, batch_size=8)))
    file = f"{os.environ['DECENT_RUN']}/../{type(averaging).__name__}-{decent.world().me}"
    torch.save(module.state_dict(), f"{file}.pt")
    trainer.save_checkpoint(f"{file}.ckpt", weights_only=True)
"""


@pytest.mark.long
def test_averaged_weights_are_merged(job: Job) -> None:
    """The module and a later checkpoint of Lightning have the merged model, at every worker."""
    assert job.run(config(2), AVERAGES)["faults"] == []
    folders = {"WeightAveraging": "run/phases/1", "StochasticWeightAveraging": "run"}
    for callback, folder in folders.items():
        merged = load_state(job.folder / folder / "merged.safetensors")
        for me in (0, 1):
            file = job.folder / f"{callback}-{me}"
            saved = torch.load(f"{file}.ckpt", weights_only=False)["state_dict"]
            for held in (torch.load(f"{file}.pt"), saved):
                assert all(torch.equal(held[name], tensor) for name, tensor in merged.items())
