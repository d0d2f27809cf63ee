"""`decent launch script.py`: a user's own training loop, once in each worker."""

from pathlib import Path

import pytest

from decent.errors import ModelError
from launcher.jobs import SCRIPT, Job, config

pytestmark = pytest.mark.real

OWN_SCHEDULE = (
    SCRIPT.replace(
        "gossip = decent.Gossip(model, optimizer)",
        '''
import re
import helper  # a module beside the script

class Late:
    """A schedule of the script's own: nothing before step 10."""

    def __init__(self, first):
        self.first = first

    def contacts(self, view: decent.View):
        time = self.first
        while True:
            yield time, helper.choose(view)
            time += 1.0

gossip = decent.Gossip(model, optimizer, schedule=Late(10.0), dynamics="gossip")
''',
    )
    + """
trace = gossip.world.folder / f"workers/{me}/trace.jsonl"
for step in range(40):
    while step == 10 and not re.search('"event":"(request|skip)"', trace.read_text()):
        time.sleep(0.05)
    optimizer.zero_grad()
    (model(torch.ones(8, 4)) - me).square().mean().backward()
    optimizer.step()
    gossip.step(loss=float(step))
print("merged", gossip.merge(samples=10))
if me == 0:
    gossip.log(answer=42.0)
"""
)  # never closed: a script need not
FAILING = (
    SCRIPT
    + """
for step in range(40):
    optimizer.step()
    gossip.step()
    time.sleep(0.01)
    if me == 1 and step == 20:
        print("about to fail")
        raise ValueError("\\nno such word\\nsee https://example.org/words\\n")
    if me == 4 and step == 10:
        gossip.mean(None)
    if me == 3 and step == 10:
        import atexit
        atexit.register(print, "good-bye")
        sys.exit("given up")
print("merged", gossip.merge())
"""
)


def test_a_script_with_a_schedule_of_its_own(job: Job, tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("def choose(view):\n    return view.draw_peer()\n")
    outcome = job.run(config(3, topology__rate=0.2), OWN_SCHEDULE)
    assert outcome["faults"] == []
    assert outcome["merged_among"] == [0, 1, 2]
    assert outcome["merged"] == {"answer": 42.0}
    for me, result in enumerate(outcome["results"]):
        assert job.said(me)[-1] == "merged [0, 1, 2]"
        assert (result["steps"], result["loss"]) == (40, 39.0)
        assert result["stats"]["started"] + sum(result["stats"]["skipped"].values()) >= 31
        asked = [event["t"] for event in job.events(me) if event["event"] in ("request", "skip")]
        assert 10.0 <= asked[0] < 12.0
    assert sum(result["stats"]["completed"] for result in outcome["results"]) > 0


def test_an_error_in_one_worker_does_not_stop_the_others(job: Job) -> None:
    outcome = job.run(config(5, topology__name="complete"), FAILING)
    faults = {fault["worker"]: fault["what"] for fault in outcome["faults"]}
    assert sorted(faults) == [1, 3, 4]
    assert "before merge()" in faults[4]  # bad input, but others are at work
    assert faults[1].startswith("ended with exit code 1: ValueError: no such word")
    assert faults[3].startswith("ended with exit code 1: given up")
    assert str(job.folder / "run/workers/1/log.txt") in faults[1]
    assert "about to fail" in job.log(1)
    assert f'Traceback (most recent call last):\n  File "{job.folder}/script.py"' in job.log(1)
    assert outcome["merged_among"] == [0, 2]
    assert outcome["saved"] == [0, 1, 2, 3, 4]  # an error does not lose what was trained
    assert job.said(0)[-1] == job.said(2)[-1] == "merged [0, 2]"


def test_what_gossip_refuses_is_refused_for_all(job: Job) -> None:
    with pytest.raises(ModelError, match="no learnable parameters"):
        job.run(config(2), SCRIPT.replace("torch.nn.Linear(4, 1)", "Nothing()").replace(
            "model =",
            "class Nothing(torch.nn.Module):\n"
            "    def parameters(self): return [torch.zeros(1, requires_grad=True)]\n"
            "model =",
        ))  # fmt: skip
    assert all(status["state"] != "training" for status in job.seen)


FIXED = """
import torch, decent
torch.manual_seed(decent.world().me)
base = torch.nn.Linear(SIZE, 40).requires_grad_(False)
model = torch.nn.ModuleDict({"head": torch.nn.Linear(4, 1), "base": base})
model.register_buffer("directions", torch.randn(3, 4))
optimizer = torch.optim.SGD(model["head"].parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    print("WITH", model.directions.tolist(), model["base"].weight.sum().item())
    gossip.step()
"""


def test_what_does_not_learn_is_worker_0s(job: Job) -> None:
    assert job.run(config(3), FIXED.replace("SIZE", "4"))["faults"] == []
    said = [[line for line in job.said(me) if line.startswith("WITH")] for me in range(3)]
    assert said[0] == said[1] == said[2]


def test_large_frozen_parameters_that_differ_are_refused(job: Job) -> None:
    with pytest.raises(ModelError, match=r"base\.weight .*worker"):
        job.run(config(2), FIXED.replace("SIZE", "4000"))


SPOILT = """
import torch, decent
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    model(torch.full((4, 4), float("inf") if gossip.world.me == 1 else 1.0))
    gossip.step()
print("FINITE", all(each.isfinite().all().item() for each in model.state_dict().values()))
"""


def test_one_bad_batch_does_not_spoil_the_merged_norm_statistics(job: Job) -> None:
    assert job.run(config(3), SPOILT)["faults"] == []
    assert all("FINITE True" in job.said(me) for me in range(3))


SEEDED = """
import torch, decent

model = torch.nn.Linear(4, 1)
with decent.Gossip(model, torch.optim.SGD(model.parameters(), lr=0.01)) as gossip:
    print("WITH", model.weight.tolist())
    gossip.step()
"""


def test_workers_may_begin_with_models_of_their_own(job: Job) -> None:
    assert job.run(config(3, init="own"), SEEDED)["faults"] == []
    assert len({line for me in range(3) for line in job.said(me) if line.startswith("WITH")}) == 3
    assert job.log(1).count('(init = "own");') == 1
