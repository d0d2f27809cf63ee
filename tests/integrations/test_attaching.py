"""A script that knows nothing of decent trains together, if it uses the Trainer of transformers."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import torch
from launcher.conftest import job as job
from launcher.jobs import Job, config
from safetensors.torch import load_file

from decent.runtime.process import attaching

UNCHANGED = """
import sys, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        if self.training:
            print("samples", *map(int, x))
        return {"loss": super().forward(x / 41).square().mean()}

args = TrainingArguments(
    sys.argv[1], num_train_epochs=2, per_device_train_batch_size=4, learning_rate=0.01,
    save_steps=5, report_to=[], disable_tqdm=True, use_cpu=True,
)
data = [{"x": torch.tensor([1.0 * k])} for k in range(41)]
trainer = Trainer(Model(1, 1), args, train_dataset=data)
trainer.train()
trainer.save_model(sys.argv[1])
trainer.save_state()
"""


@pytest.mark.slow
def test_each_sample_is_read_once_and_the_folder_has_the_merged_model(job: Job) -> None:
    out = job.folder / "out"
    outcome = job.run(config(2), UNCHANGED, [str(out)])
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])
    lines = [line for me in (0, 1) for line in job.said(me) if line.startswith("samples")]
    assert Counter(int(k) for line in lines for k in line.split()[1:]) == dict.fromkeys(
        range(41), 2
    )
    assert "attached to Trainer" in job.log(0)
    merged = load_file(job.folder / "run/merged.safetensors")
    saved = load_file(out / "model.safetensors")
    assert all(torch.equal(saved[name], tensor) for name, tensor in merged.items())
    assert not [*out.glob("worker-*")]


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
    assert attaching._script_uses_decent() == uses
