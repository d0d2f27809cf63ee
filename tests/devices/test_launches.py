"""Real runs of an unchanged script whose model is on the strict device."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from real.runs import Project, Run

pytestmark = pytest.mark.real
VALUES = 2 * 512 * 512
SCRIPT = """
import json, time, torch

torch.manual_seed(0)
layers = [torch.nn.Linear(512, 512, bias=False) for _ in range(2)]
model = torch.nn.Sequential(*layers).to("strict")
optimizer = torch.optim.SGD(model.parameters(), 5.0)
basis = torch.randn(8, 512) / 8**0.5
data = torch.randn(16 * 40, 8) @ basis
losses = []
for step, x in enumerate(torch.utils.data.DataLoader(data, 16)):
    time.sleep(0.004 * len(x))
    x = x.to("strict")
    optimizer.zero_grad()
    loss = (model(x) - x).square().mean() / 10
    loss.backward()
    optimizer.step()
    losses.append(loss.detach())
    if step == 30:
        counts = torch.strict.counts()
print("said", json.dumps({"losses": [each.item() for each in losses], **counts._asdict()}))
"""


def launch(project: Project, variables: dict[str, str], *options: str, script: str = SCRIPT) -> Run:
    """Run the script on two workers, and check that they have learned together."""
    words = ["launch", "-n", "2", "-o", project.run.folder, *options, project.write(script)]
    command = [sys.executable, "-m", "decent", *words]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr + project.describe()
    run = project.run
    run.check_merged(range(2))
    for me in range(2):
        [losses] = run.said(me, "losses")
        assert sum(losses[-3:]) < sum(losses[:3]) / 10
    assert "compressed updates" in run.audit()
    return run


@pytest.mark.parametrize("options", [[], ["--set", "averaging=gossip"]], ids=["default", "gossip"])
def test_the_store_moves_to_the_device(strict: Path, project: Project, options: list[str]) -> None:
    run = launch(project, {"PYTHONPATH": str(strict)}, *options)
    for me in range(2):
        assert "host memory" not in run.log(me)
        # The weights, their gradients and the reference take 4 bytes each.
        assert run.said(me, "allocated")[0] >= 12 * VALUES


def test_a_store_without_room_stays_on_the_host(strict: Path, project: Project) -> None:
    variables = {"PYTHONPATH": str(strict)}
    command = [sys.executable, project.write(SCRIPT.replace("time.sleep", ""))]
    alone = subprocess.check_output(command, env=os.environ | variables, text=True)
    peak = json.loads(re.findall("said (.*)", alone)[0])["peak"]
    run = launch(project, variables | {"STRICT_MEMORY_BYTES": str(peak + 2 * VALUES)})
    for me in range(2):
        assert "host memory" in run.log(me)
        assert run.said(me, "allocated")[0] < 12 * VALUES


@pytest.mark.parametrize("loader", ["DataLoader", "Tensor.split"])
def test_a_script_gets_all_of_the_card_if_it_needs_that_later(
    strict: Path, project: Project, loader: str
) -> None:
    total = 100 * VALUES
    later = f"""
    if step == 15:  # alone it has the weights, their gradients and a few small tensors
        torch.empty({total - 10 * VALUES}, dtype=torch.uint8, device="strict")
    if step == 30:"""
    script = SCRIPT.replace("\n    if step == 30:", later)
    if loader != "DataLoader":
        script = script.replace("utils.data.DataLoader", loader)
    variables = {"PYTHONPATH": str(strict), "STRICT_MEMORY_BYTES": str(total)}
    run = launch(project, variables, script=script)
    for me in range(2):
        assert "starts again and exchanges in host memory" in run.log(me)
