"""Workers may hold an adapter and its frozen base in different precisions."""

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


WIDENED = SCRIPT.replace("before = ", "base.float()\nbefore = ")
"""as peft prepares a quantised model"""


@pytest.mark.parametrize("saved_as", ["float", "bfloat16"])
def test_a_base_that_was_widened_again_is_accepted(job: Job, saved_as: str) -> None:
    script = WIDENED.replace("base.to(", f"base.{saved_as}().to(")
    assert job.run(config(2), script, ["float16", "0"])["faults"] == []
    assert job.said(0)[-1] == job.said(1)[-1]


@pytest.mark.parametrize("arguments", [["float16", "1"], ["bfloat16", "0"]])
def test_another_widened_base_is_refused(job: Job, arguments: list[str]) -> None:
    """In the same precision, one other value is enough."""
    script = WIDENED.replace("base.to(", "base.weight[0, 1] = me\nbase.to(")
    with pytest.raises(ModelError, match=r"0\.weight is frozen, but differs"):
        job.run(config(2), script, arguments)


ADAPTER = """
import sys, time, torch, decent

me = decent.world().me
dtype = getattr(torch, sys.argv[1 + me])
model = torch.nn.Linear(8, 1, bias=False).to(dtype)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
with decent.Gossip(model, optimizer) as gossip:
    for _ in range(80):
        optimizer.zero_grad()
        x = torch.randn(32, 8)
        (model(x.to(dtype))[:, 0] - 0.3 * x.sum(1)).square().mean().backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.01)
    gossip.merge()
print(*model.weight[0].bfloat16().tolist())
"""


@pytest.mark.long(unless=["dtypes1"])
@pytest.mark.parametrize("dtypes", [["bfloat16", "float32"], ["float32", "bfloat16"]])
def test_learnable_parameters_in_two_precisions_end_equal(job: Job, dtypes: list[str]) -> None:
    outcome = job.run(config(2), ADAPTER, dtypes)
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])
    assert job.said(0)[-1] == job.said(1)[-1]
    assert [*map(float, job.said(0)[-1].split())] == pytest.approx([0.3] * 8, abs=0.02)


def test_float64_is_another_model(job: Job) -> None:
    with pytest.raises(ModelError, match="the models of the workers differ"):
        job.run(config(2), ADAPTER, ["float32", "float64"])
