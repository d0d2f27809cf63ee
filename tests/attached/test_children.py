"""A script's child processes have the ranks, the world and the files of their worker."""

import pytest
from real.runs import Project

pytestmark = pytest.mark.real
SCRIPT = """
import json, multiprocessing, os, pathlib, time, torch, decent

RANK = int(os.environ["RANK"])
with decent.first(), open("log.txt", "a") as file:
    file.write(f"{RANK}")


def train(steps, at_step=lambda step: None):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for step, x in enumerate(torch.utils.data.DataLoader(torch.ones(2 * steps, 1), 2)):
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        at_step(step)
    return model.weight.item()


def help_out(name, may_begin):
    may_begin.wait()
    seen = RANK, decent.world().me, pathlib.Path("own.txt").read_text(), train(1)
    pathlib.Path(f"{name}.txt").write_text(json.dumps(seen))


if __name__ == "__main__":
    context = multiprocessing.get_context(METHOD)
    may_begin = context.Event()
    early = context.Process(target=help_out, args=("early", may_begin))
    late = context.Process(target=help_out, args=("late", may_begin))
    early.start()

    def at_step(step):
        if step == 3:
            pathlib.Path("own.txt").write_text(f"of {RANK}")
            late.start()
            may_begin.set()

    train(10, at_step)
    early.join()
    late.join()
    seen = {name: json.loads(open(f"{name}.txt").read()) for name in ("early", "late")}
    print("said", json.dumps(seen))
"""


@pytest.mark.long(unless=["None"])
@pytest.mark.parametrize("method", [None, "fork", "spawn"])
def test_children_are_part_of_the_worker_and_train_only_for_themselves(
    project: Project, monkeypatch: pytest.MonkeyPatch, method: str | None
) -> None:
    monkeypatch.chdir(project.folder)
    run = project.launch(SCRIPT.replace("METHOD", repr(method)), 2)
    run.check_merged([0, 1])
    for me in range(2):
        for child in "early", "late":
            assert run.said(me, child) == [[me, me, f"of {me}", 1.0]]
    assert "of 0" in (project.folder / "late.txt").read_text()
    assert {*(project.folder / "log.txt").read_text()} == {"0"}
