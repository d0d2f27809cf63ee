"""Scripts that know nothing of decent train together, if they use a trainer that it knows."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from launcher.conftest import job as job
from launcher.jobs import Job, config
from safetensors.torch import load_file

from decent.errors import ConfigError
from decent.observe.summary import find_warnings
from decent.runtime.process import attaching

SAMPLES = 101
MODEL = f"""
import os, sys, time
from pathlib import Path
ME = int(os.environ["RANK"])
import torch
from safetensors.torch import save_file

out, pause_s, *more = sys.argv[1:]
data = [{{"x": torch.tensor([1.0 * k])}} for k in range({SAMPLES})]

def loss_of(linear, x):
    if linear.training:
        print("samples", *map(int, x))
        time.sleep(float(pause_s) * (1 + 5 * ME))
        if os.path.exists("fail"):
            fail_once()
        seen.append(x)
    return (torch.nn.functional.linear(x / 100, linear.weight, linear.bias) - 1).square().mean()

def fail_once():
    if ME and len(seen) > 12 and not os.path.exists("failed"):
        Path("failed").touch()
        os._exit(1)
    trace = Path("run/workers/0/trace.jsonl")
    while not ME and len(seen) == 10 and "peer restarted" not in trace.read_text():
        time.sleep(0.05)

seen = []
"""
"""Worker 1 is six times slower. If there is a file `fail`, it dies, and worker 0 waits for it."""
TRANSFORMERS = """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": loss_of(self, x)}

args = TrainingArguments(
    out, num_train_epochs=2, per_device_train_batch_size=2, gradient_accumulation_steps=3,
    learning_rate=0.01, save_steps=10, eval_strategy="epoch", report_to=[], disable_tqdm=True,
    use_cpu=True, max_steps=int(more[-1]) if more else -1,
)
trainer = Trainer(Model(1, 1), args, train_dataset=data, eval_dataset=data[:4])
trainer.train()
trainer.save_model(out)
assert os.path.exists(f"{out}/model.safetensors")
print("rate", trainer.lr_scheduler.get_last_lr()[0] / 0.01)
"""
ACCELERATE = """
from accelerate import Accelerator
from torch.utils.data import DataLoader

accelerator = Accelerator(gradient_accumulation_steps=3)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = DataLoader(data, batch_size=2, shuffle=True)
limit = int(more[-1]) if more else 2 * 17
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, limit)
model, optimizer, loader, test, scheduler = accelerator.prepare(
    model, optimizer, loader, DataLoader(data, batch_size=50), scheduler
)
steps = 0
for epoch in range(2):
    model.train()
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model, batch["x"]))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            steps += 1
        if steps >= limit:
            break
    model.eval()
    assert sum(len(batch["x"]) for batch in test) == len(data)
    if accelerator.is_main_process and epoch == 1:
        os.makedirs(out)
        save_file(model.state_dict(), f"{out}/model.safetensors")
accelerator.wait_for_everyone()
assert os.path.exists(f"{out}/model.safetensors")
print("rate", scheduler.get_last_lr()[0] / 0.01)
"""
LIGHTNING = """
import pytorch_lightning as pl
from torch.utils.data import DataLoader

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1, 1))
        self.bias = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch):
        return loss_of(self, batch["x"])

    def validation_step(self, batch):
        self.log("eval_loss", loss_of(self, batch["x"]), batch_size=1)

    def on_validation_end(self):
        print("validated")

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

trainer = pl.Trainer(
    max_epochs=2, max_steps=int(more[-1]) if more else -1, accumulate_grad_batches=3, devices=2,
    strategy="ddp", default_root_dir=out, enable_progress_bar=False, num_sanity_val_steps=0,
)
trainer.fit(Module(), DataLoader(data, batch_size=2, shuffle=True), DataLoader(data[:4]))
if not ME:
    checkpoint = torch.load(trainer.checkpoint_callback.best_model_path)
    save_file(checkpoint["state_dict"], f"{out}/model.safetensors")
print("rate", trainer.optimizers[0].param_groups[0]["lr"] / 0.01)
"""
TRAINERS = {"transformers": TRANSFORMERS, "accelerate": ACCELERATE, "lightning": LIGHTNING}
pytestmark = pytest.mark.usefixtures("in_own_folder")


@pytest.fixture
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def samples_in(log: str) -> list[int]:
    lines = [line.split()[1:] for line in log.splitlines() if line.startswith("samples")]
    return [int(sample) for line in lines for sample in line]


def samples_of(job: Job, worker: int) -> list[int]:
    return samples_in(job.log(worker))


def train(job: Job, script: str, *arguments: str, **settings: Any) -> dict[str, Any]:
    """Run two workers, and check that the script's own folder has the merged model."""
    out = job.folder / "out"
    outcome = job.run(config(2, **settings), MODEL + script, [str(out), *arguments])
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1]), job.log(0) + job.log(1)
    assert "attached to" in job.log(0)
    merged = load_file(job.folder / "run/merged.safetensors")
    saved = load_file(out / "model.safetensors")
    assert all(torch.equal(saved[name], tensor) for name, tensor in merged.items())
    return outcome


def final_rate(job: Job, worker: int) -> float:
    """Return the last learning rate, as a share of the first."""
    return next(float(line[5:]) for line in job.said(worker) if line.startswith("rate "))


@pytest.mark.real
@pytest.mark.parametrize("trainer", TRAINERS)
def test_unequal_workers_read_each_sample_once_in_an_epoch(job: Job, trainer: str) -> None:
    outcome = train(job, TRAINERS[trainer], "0.04")
    fast, slow = samples_of(job, 0), samples_of(job, 1)
    assert Counter(fast + slow) == dict.fromkeys(range(SAMPLES), 2)
    assert len(fast) > 1.3 * len(slow)
    assert max(final_rate(job, 0), final_rate(job, 1)) < 0.07
    assert find_warnings(outcome) == []
    if trainer != "accelerate":
        assert "eval_loss" in outcome["merged"]
    if trainer == "transformers":
        state = json.loads((job.folder / "out/checkpoint-34/trainer_state.json").read_text())
        assert state["epoch"] == 2
    if trainer == "lightning":
        assert job.said(0).count("validated") in (2, 3)  # samples taken over may need a pass
        assert len([*job.folder.glob("out/lightning_logs/*")]) == 1


@pytest.mark.real
def test_the_fastest_worker_makes_the_given_steps(job: Job) -> None:
    outcome = train(job, ACCELERATE, "0.05", "--max_steps", "30")
    fast, slow = (each["own_steps"] for each in outcome["results"])
    assert fast == 30 > slow
    assert max(final_rate(job, 0), final_rate(job, 1)) < 0.07


AXOLOTL = """
class Axolotl(Trainer):
    __module__ = "axolotl.core.trainers"

    def get_train_dataloader(self):
        if "packed" not in more:
            return super().get_train_dataloader()
        rows = range(len(self.train_dataset))
        packs = [rows[start : start + 6] for start in rows[::6]]
        loader = torch.utils.data.DataLoader(self.train_dataset, batch_sampler=packs)
        return self.accelerator.prepare(loader)

trainer = Axolotl("""


@pytest.mark.real
@pytest.mark.parametrize("trainer", TRAINERS)
def test_workers_in_pairs_have_fixed_shares(job: Job, trainer: str) -> None:
    train(job, TRAINERS[trainer], "0", averaging="pairs")
    read = Counter(samples_of(job, 0) + samples_of(job, 1))
    assert read.keys() == {*range(SAMPLES)}
    assert read.total() == 2 * (SAMPLES + 1)
    assert max(final_rate(job, 0), final_rate(job, 1)) < 0.07


@pytest.mark.real
@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_worker_that_dies_continues_from_its_checkpoint(job: Job, trainer: str) -> None:
    Path("fail").touch()
    script = TRAINERS[trainer]
    settings = {"runtime__checkpoint_every": 2, "runtime__restarts": 1}
    outcome = train(job, script, "0", **settings)
    assert len(outcome["restarts"]) == 1
    read = Counter(samples_of(job, 0) + samples_of(job, 1))
    assert min(read[sample] for sample in range(SAMPLES)) == 2
    assert read.total() < 2 * SAMPLES + 30


OTHER_LOOPS = {
    "a sampler of its own": ACCELERATE.replace(
        "shuffle=True", "sampler=torch.utils.data.SubsetRandomSampler(range(len(data)))"
    ),
    "epochs that cannot be counted": ACCELERATE.replace("in range(2)", "in iter([0, 1])")
    .replace("if steps >= limit", "if False")
    .replace("    if accelerator.is_main_process and epoch == 1:", "if not ME:"),
}


@pytest.mark.real
@pytest.mark.parametrize("loop", OTHER_LOOPS)
def test_other_loops_with_accelerate_save_the_merged_model(job: Job, loop: str) -> None:
    train(job, OTHER_LOOPS[loop], "0")
    read = Counter(samples_of(job, 0) + samples_of(job, 1))
    assert read.keys() == {*range(SAMPLES)}
    assert read.total() <= 2 * (SAMPLES + 1)


def changed(script: str, *pairs: str) -> str:
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in script
        script = script.replace(old, new)
    return script


STREAM = """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(data)
"""
TRAIN = "trainer.train()"
FIT = "trainer.fit(Module(), "
SAVE_LATER = "    if accelerator.is_main_process and epoch == 1:", "if not ME:"
WITH_AXOLOTL = changed(TRANSFORMERS, "trainer = Trainer(", AXOLOTL)
VARIANTS = {
    "transformers": {
        "axolotl": f"more = ['33']{WITH_AXOLOTL}",
        "axolotl with packed samples": f"more = ['packed', '10']{WITH_AXOLOTL}",
        "a fraction of epochs": changed(TRANSFORMERS, "epochs=2", "epochs=1.5"),
        "a stream": changed(TRANSFORMERS, "=data,", "=Stream(),", "else -1", "else 12"),
        "training twice": changed(TRANSFORMERS, TRAIN, f"{TRAIN}\n{TRAIN}"),
        "its own checkpoint": changed(
            TRANSFORMERS,
            TRAIN,
            f"{TRAIN}\ntrainer.save_model()\nargs.num_train_epochs = 4\n"
            "trainer.train(resume_from_checkpoint=True)\nassert trainer.state.global_step == 68",
        ),
        "processes for loading": changed(
            TRANSFORMERS, "use_cpu", "dataloader_num_workers=1, use_cpu"
        ),
    },
    "lightning": {
        "a Tuner": changed(
            LIGHTNING,
            *("lr=0.01", "lr=self.lr"),
            *("    def training_step", "    lr = 0.01\n\n    def training_step"),
            FIT,
            "module = Module()\n"
            "pl.tuner.Tuner(trainer).lr_find(module, DataLoader(data, 2), num_training=30)\n"
            "trainer.fit(module, ",
        ),
        "limited batches": changed(LIGHTNING, "devices=2", "limit_train_batches=9, devices=2"),
        "a stream": changed(
            LIGHTNING, "(data, batch_size=2, shuffle=True)", "(Stream(), 2)", "else -1", "else 12"
        ),
    },
    "accelerate": {
        "while": changed(ACCELERATE, "for epoch in range(2)", "while steps < limit", *SAVE_LATER),
        "an unprepared loader": changed(
            ACCELERATE, "batch in loader", "batch in DataLoader(data, 2, True)", *SAVE_LATER
        ),
        "a stream": changed(
            ACCELERATE, "(data, batch_size=2, shuffle=True)", "(Stream(), 2)", *SAVE_LATER
        ),
        "a function for the step": changed(
            ACCELERATE,
            *("accelerator.backward(", "learn("),
            *("steps = 0", "steps = 0\nlearn = accelerator.backward"),
        ),
    },
}


@pytest.mark.real
@pytest.mark.parametrize("trainer", VARIANTS)
def test_variants_of_these_scripts_save_the_merged_model(job: Job, trainer: str) -> None:
    """One script has all variants, one after another, because the import takes most of the time."""
    script = MODEL + STREAM
    for name, variant in VARIANTS[trainer].items():
        script += f"\nout = {name!r}\nmore = []\nprint('variant:', out)\n{variant}"
    outcome = job.run(config(2), script, ["", "0"])
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1]), job.log(0) + job.log(1)
    merged = [load_file(file) for file in job.folder.glob("run/**/merged.safetensors")]
    logs = [job.log(me).split("variant: ")[1:] for me in (0, 1)]
    for name, *parts in zip(VARIANTS[trainer], *logs, strict=True):
        saved = load_file(job.folder / name / "model.safetensors")
        assert any(all(saved[key].equal(each[key]) for key in each) for each in merged), name
        first, second = map(samples_in, parts)
        assert first[-8:] != second[-8:], name
        if name.startswith("axolotl"):  # the steps that it has estimated are epochs
            assert Counter(first + second) == dict.fromkeys(range(SAMPLES), 2), name


@pytest.mark.real
def test_a_script_that_saves_only_before_the_merge_is_told(job: Job) -> None:
    script = changed(
        ACCELERATE,
        *("in range(2)", "in iter([0, 1, 2])"),
        *("if steps >= limit", "if False"),
        *("accelerator.wait_for_everyone()", "accelerator.end_training()"),
    )
    script = changed(script, "    model.eval()", "    if epoch == 2: break\n    model.eval()")
    outcome = job.run(config(2), MODEL + script, [str(job.folder / "out"), "0.01"])
    assert outcome["merged_among"] == [0, 1]
    assert any("does not have the merged model" in each for each in find_warnings(outcome))


PLAIN = """
import torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(3):
    optimizer.step()
    print("stepped")
"""


@pytest.mark.real
def test_a_loop_that_decent_cannot_attach_to_is_stopped_at_its_first_step(job: Job) -> None:
    with pytest.raises(ConfigError, match=r"(?s)decent\.Gossip\(model.*step\(\).*merge\(\)"):
        job.run(config(2), PLAIN)
    assert "stepped" not in job.said(0)


@pytest.mark.real
def test_a_script_may_train_before_it_imports_its_use_of_decent(job: Job) -> None:
    later = "import decent\ndef join(*given):\n    with decent.Gossip(*given) as own: own.step()"
    (job.folder / "later.py").write_text(later)
    outcome = job.run(config(2), f"{PLAIN}\nimport later\nlater.join(model, optimizer)")
    assert outcome["merged_among"] == [0, 1]


@pytest.mark.parametrize(
    ("source", "uses"),
    [
        ("import decent\nprint(decent.world().me)", False),
        ("rows = dataset.shard(2, 0)", False),
        ("def begin():\n    return decent.Gossip(model, optimizer)", True),
        ("rows = decent.shard(rows)", True),
        ("from decent import first, shard", True),
    ],
)
def test_a_script_that_uses_decent_is_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, uses: bool
) -> None:
    """Also if that is in a module next to it."""
    (tmp_path / "helper.py").write_text(source)
    helper = type(attaching)("helper")
    helper.__file__ = str(tmp_path / "helper.py")
    monkeypatch.setitem(attaching.sys.modules, "helper", helper)
    monkeypatch.syspath_prepend(tmp_path.resolve())
    assert attaching.script_uses_decent() == uses
