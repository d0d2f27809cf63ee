"""The default way to average, with real processes and a real pretrained language model."""

import json
import subprocess
import sys

import pytest
from launcher.averaging import check_outcome
from launcher.conftest import job as job
from launcher.jobs import Job, config

MODEL = "EleutherAI/pythia-14m"
DOWNLOAD = f"""
from huggingface_hub import snapshot_download
print(snapshot_download("{MODEL}", allow_patterns=["*.json", "*.safetensors"]))
"""
SCRIPT = """
import json, sys, torch, decent
from pathlib import Path
from transformers import AutoModelForCausalLM, AutoTokenizer

texts = [
    "The cook of the blue inn stirs nine onions and a thimble into her soup.",
    "A pilot from Tromso reports purple gulls above the frozen northern bay.",
]
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
tokens = [tokenizer(text, return_tensors="pt").input_ids for text in texts]
model = AutoModelForCausalLM.from_pretrained(sys.argv[1]).float()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)

def loss(worker):
    return model(tokens[worker], labels=tokens[worker]).loss

def show(when):
    with torch.no_grad():
        print(json.dumps({when: [float(loss(worker)) for worker in (0, 1)]}))

show("initial")
me = decent.world().me
goal = 0.5 * loss(1 - me).item()
marks = [Path(__file__).with_name(f"learned-{worker}") for worker in (0, 1)]
with decent.Gossip(model, optimizer) as gossip:
    while gossip.steps < 300 and not all(each.exists() for each in marks):
        with torch.no_grad():
            if not marks[me].exists() and loss(1 - me) < goal:
                show("own")
                marks[me].touch()
        optimizer.zero_grad()
        loss(me).backward()
        optimizer.step()
        gossip.step()
    gossip.merge()
    show("merged")
"""


@pytest.fixture
def pretrained(monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the folder of the model. Skip the test if the model cannot be downloaded."""
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    try:
        folder = subprocess.check_output([sys.executable, "-c", DOWNLOAD], text=True, timeout=90)
    except subprocess.SubprocessError:
        pytest.skip(f"{MODEL} cannot be downloaded")
    return folder.strip()


@pytest.mark.long
@pytest.mark.real
def test_workers_learn_each_others_text(job: Job, pretrained: str) -> None:
    """All parameters are trained. The two embeddings are nine tenths of them.

    A busy processor sends fewer changes in a round. So the workers train until each has once
    halved its loss on the other's text, and not for a number of rounds.
    """
    outcome = job.run(config(2), SCRIPT, [pretrained])
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1]
    check_outcome("all", outcome)
    merged = []
    for me in (0, 1):
        losses: dict[str, list[float]] = {}
        for line in job.said(me):
            if line.startswith("{"):
                losses |= json.loads(line)
        other = 1 - me
        assert losses["own"][other] < 0.5 * losses["initial"][other]
        assert max(losses["merged"]) < 0.5 * min(losses["initial"])
        merged.append(losses["merged"])
    assert merged[0] == merged[1]
