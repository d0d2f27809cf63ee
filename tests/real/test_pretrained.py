"""A script that knows nothing of decent fine-tunes a real pretrained model with a Trainer."""

import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from real.runs import Project

pytestmark = pytest.mark.real

MODEL = "EleutherAI/pythia-14m"
UNREACHABLE = f"{MODEL} cannot be downloaded: the model hub does not answer"
DOWNLOAD = f"""
from huggingface_hub import snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError

try:
    print(snapshot_download("{MODEL}", allow_patterns=["*.json", "*.safetensors"]))
except LocalEntryNotFoundError:
    print("{UNREACHABLE}")
"""
SAMPLES = 24
SCRIPT = f"""
import json, sys, torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

base, out = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(base)
model = AutoModelForCausalLM.from_pretrained(base).float()
text = "The cook of the blue inn stirs nine onions and a thimble into pot"
rows = [tokenizer(f"{{text}} {{number}}").input_ids for number in range({SAMPLES})]

def say(**values):
    print("said", json.dumps(values), flush=True)

def collate(batch):
    tokens = torch.tensor([each["input_ids"] for each in batch])
    return {{"input_ids": tokens, "labels": tokens}}

def held_out_loss():
    with torch.no_grad():
        return model.eval()(**collate([tokenizer(f"{{text}} 77")])).loss.item()

def note_samples(model, _, inputs):
    if model.training:
        say(samples=[rows.index(each) for each in inputs["input_ids"].tolist()])

# By measured times, a worker on busy cores may rightly lose its part.
chooser = sys.modules["decent.worker.parts.chooser"].PartChooser
on_step = chooser.on_step
chooser.on_step = lambda self, timed, now_s: on_step(
    self, timed._replace(took_s=timed.share, without_core_s=0.0, growing_s=0.0), now_s
)

say(loss=held_out_loss())
model.register_forward_pre_hook(note_samples, with_kwargs=True)
arguments = TrainingArguments(
    out, num_train_epochs=2, per_device_train_batch_size=3, learning_rate=2e-4, use_cpu=True,
    save_strategy="no", report_to=[], disable_tqdm=True,
)
data = [{{"input_ids": row}} for row in rows]
trainer = Trainer(model, arguments, train_dataset=data, data_collator=collate)
trainer.train()
trainer.save_model(out)
say(loss=held_out_loss())
"""


@pytest.fixture
def base(monkeypatch: pytest.MonkeyPatch) -> str:
    """The folder of the model, which is downloaded once."""
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    folder = subprocess.check_output([sys.executable, "-c", DOWNLOAD], text=True).strip()
    if folder == UNREACHABLE:
        pytest.skip(UNREACHABLE)
    return folder


def test_an_unchanged_script_with_a_trainer(project: Project, base: str) -> None:
    out = project.folder / "out"
    run = project.launch(SCRIPT, 2, arguments=[base, str(out)])
    run.check_merged([0, 1])
    assert "attached to" in run.log(0)
    first, second = (run.said(me, "samples") for me in (0, 1))
    assert len(first) == len(second) == 2 * SAMPLES // 3  # the steps of one machine
    assert first[0] == second[0]  # which is whole, until a step has followed it
    assert {each for batch in first + second for each in batch} == {*range(SAMPLES)}
    assert sum(map(len, first + second)) < 3 * SAMPLES
    before, after = run.said(0, "loss")
    assert after < before / 2
    assert run.said(1, "loss") == [before, after]
    saved = load_file(out / "model.safetensors")
    merged = {name.replace("lm_head", "embed_out"): each for name, each in run.merged.items()}
    assert saved.keys() == merged.keys()  # transformers saves the head under its older name
    assert all(torch.equal(saved[name], tensor) for name, tensor in merged.items())
