"""`Gossip` in a script that was not launched by decent: alone, or in a process group."""

import multiprocessing
import os
import subprocess
import sys
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import distributed, nn

import decent
from decent.errors import ConfigError, ModelError
from decent.files import journal
from decent.files.writing import read_json
from decent.model.model_file import load_state
from decent.runtime.world import World
from decent.topology import family

SCRIPT = """
import sys
import torch
import decent

torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.Adam(model.parameters())
gossip = decent.Gossip(model, optimizer)
for _ in range(20):
    model(torch.ones(4, 3)).square().mean().backward()
    optimizer.step()
    gossip.step(loss=1.0)
gossip.log(accuracy=0.5)
print(__name__, sys.argv[1:], gossip.merge(), gossip.mean(torch.ones(2).numpy()).tolist())
"""


def small() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(3, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_script_and_run_must_agree_on_merge_apart(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="'apart' in the script, but 'mean' in the run"):
        decent.Gossip(*small(), schedule="never", merge="apart", world=World(folder=tmp_path))
    with decent.Gossip(*small(), schedule="never", merge="apart") as gossip:
        assert gossip.merge() == [0]
        with pytest.raises(ModelError, match="kept apart"):
            gossip.mean(np.ones(2))


def test_a_script_does_not_ignore_a_rendezvous(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_RENDEZVOUS", "10.0.0.1:29400")
    with pytest.raises(ConfigError, match=r"Start it with: decent worker SCRIPT\.py"):
        decent.Gossip(*small())


def test_alone_gossip_changes_nothing() -> None:
    model, optimizer = small()
    where = [parameter.data_ptr() for parameter in model.parameters()]
    before = [parameter.clone() for parameter in model.parameters()]
    with decent.Gossip(model, optimizer, steps=5, schedule="never", dynamics="gossip") as gossip:
        for _ in range(5):
            gossip.step(loss=1.0)
        gossip.log(accuracy=0.5)
        assert gossip.merge() == [0]
        assert gossip.mean(np.arange(3.0)).tolist() == [0, 1, 2]
    assert gossip.waits_s == []
    assert gossip.wait_ms() == {}
    assert [parameter.data_ptr() for parameter in model.parameters()] == where  # not even moved
    assert all(map(torch.equal, before, model.parameters()))
    assert not optimizer._optimizer_step_pre_hooks  # nor is the optimizer slowed
    assert gossip.close() == {}


def test_alone_in_a_folder_it_writes_the_files_of_a_run(tmp_path: Path) -> None:
    model, optimizer = small()
    with decent.Gossip(
        model, optimizer, topology=family("ring", 1), world=World(folder=tmp_path)
    ) as gossip:
        gossip.step(loss=2.0)
        gossip.log(accuracy=0.5)
        gossip.merge()
        gossip.log(accuracy=0.75)
    gossip.log(recall=0.25)  # also after the end of the block
    result = read_json(tmp_path / "workers/0/result.json")
    assert (result["steps"], result["loss"], result["merged_among"]) == (1, 2.0, [0])
    assert result["metrics"] == {"accuracy": 0.5}
    assert result["merged"] == {"accuracy": 0.75, "recall": 0.25}
    lines = [*journal.read(tmp_path / "workers/0/metrics.jsonl", "metrics")]
    assert lines[-1] == {"step": 1, "merged": True, "recall": 0.25}
    assert torch.equal(load_state(tmp_path / "merged.safetensors")["weight"], model.weight)


def test_impossible_uses_are_refused(tmp_path: Path) -> None:
    model, optimizer = small()
    world = World(folder=tmp_path)
    first = decent.Gossip(model, optimizer, topology=family("ring", 1), world=world)
    first.merge()
    with pytest.raises(ConfigError, match="a second Gossip in worker 0 of a run"):
        decent.Gossip(model, optimizer, topology=family("ring", 1), world=world)
    first.close()
    decent.Gossip(model, optimizer, topology=family("ring", 1), world=world).close()
    with pytest.raises(ModelError, match="after the next one was created"):
        first.log(accuracy=0.5)
    with pytest.raises(ConfigError, match=r"decent launch -n 4"):
        decent.Gossip(model, optimizer, topology=family("ring", 4))
    gossip = decent.Gossip(model, optimizer)
    with pytest.raises(ModelError, match="before merge"):
        gossip.mean(np.ones(1))
    gossip.merge()
    with pytest.raises(ModelError, match="called twice"):
        gossip.merge()


@pytest.mark.long
@pytest.mark.real
def test_a_script_runs_with_plain_python(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, script, "--a", "b"], cwd=tmp_path, capture_output=True, text=True,
        timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout == "__main__ ['--a', 'b'] [0] [1.0, 1.0]\n"
    assert list(tmp_path.iterdir()) == [script]


def member(rank: int, store: str, said: Connection) -> None:
    """Run one of two processes, with parameters 1 and 2, statistics 0 and 10, weights 1 and 3.
    Both start with the parameters of rank 0."""
    distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    model = nn.Sequential(nn.Linear(2, 1), nn.BatchNorm1d(1))
    nn.init.constant_(model[0].weight, 5.0 + rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gossip = decent.Gossip(model, optimizer, merge="weighted")
    assert (gossip.world.me, gossip.world.n) == (rank, 2)
    assert model[0].weight.tolist() == [[5.0, 5.0]]
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(1.0 + rank)
        model[1].running_mean.fill_(10.0 * rank)
    with gossip:
        gossip.step()
    assert {v for p in model.parameters() for v in p.flatten().tolist()} == {1.5}
    among = gossip.merge(samples=[1, 3][rank])  # replaces the weights 1 and 1
    values = {v for p in model.parameters() for v in p.flatten().tolist()}
    mean = gossip.mean(np.array([float(rank)]), 1.0)
    said.send((among, values, model[1].running_mean.item(), mean.tolist()))
    distributed.destroy_process_group()


@pytest.mark.real
def test_merge_in_a_process_group_is_the_weighted_mean(tmp_path: Path) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["decent.process.warm"])
    ends = [context.Pipe() for _ in range(2)]
    store = str(tmp_path / "store")
    pair = [context.Process(target=member, args=(r, store, ends[r][1])) for r in (0, 1)]
    try:
        for each in pair:
            each.start()
        for ours, _ in ends:
            assert ours.poll(60)
            assert ours.recv() == ([0, 1], {1.75}, 7.5, [0.5])
    finally:
        for each in pair:
            each.kill()
            each.join()
