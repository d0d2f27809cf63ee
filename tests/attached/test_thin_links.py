"""Real workers on links of a few hundredths of a bit per parameter and step."""

import math
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from decent.files.writing import read_json

pytestmark = pytest.mark.real

SCRIPT = """
import sys, time, torch
from torch import nn
torch.manual_seed(0)
x = torch.randn(1280, 384)
y = (x @ torch.randn(384, 10)).argmax(1)
model = nn.Sequential(nn.Linear(384, 384), nn.ReLU(), nn.Linear(384, 10))
optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
for a, b in torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 32):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(a), b).backward()
    time.sleep(0 if "alone" in sys.argv else 0.012 * len(a))
    optimizer.step()
if "save" in sys.argv:
    torch.save(model.state_dict(), "model.pt")
    with torch.no_grad():
        torch.save(nn.functional.cross_entropy(model(x), y), "loss.pt")
"""


def launch(folder: Path, averaging: str, bandwidth: str, *words: str) -> subprocess.Popen[str]:
    (folder / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "decent", "launch", "-n", "2", "--averaging", averaging]
    command += ["--set", f"exchange.bandwidth={bandwidth}", "-o", "run", "train.py", *words]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(command, cwd=folder, text=True, **output)


@pytest.mark.long(unless=["gossip"])
@pytest.mark.parametrize("averaging", ["gossip", "all"])
def test_the_saved_model_is_the_merge_and_has_the_training(averaging: str, tmp_path: Path) -> None:
    run = launch(tmp_path, averaging, "30kbit", "save")
    output, _ = run.communicate()
    assert run.returncode == 0, output
    saved = torch.load(tmp_path / "model.pt")
    torch.testing.assert_close(
        load_file(tmp_path / "run/merged.safetensors"), saved, rtol=0, atol=0
    )
    gained = math.log(10) - torch.load(tmp_path / "loss.pt")
    summary = read_json(tmp_path / "run/summary.json")
    assert not summary["notices"]
    assert "factors" in summary["account"]
    assert summary["workers"][0]["bytes"]["sent"] < 384 * 384  # 8 bits for each value
    subprocess.run([sys.executable, "train.py", "save", "alone"], cwd=tmp_path, check=True)
    assert gained > 0.75 * (math.log(10) - torch.load(tmp_path / "loss.pt"))


@pytest.mark.long
def test_a_run_that_is_stopped_in_its_merge_prints_no_traceback(tmp_path: Path) -> None:
    with launch(tmp_path, "gossip", "5kbit") as run:
        assert run.stdout is not None
        assert any("taking the mean of all models" in line for line in run.stdout)
        run.terminate()
        output = run.stdout.read()
    assert "interrupted" in output
    assert "Traceback" not in output
