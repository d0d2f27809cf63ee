"""Workers that do not train the same are noticed, and scripted models are trained like others."""

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import optim

from decent.learning.disagreement import compare_setups, describe_setup
from decent.model.model_file import load_state
from decent.observe.summary import find_warnings
from decent.system.fork_server import HASH_SEED, worker_variables
from launcher.jobs import Job, config

Make = Callable[[Any], optim.Optimizer]


def scheduled(optimizer: optim.Optimizer) -> optim.Optimizer:
    optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.0)  # a warm-up
    return optimizer


@pytest.mark.parametrize(
    ("other", "words"),
    [
        (lambda p: optim.AdamW(p, lr=0.01, foreach=True), ""),
        (lambda p: optim.AdamW(p, lr=torch.tensor(0.01)), ""),
        (lambda p: scheduled(optim.AdamW(p, lr=0.01)), ""),
        (lambda p: scheduled(optim.AdamW(p, lr=0.02)), "lr is 0.02 there, and 0.01 at worker 0"),
        (lambda p: optim.AdamW(p, lr=0.01, betas=(0.9, 0.95)), "betas is 0.9, 0.95 there"),
        (lambda p: optim.AdamW(p, lr=0.01, weight_decay=0), "weight_decay is 0 there"),
        (lambda p: optim.SGD(p, lr=0.01), "it is SGD there, and AdamW at worker 0"),
    ],
)
def test_hyperparameters_are_compared(other: Make, words: str) -> None:
    parameters = [torch.nn.Parameter(torch.zeros(1))]
    first = describe_setup([optim.AdamW(parameters, lr=0.01)])
    warnings = "".join(compare_setups(describe_setup([other(parameters)]), first, 1))
    assert words in warnings
    assert bool(words) == bool(warnings)


def test_a_set_has_one_order_unless_the_user_chooses_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    def order() -> bytes:
        command = [sys.executable, "-c", "print(set('abcdefghijkl'))"]
        return subprocess.check_output(command, env=os.environ | worker_variables())

    monkeypatch.delenv(HASH_SEED, raising=False)
    common = order()
    assert order() == common
    monkeypatch.setenv(HASH_SEED, "7")
    assert order() != common
    first = describe_setup([])
    [warning] = compare_setups({**first, "hashes": first["hashes"] + 1}, first, 1)
    assert HASH_SEED in warning


SCRIPT = """
import sys, torch, decent
from torch import nn

me = decent.world().me
model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
head = nn.Parameter(torch.ones(3, 2))
parameters, rate = [*model.parameters()], 0.01
if sys.argv[1] == "differ":
    parameters, rate = [*parameters, head], 0.01 * (me + 1)
elif sys.argv[1] == "script":
    model = torch.jit._script.script(model)
else:
    model = torch.jit._trace.trace(model, torch.randn(8, 4))
optimizer = torch.optim.SGD(parameters, lr=rate)
with decent.Gossip(model, optimizer) as gossip:
    for _ in range(30):
        optimizer.zero_grad()
        model(torch.randn(8, 4) + me).square().mean().backward()
        optimizer.step()
        gossip.step()
    gossip.merge(batches=[torch.randn(8, 4) + me])
torch.save(model.state_dict(), f"{decent.world().folder}/../{me}.pt")
"""


@pytest.mark.real
def test_the_summary_names_the_differences(job: Job) -> None:
    outcome = job.run(config(2), SCRIPT, ["differ"])
    warnings = find_warnings(outcome)
    assert sum("not in the model (of shape [3, 2])" in each for each in warnings) == 1
    assert sum("lr is 0.02 there, and 0.01 at worker 0" in each for each in warnings) == 1


@pytest.mark.long(unless=["trace"])
@pytest.mark.real
@pytest.mark.parametrize("how", ["script", "trace"])
def test_a_torchscript_model_is_merged(job: Job, how: str) -> None:
    """TorchScript has public names only up to torch 2.15."""
    outcome = job.run(config(2), SCRIPT, [how])
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])
    assert not any(each.get("notices") for each in outcome["results"])
    merged = load_state(job.folder / "run/merged.safetensors")
    for me in (0, 1):
        held = torch.load(job.folder / f"{me}.pt")
        assert all(torch.equal(held[name], tensor) for name, tensor in merged.items())
