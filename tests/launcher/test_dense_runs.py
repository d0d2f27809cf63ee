"""Real runs with a model that is large enough for the dense code."""

import pytest
import torch
from cli.conftest import decent

from decent.model.model_file import load_state
from decent.observe.summary import summarise
from launcher.jobs import Job, config

pytestmark = [pytest.mark.real, pytest.mark.long]
SCRIPT = """
import os, pathlib, signal, time, torch, decent
me = decent.world().me
model = torch.nn.ParameterDict({"x": torch.full((1 << 17,), 2.0)})
x = model["x"]
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
killed = pathlib.Path(__file__).with_name("killed")
with decent.Gossip(model, optimizer) as gossip:
    def train(target):
        x.grad = x.detach() - target + 0.1 * torch.randn_like(x)
        optimizer.step()
        gossip.step()
        time.sleep(0.02)
        return gossip._session.status()["dense_rounds"]

    while not killed.exists():
        if train(1.0) >= 10 and me == 0:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
    before = train(1.0)
    while train(1.0) < before + 10:
        pass
    for _ in range(100):
        train(0.5)
torch.save(x.data, killed.with_name(f"{me}.pt"))
"""


def test_the_others_merge_if_a_worker_is_killed_during_dense_rounds(job: Job) -> None:
    """That is worker 0, which would also write the merged model."""
    outcome = job.run(config(3), SCRIPT)
    summary = summarise(job.config, job.config.make_topology(), outcome)
    others = [1, 2]
    assert summary["merged_among"] == others
    merged = load_state(job.folder / "run/merged.safetensors")["x"]
    assert (merged - 0.5).abs().max() < 0.2
    for me in others:
        assert torch.equal(torch.load(job.folder / f"{me}.pt"), merged)
    assert decent("report", "--audit", job.folder / "run").exit_code == 0
