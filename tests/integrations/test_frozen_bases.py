"""The frozen base of an adapter stays where it is, and each worker may load it in its own way."""

from pathlib import Path

import pytest
import torch
from diffusers import UNet2DConditionModel
from experts import small_pipelines
from real.conftest import project as project
from real.runs import Project, Run
from safetensors.torch import load_file

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]


def checkpoints_of(run: Run) -> list[Path]:
    """Return the files with the training's part of all checkpoints."""
    files = [*run.folder.glob("workers/**/*training*.pt")]
    assert files, [*run.folder.rglob("*")]
    return files


DIFFUSERS = """
import diffusers, peft, torch
torch.manual_seed(0)
unet = diffusers.UNet2DConditionModel.from_pretrained("base")
if {is_unnamed}:
    unet = diffusers.UNet2DConditionModel.from_config(dict(unet.config, _name_or_path=""))
unet.requires_grad_(False)
unet.add_adapter(peft.LoraConfig(r=2, target_modules=["to_q", "to_v"]))
optimizer = torch.optim.AdamW([each for each in unet.parameters() if each.requires_grad], 0.01)
for x in torch.utils.data.DataLoader(torch.randn(24, 4, 8, 8), 4):
    unet(x, 5, torch.ones(len(x), 2, 8)).sample.square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
unet.save_lora_adapter("own")
"""


@pytest.mark.long
@pytest.mark.parametrize("is_unnamed", [False, True])
def test_the_run_folder_has_only_the_adapter_of_diffusers(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_unnamed: bool
) -> None:
    monkeypatch.chdir(project.folder)
    small_pipelines.make("stable_diffusion").unet.save_pretrained("base")
    script = DIFFUSERS.format(is_unnamed=is_unnamed)
    run = project.launch(script, 2, "runtime.checkpoint_every=3")
    run.check_merged([0, 1])
    for file in run.folder.rglob("*.safetensors"):
        assert all(".lora_" in name for name in load_file(file)), file
    for file in checkpoints_of(run):
        assert torch.load(file, weights_only=False)["model"] == {}
    name = "pytorch_lora_weights.safetensors"
    torch.testing.assert_close(load_file(run.folder / name), load_file(f"own/{name}"))
    unet = UNet2DConditionModel.from_pretrained("base")
    unet.load_lora_adapter(run.folder, prefix=None, weight_name=name)
    assert any(each.any() for name, each in unet.named_parameters() if "lora_B" in name)


STORED_DIFFERENTLY = """
import os
me = int(os.environ["RANK"])
import accelerate, bitsandbytes, torch
from torch import nn
torch.manual_seed(0)
data = torch.randn(640, 512)
base = nn.Linear(512, 512).requires_grad_(False)
way = {ways}[me]
model = nn.Sequential(base, nn.BatchNorm1d(512), nn.Linear(512, 1))
if way == "4 bits":
    model[0] = bitsandbytes.nn.LinearNF4(512, 512, compute_dtype=torch.float32)
    model[0].load_state_dict(base.state_dict())
    model[0].requires_grad_(False).to("cpu")
if way == "offloaded":
    accelerate.cpu_offload(base, "cpu")
if way == "bfloat16":
    base.bfloat16().register_forward_pre_hook(lambda _, x: x[0].bfloat16())
    base.register_forward_hook(lambda _, x, y: y.float())
optimizer = torch.optim.SGD(model[1:].parameters(), 0.001)
for x in torch.utils.data.DataLoader(data, 64):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.long
@pytest.mark.parametrize("first", [0, 1])
def test_each_worker_may_store_the_base_in_its_own_way(project: Project, first: int) -> None:
    ways = ["float32", "4 bits", "offloaded", "bfloat16"]
    script = STORED_DIFFERENTLY.format(ways=ways[first:] + ways[:first])
    run = project.launch(script, 4, "runtime.checkpoint_every=5")
    run.check_merged(range(4))
    assert run.summary["buffers"]["norm statistics"]["policy"] == "average"
    for file in checkpoints_of(run):
        assert file.stat().st_size < 512 * 512 / 4, file
