"""The first line of a run, and its summary, say which method it uses."""

import io
import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from click.testing import CliRunner
from rich.console import Console

from decent import execution
from decent.cli import main
from decent.cli.run import RunTitle
from decent.files.records import MethodNames
from decent.inputs.script import Script
from decent.observe.live import LiveView
from decent.system import fork_server

SCRIPT = """
import torch
import decent
from decent.topology import family

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
line = family("line", 2).with_models_per_worker(0.25)
with decent.Gossip(model, optimizer, topology=line, dynamics="gossip") as gossip:
    gossip.step()
"""
PAIRS: MethodNames = {
    "averaging": "pairs",
    "graph": "line",
    "schedule": "poisson",
    "dynamics": "gossip",
    "codec": "exact",
}
BY_DEFAULT = "8 workers (graph: complete) · averaging over all workers (continuous)"
CHOSEN = "8 workers (graph: line) · averaging in pairs (gossip, poisson)"


def title_in_a_log(script: Script) -> tuple[RunTitle, io.StringIO]:
    plan = execution.make_plan(None, [], script)
    log = io.StringIO()
    console = Console(file=log, force_terminal=False)
    return RunTitle(plan, LiveView(console, plan.title), console), log


def test_the_line_of_a_task_is_printed_at_once() -> None:
    title, log = title_in_a_log(Script())
    assert title.update([{"state": "starting"}], may_wait=True)
    assert log.getvalue() == f"digits · {BY_DEFAULT}\n"


def test_the_line_of_a_script_waits_for_its_choice() -> None:
    title, log = title_in_a_log(Script(module="json"))
    assert not title.update([{"state": "starting"}], may_wait=True)
    for _ in range(2):
        assert title.update([{"state": "starting"}, {"method": PAIRS}], may_wait=True)
    assert log.getvalue() == f"json · {CHOSEN}\n"


def test_a_line_that_could_not_wait_is_corrected() -> None:
    title, log = title_in_a_log(Script(module="json"))
    title.update([], may_wait=False)
    title.update([{"method": PAIRS}], may_wait=True)
    title.update([{"state": "starting"}], may_wait=False)
    assert log.getvalue() == f"json · {BY_DEFAULT}\njson · {CHOSEN}\n"


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ("--invite 1", "up to 2 workers"),
        ("--invite 1 --averaging gossip", "up to 2 workers"),
        ("--invite 3 --averaging diloco", "up to 4 workers"),
        ("--invite 1 --averaging gossip --min-workers 2", "2 workers"),
        ("--invite any", "any number of workers"),
    ],
)
def test_the_title_says_how_many_an_invitation_lets_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, size: str
) -> None:
    plans = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fork_server, "prepare_early", lambda: None)
    invite = import_module("decent.cli.invite")
    monkeypatch.setattr(invite, "_run_as_inviter", lambda _, plan, *rest: plans.append(plan) or 0)
    (tmp_path / "train.py").write_text("import torch")
    done = CliRunner().invoke(main, ["launch", *options.split(), "train.py"])
    assert done.exit_code == 0, done.output
    assert plans[0].title.startswith(f"train · {size} (")


@pytest.mark.long
@pytest.mark.real
def test_a_real_run_names_what_its_script_has_chosen(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "decent", "launch", "-n", "2", "--json"]
    command += ["--set", "exchange.codec=bf16", "train.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    line = "train · 2 workers (graph: line) · averaging in pairs (gossip, poisson)"
    assert line in ended.stderr.splitlines()
    summary = json.loads(ended.stdout)
    names = [summary[key] for key in ("averaging", "schedule", "dynamics", "codec")]
    assert names == ["pairs", "poisson", "gossip", "bf16"]
    assert (summary["topology"]["name"], summary["topology"]["models_per_step"]) == ("line", 0.25)
