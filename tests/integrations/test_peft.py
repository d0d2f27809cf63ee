"""A run on a model of peft leaves an adapter that peft opens, and stores the base only once."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import decent
from decent.model.low_rank import LowRankUpdate, cut_to_rank, factor_pairs, mean_change, norm

peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]

SCRIPT = """
import os
os.environ["HF_HUB_OFFLINE"] = "1"
import torch, decent
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

if {loaded}:
    base = AutoModelForCausalLM.from_pretrained("{base}")
else:
    config = AutoConfig.from_pretrained("{base}")
    config.name_or_path = ""
    base = AutoModelForCausalLM.from_config(config)
model = get_peft_model(base, LoraConfig(r=4, target_modules=["q_proj", "v_proj"]))
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.02)
with decent.Gossip(model, optimizer, steps=30) as gossip:
    for _ in range(gossip.steps, 30):
        text = torch.randint(64 * decent.world().me, 64 + 64 * decent.world().me, (4, 16))
        optimizer.zero_grad()
        model(input_ids=text, labels=text).loss.backward()
        optimizer.step()
        gossip.step()
"""


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A small language model, whose embedding alone has half a megabyte."""
    folder = tmp_path_factory.mktemp("base")
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=1024,
        hidden_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
        intermediate_size=256,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def train(folder: Path, base: Path, loaded: bool = True) -> decent.Result:
    script = folder / "tune.py"
    script.write_text(SCRIPT.format(base=base, loaded=loaded))
    settings = {"schedule.name": "never", "runtime.checkpoint_every": 10}
    return decent.run(script, folder / "run", workers=2, settings=settings)


@pytest.mark.long
def test_the_adapter_is_the_mean_of_what_the_workers_have_learnt(
    tmp_path: Path, base: Path
) -> None:
    result = train(tmp_path, base)
    assert result.ok
    run = result.folder
    own = [load_file(run / f"workers/{me}/model.safetensors") for me in (0, 1)]
    pairs = factor_pairs(own[0])
    assert len(pairs) == 4

    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    model = peft.PeftModel.from_pretrained(model, run)
    merged = dict(model.named_parameters())
    for a, b in pairs.items():
        changes = [LowRankUpdate(each[b].double(), each[a].double()) for each in own]
        exact = mean_change(changes, [1.0, 1.0])
        best = cut_to_rank(exact, 4)
        found = (merged[b] @ merged[a]).detach().double()
        error = torch.linalg.norm(found - exact.b @ exact.a)
        smallest = torch.linalg.norm(best.b @ best.a - exact.b @ exact.a)
        assert error < smallest + 0.01 * norm(exact)
    assert result.summary["buffers"]["adapters"]["factors_off"] > 0.01

    size = (base / "model.safetensors").stat().st_size
    assert sum(path.stat().st_size for path in run.rglob("*") if path.is_file()) < size
    assert json.loads((run / "adapter_config.json").read_text())["r"] == 4


@pytest.mark.long
def test_a_base_that_has_no_name_is_in_the_merged_model(tmp_path: Path, base: Path) -> None:
    result = train(tmp_path, base, loaded=False)
    assert result.merged is not None
    shutil.copyfile(base / "config.json", tmp_path / "config.json")
    shutil.copyfile(result.merged, tmp_path / "model.safetensors")
    _, told = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(told.values())
