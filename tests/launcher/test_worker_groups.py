"""Workers of several processes, which act as one worker for all others."""

import numpy as np
import pytest
from cli.conftest import decent

from decent.errors import ConfigError
from decent.model.model_file import load_state
from launcher.averaging import check_outcome
from launcher.jobs import Job, config

pytestmark = pytest.mark.real

ISLANDS = """
import os, signal, time
from pathlib import Path
import torch, decent
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

distributed.init_process_group("gloo")
me, rank = decent.world().me, distributed.get_rank()
model = nn.Sequential(nn.Linear(20, 31), nn.BatchNorm1d(31), nn.ReLU(), nn.Linear(31, 1))
model[0].bias.requires_grad_(False).fill_(me)  # averaged in the merge, as it differs
if me == 0:
    model = DistributedDataParallel(model)
else:
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
with decent.Gossip(model, optimizer) as gossip:
    began, over = gossip.steps, torch.tensor(0.0)
    print("rank", rank, "begins at", began, "with", len(optimizer.state), "states", flush=True)
    while not over:
        optimizer.zero_grad()
        x = torch.randn(8, 20)
        (model(x) - x.sum(1, keepdim=True) * me).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.03)
        if (me, rank) == (1, 1) and gossip.steps >= 70 and not began:
            os.kill(os.getpid(), signal.SIGKILL)
        if began and gossip.steps > began + 50:
            Path("back").touch()
        over = torch.tensor(float(Path("back").exists()))
        distributed.all_reduce(over)  # all stop at one step
    gossip.merge()
    vector = [getattr(p.data, "full_tensor", lambda p=p: p.data)() for p in model.parameters()]
    buffers = [each for each in model.buffers() if each.is_floating_point()]
    torch.save(torch.cat([v.reshape(-1).double() for v in vector + buffers]), f"{me}-{rank}.pt")
"""


@pytest.mark.long
def test_worker_groups_train_restart_and_merge(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    """One has a model in several copies, the other one in parts, and loses a process on the way:
    all of it comes back from its checkpoint, and nobody else has waited."""
    import torch

    monkeypatch.chdir(job.folder)
    settings = {"runtime__gpus_per_worker": 2, "runtime__restarts": 1}
    outcome = job.run(config(2, runtime__checkpoint_every=25, **settings), ISLANDS)
    assert outcome["faults"] == []
    [restart] = outcome["restarts"]
    assert "rank 1 of its 2 processes failed" in restart["what"]
    assert outcome["merged_among"] == [0, 1]
    check_outcome("all", outcome)
    began = [line for line in job.said(1) if " begins at " in line]
    assert sorted(line[:17] for line in began[:2]) == ["rank 0 begins at ", "rank 1 begins at "]
    back = [int(line.split()[4]) for line in began[2:]]
    assert len(back) == 2
    assert back[0] == back[1] >= 25
    assert all("with 5 states" in line for line in began[2:])
    assert decent("report", "--audit", job.folder / "run").exit_code == 0
    held = [torch.load(job.folder / f"{me}-{rank}.pt") for me in (0, 1) for rank in (0, 1)]
    for each in held[1:]:
        np.testing.assert_allclose(each, held[0], atol=1e-6)
    merged = load_state(job.folder / "run/merged.safetensors")
    assert {name: tuple(each.shape) for name, each in merged.items()}["0.weight"] == (31, 20)
    first, second = (each["weight"] for each in outcome["results"])
    assert merged["0.bias"].unique().tolist() == pytest.approx([second / (first + second)])


TALKATIVE = """
import torch, decent
from torch import distributed

distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
with decent.Gossip(model, torch.optim.SGD(model.parameters(), lr=0.1)):
    distributed.barrier()
    for line in range(3000):
        print("rank", distributed.get_rank(), "says", line)
"""


@pytest.mark.long(unless=["1"])
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_lines_of_the_ranks_are_not_mixed(
    job: Job, monkeypatch: pytest.MonkeyPatch, unbuffered: str
) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    job.run(config(1, runtime__gpus_per_worker=2), TALKATIVE)
    expected = [f"rank {rank} says {line}" for rank in (0, 1) for line in range(3000)]
    assert sorted(line for line in job.said(0) if "says" in line) == sorted(expected)


def test_models_that_a_worker_group_cannot_train_are_refused(job: Job) -> None:
    with pytest.raises(ConfigError, match="needs a script"):
        config(2, runtime__gpus_per_worker=2).check()
    alone = "import torch, decent\nm = torch.nn.Linear(1, 1)\n"
    alone += "decent.Gossip(m, torch.optim.SGD(m.parameters(), lr=0.1))"
    with pytest.raises(ConfigError, match="distributed is not initialised"):
        job.run(config(2, runtime__gpus_per_worker=2), alone)
