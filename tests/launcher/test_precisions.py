"""Workers may hold the frozen base of an adapter in different precisions."""

from __future__ import annotations

import pytest

from decent.errors import ModelError

from .jobs import Job, config

pytestmark = pytest.mark.real

SCRIPT = """
import sys, torch, decent

me = decent.world().me
torch.manual_seed(int(sys.argv[2]) * me)
base = torch.nn.Linear(300, 300).requires_grad_(False)
base.to(getattr(torch, sys.argv[1] if me else "bfloat16"))
before = base.weight.clone()
model = torch.nn.ModuleList([base, torch.nn.Linear(300, 1), torch.nn.BatchNorm1d(1)])
optimizer = torch.optim.SGD(model[1].parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    for _ in range(10):
        optimizer.zero_grad()
        x = base(torch.randn(4, 300).to(before.dtype)).float()
        model[2](model[1](x) + me).square().mean().backward()
        optimizer.step()
        gossip.step()
    gossip.merge()
assert base.weight.equal(before)
print(model[1].weight.sum().item(), model[2].running_mean.item())
"""


@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_the_same_base_is_accepted_and_stays(job: Job, dtype: str) -> None:
    assert job.run(config(2), SCRIPT, [dtype, "0"])["faults"] == []
    assert job.said(0)[-1] == job.said(1)[-1]


def test_another_base_is_refused(job: Job) -> None:
    with pytest.raises(ModelError, match=r"0\.weight is frozen, but differs"):
        job.run(config(2), SCRIPT, ["float16", "1"])
