"""Test unchanged scripts that use a GradScaler or CUDA graphs."""

import re

import pytest
from real.runs import Project

pytestmark = pytest.mark.real
OVERFLOWS = """
import torch
from decent.user_scripts.step_size import _RecentGradients

def advance(self, original=_RecentGradients.advance):
    rows = original(self)
    if not rows.any():
        print("LEFT OUT", step)
    return rows

_RecentGradients.advance = advance
model = torch.nn.Linear(256, 1)
optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(0.001), fused={fused})
scaler = torch.amp.GradScaler("cpu")
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(320, 256), 32)):
    optimizer.zero_grad()
    scaler.scale(model(x).square().mean()).backward()
    if step in (0, 5):
        model.weight.grad[0, 1] = torch.inf  # not a value that decent samples
    scaler.step(optimizer)
    scaler.update()
"""
CAPTURES = """
import torch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(4):
    if step == 3:  # after the usual warm-up
        torch.cuda.is_initialized = torch.cuda.is_current_stream_capturing = lambda: True
        torch.Tensor.item = torch.Tensor.cpu = torch.Tensor.numpy = None
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.long(unless=["False"])
@pytest.mark.parametrize("fused", [False, True])
def test_overflows_are_left_out_of_the_correction_for_adam(project: Project, fused: bool) -> None:
    run = project.launch(OVERFLOWS.format(fused=fused), 2)
    assert re.findall(r"LEFT OUT (\d+)", run.log(0)) == ["0", "1", "5"]


def test_a_step_in_a_cuda_graph_is_refused(project: Project) -> None:
    project.write(CAPTURES)
    command = project.start("launch", "-n", "2", "train.py")
    project.check_exit(command, 1)
    assert "records optimizer.step() in a CUDA graph" in command.output
