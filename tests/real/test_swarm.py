"""Gossip between more real workers than are neighbours, which die, come and go."""

import json
from collections.abc import Iterable
from pathlib import Path

import pytest
from cli.conftest import decent

from decent.files.records import WorkerStatus
from decent.launcher.rendezvous import RendezvousAddress
from real.runs import Project, Run, wait_until

pytestmark = pytest.mark.real

UNCHANGED = """
import json, os, sys, time, torch
from torch.utils.data import DataLoader, TensorDataset

me = sys.modules["decent.runtime.world"].here().me
torch.manual_seed(0)
x = torch.randn(48 * 60, 8)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for step, (inputs, rows) in enumerate(DataLoader(TensorDataset(x, torch.arange(len(x))), 48)):
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :1]).square().mean().backward()
    time.sleep(0.02 * len(rows))
    if me in (0, 4) and step == 8:
        os.kill(os.getpid(), 9)
    optimizer.step()
    print("said", json.dumps({"rows": rows.tolist()}), flush=True)
model.eval()
with torch.no_grad():
    model(x)
print("said", json.dumps({"tested": model.weight.tolist()}))
"""


def test_survivors_take_over_the_parts_and_count_what_was_left_out(project: Project) -> None:
    run = project.launch(UNCHANGED, 7, "averaging=gossip", "runtime.silent_s=1", may_die=[0, 4])
    survivors = [1, 2, 3, 5, 6]
    run.check_merged(survivors, failed=[0, 4])
    rows = {row for me in range(7) for step in run.said(me, "rows") for row in step}
    account = run.summary["account"]
    left_out = 1 - len(rows) / (48 * 60)
    assert 0 < left_out < 0.2  # 0.25 if nobody took over
    assert account["samples_left_out"]["share"] == pytest.approx(left_out, abs=0.02)
    assert [account["members"][k][2] for k in (0, -1)] == [7, 5]
    for me in survivors:
        assert run.said(me, "tested") == [run.merged["weight"].tolist()]
    assert decent("report", run.folder).exit_code == 0
    assert "Workers in the run" in run.files.report.read_text()


OPEN_ENDED = """
import time, torch, decent
from learner import mark, marked, say

world = decent.world()
model = torch.nn.ParameterDict({"rows": torch.ones(8, 4)})
optimizer = torch.optim.SGD(model.parameters(), 1 / 64)
with decent.Gossip(model, optimizer) as gossip:
    say(began=model["rows"].max().item(), n=world.n)
    while not marked("end"):
        optimizer.zero_grad()
        (-model["rows"][world.me].sum()).backward()
        optimizer.step()
        gossip.step()
        time.sleep(0.05)
        heard = int((model["rows"][:, 0] > 1.1).sum())  # a later exchange may take some back
        if not marked(f"{world.me}-hears-{heard}"):
            if world.me == 1:
                with gossip.averaged():
                    say(averaged=model["rows"][:, 0].tolist())
            mark(f"{world.me}-hears-{heard}")  # the test may stop the run at once
"""


def all_hear(workers: Iterable[int], count: int) -> list[str]:
    return [f"{me}-hears-{count}" for me in workers]


def test_a_run_resumes_with_more_workers_and_then_with_fewer(project: Project) -> None:
    def interrupt_at(marks: list[str]) -> object:
        def act(statuses: list[WorkerStatus]) -> None:
            if marks and project.marked(*marks):
                marks.clear()
                raise KeyboardInterrupt

        return act

    run = project.run
    with pytest.raises(KeyboardInterrupt):
        project.launch(OPEN_ENDED, 3, "averaging=gossip", act=interrupt_at(all_hear(range(3), 3)))
    with pytest.raises(KeyboardInterrupt):
        project.carry_out(resume=run.folder, workers=6, act=interrupt_at(all_hear(range(6), 6)))
    assert run.said(5, "began")[0] > 1.05
    assert run.said(5, "n") == [3]
    assert min(run.said(1, "averaged")[-1][:3]) > 1.05
    project.mark("end")
    project.carry_out(resume=run.folder, workers=2).check_merged([0, 1])
    assert (run.merged["rows"][:, 0] > 1.05).tolist() == 6 * [True] + 2 * [False]


@pytest.mark.long(unless=["token"])
@pytest.mark.parametrize("way", ["token", "invitation"])
def test_machines_join_without_a_place_and_outlive_the_first(
    project: Project, place: RendezvousAddress, way: str
) -> None:
    # A friend runs a copy of the script, in another folder.
    marks = f"import learner\nlearner.MARKS = learner.Path({str(project.folder / 'marks')!r})"
    project.write(marks + OPEN_ENDED)
    method = "--averaging", "gossip", "--set", "runtime.dead_s=6"
    words = ["worker", "--rendezvous", str(place), *method]
    if way == "invitation":
        words = ["launch", "--invite", "any", "--no-port-mapping", *method]
    first = project.start(*words, "-o", "host-0", "train.py")
    project.wait_for_marks(["0-hears-1"], first)
    runs = [Run(project.folder / f"host-{host}") for host in range(3)]
    last = ["train.py"]
    if way == "invitation":
        wait_until(runs[0].files.invitation.exists, project.describe)
        words = ["join", "--yes"]
        last = [runs[0].files.invitation.read_text().strip()]
    later = [project.start(*words, "-o", run.folder.name, *last) for run in runs[1:]]
    project.wait_for_marks(all_hear(range(3), 3), first, *later)
    if way == "token":
        stranger = decent(*words, "-o", project.folder / "stranger", project.folder / "train.py")
        assert "have another token" in " ".join(stranger.stderr.split())
    first.kill()
    project.mark("end")
    for command, run in zip(later, runs[1:], strict=True):
        project.check_exit(command, 0)
        run.check_merged([1, 2])
        assert not any(each.get("relayed") for each in run.summary["workers"])
    assert runs[1].files.merged.read_bytes() == runs[2].files.merged.read_bytes()


@pytest.mark.long
def test_the_chaos_tool_replays_a_trace(tmp_path: Path) -> None:
    trace = tmp_path / "trace.csv"
    lines = [
        "0,add,a",
        "0,add,b",
        *(f"1,add,{name}" for name in "cdef"),
        "6,remove,a",
        "7,add,g",
        "9,remove,c",
    ]
    trace.write_text("\n".join(lines))
    words = ["--churn", trace, "--averaging", "gossip", "--duration", "30", "-o", tmp_path / "run"]
    done = decent("dev", "chaos", *words, "--json")
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["merged_among"] == [0, 1, 3, 4, 5]
