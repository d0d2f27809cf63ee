"""Sites with different scanners save one model with batch norm, which is right for both."""

import pytest
import torch
from real.runs import Project
from safetensors.torch import load_file

from attached.compare import Comparison

SCRIPT = """
import os, time, torch, toy
from safetensors.torch import save_file
from sklearn.datasets import load_digits
from torch import nn
site = int(os.environ["RANK"])
digits = load_digits()
pictures = torch.tensor(digits.images / 16).float()[:1280, None]
x = pictures[:880], 0.5 * pictures[880:] + 1
y = torch.tensor(digits.target[:1280]).split(880)
torch.manual_seed(0)
model = nn.Sequential(
    nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(),
    nn.Conv2d(16, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(256, 10),
)
optimizer = torch.optim.Adam(model.parameters(), 0.002)
loader = toy.data.DataLoader(toy.data.TensorDataset(x[site], y[site]), 32, shuffle=True)
for epoch in range(8):
    model.train()
    for batch, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(batch), labels).backward()
        time.sleep(0.01)
        optimizer.step()
    model.eval()
toy.note(accuracy=[float((model(x[k]).argmax(1) == y[k]).float().mean()) for k in (0, 1)])
save_file(model.state_dict(), os.path.join(os.environ["NOTES"], f"../{site}.safetensors"))
"""


@pytest.mark.real
@pytest.mark.long(unless=["all"])
@pytest.mark.parametrize("averaging", ["all", "gossip"])
def test_sites_save_the_pooled_statistics(project: Project, averaging: str) -> None:
    both = Comparison(project, SCRIPT)
    run = both.run_together(2, "work.data=private", f"averaging={averaging}")
    run.check_merged([0, 1])
    for site in 0, 1:
        saved = load_file(both.together.folder.parent / f"{site}.safetensors")
        torch.testing.assert_close(saved, run.merged)
        for name in "1.running_mean", "1.running_var":
            assert saved[name].equal(run.merged[name])
        assert min(both.together.noted("accuracy", site)[0]) > 0.8
