"""The Trainer of transformers as a worker: its steps, its checkpoints, and the merged model."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from launcher.conftest import job as job
from launcher.jobs import Job, config

from decent.model.model_file import load_state
from integrations.common import DIES_ONCE, dies_and_comes_back, require_whole_epochs

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]

FAILS = """
from transformers import TrainerCallback

class Fails(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        after_step(state.global_step)

trainer.add_callback(Fails)
trainer.train()
print("steps", steps[0], "to", steps[-1], "rate", trainer.lr_scheduler.last_epoch)
"""


def test_a_killed_trainer_resumes_and_saves_the_merged_model(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    dies_and_comes_back(job, monkeypatch, "transformers_trainer.py", "trainer.train()\n", FAILS)
    saved = [load_state(job.folder / f"out/worker-{me}/model.safetensors") for me in (0, 1)]
    merged = load_state(job.folder / "run/merged.safetensors")
    for name, tensor in saved[0].items():
        np.testing.assert_array_equal(tensor, saved[1][name])
        np.testing.assert_array_equal(tensor, merged[name])
    from transformers import GPT2LMHeadModel

    folder = job.folder / "out/worker-0"
    shutil.copyfile(job.folder / "run/merged.safetensors", folder / "model.safetensors")
    model, told = GPT2LMHeadModel.from_pretrained(folder, output_loading_info=True)
    assert not any(told.values())
    assert model.lm_head.weight is model.transformer.wte.weight


BEGINS_AGAIN = """
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
import decent
from decent.integrations.transformers import Gossip

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def forward(self, x, labels):
        if self.training and len(x) > 2:
            raise RuntimeError("CUDA out of memory. Tried to allocate 20.00 GiB")
        return {"loss": (self.layer(x) - labels).square().mean()}

class Evaluates(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        trainer.evaluate()

rows = [{"x": torch.ones(1), "labels": torch.zeros(1)} for _ in range(60)]
args = TrainingArguments(
    "out", max_steps=10, per_device_train_batch_size=3, auto_find_batch_size=True, save_steps=10,
    report_to=[], disable_tqdm=True, use_cpu=True,
)
trainer = Trainer(Model(), args, train_dataset=decent.shard(rows), eval_dataset=rows[:8])
trainer.add_callback(Evaluates())
trainer.add_callback(Gossip())
trainer.train()
trainer.train()
print("merged", trainer.evaluate()["eval_loss"])
"""


def test_a_callback_that_is_added_later_and_a_smaller_batch(job: Job, tmp_path: Path) -> None:
    """The Trainer trains twice. The evaluation after that is the merged model's."""
    script = BEGINS_AGAIN.replace('"out"', repr(str(tmp_path / "out")))
    outcome = job.run(config(2), script)
    assert outcome["faults"] == []
    assert [result["steps"] for result in outcome["results"]] == [10, 10]
    [loss] = [float(line.split()[1]) for line in job.said(0) if line.startswith("merged ")]
    assert outcome["merged"] == {"eval_loss": loss}
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["worker-0", "worker-1"]
    assert (tmp_path / "out/worker-1/checkpoint-10").is_dir()
    assert (job.folder / "run/phases/1/merged.safetensors").exists()


EPOCHS = """
import sys
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
import decent
from decent.integrations.transformers import Gossip

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def forward(self, x):
        self.rows = x.flatten().tolist()
        return {"loss": 0 * self.layer(x).square().mean() + 1}

class Prints(TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        epoch = state.epoch - 0.1
        print("batch", state.global_step - 1, epoch, *map(int, model.rows), flush=True)
        if state.global_step == 9:
            die_once(9)

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows)

rows = [{"x": torch.tensor([float(k)])} for k in range(20)]
planned = {"max_steps": 15} if sys.argv[1] == "stream" else {"num_train_epochs": 3}
args = TrainingArguments(
    sys.argv[2], **planned, per_device_train_batch_size=4, save_strategy="no", logging_steps=5,
    report_to=[], disable_tqdm=True, use_cpu=True,
)
data = decent.shard(Stream() if sys.argv[1] == "stream" else rows)
trainer = Trainer(Model(), args, train_dataset=data, callbacks=[Prints(), Gossip()])
trainer.train()
print("losses", *[each["loss"] for each in trainer.state.log_history if "loss" in each])
"""


@pytest.mark.parametrize("kind", ["list", "stream"])
def test_a_killed_trainer_continues_in_its_epoch(job: Job, kind: str, tmp_path: Path) -> None:
    given = {"runtime__checkpoint_every": 1, "runtime__restarts": 1}
    outcome = job.run(config(1, **given), DIES_ONCE + EPOCHS, [kind, str(tmp_path / "out")])
    assert outcome["faults"] == []
    assert len(outcome["restarts"]) == 1
    [result] = outcome["results"]
    assert (result["steps"], result["planned"]) == (15, 15)
    lines = job.said(0)
    if kind == "list":
        require_whole_epochs(lines)
    else:
        latest = {line.split()[1]: line.split()[3:] for line in lines if line.startswith("batch ")}
        expected = [[str(4 * (step % 5) + k) for k in range(4)] for step in range(15)]
        assert [*latest.values()] == expected
    [losses] = [line.split()[1:] for line in lines if line.startswith("losses ")]
    assert [float(each) for each in losses] == [1.0, 1.0, 1.0]


UNEQUAL = """
import time
import torch
from transformers import Trainer, TrainingArguments
import decent
from decent.integrations.transformers import Gossip

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def forward(self, x, labels):
        time.sleep([0.02, 0.5][decent.world().me])
        return {"loss": 0 * self.layer(x).sum() + 3}

rows = [{"x": torch.ones(1), "labels": torch.zeros(1)} for _ in range(200)]
args = TrainingArguments(
    "out", num_train_epochs=1, per_device_train_batch_size=1, logging_steps=10, report_to=[],
    save_strategy="no", disable_tqdm=True, use_cpu=True,
)
trainer = Trainer(Model(), args, train_dataset=decent.shard(rows), callbacks=[Gossip()])
trainer.train()
losses = {round(each["loss"], 3) for each in trainer.state.log_history if "loss" in each}
print("ends", trainer.state.global_step, trainer.lr_scheduler.last_epoch, *losses)
"""


def test_a_slow_trainer_ends_with_the_fast_one(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its schedule and its logged losses are right, and the result says what it has not read."""
    monkeypatch.chdir(job.folder)
    outcome = job.run(config(2), UNEQUAL)
    assert outcome["faults"] == []
    fast, slow = outcome["results"]
    assert slow["own_steps"] < 50
    assert "ends 100 100 3.0" in job.said(0)
    assert "ends 100 100 3.0" in job.said(1)
    assert slow["data_seen"] == (fast["own_steps"] + slow["own_steps"]) / 200
