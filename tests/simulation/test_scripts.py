"""An unchanged script is simulated by real processes, behind modelled links."""

import json
import re
import shutil
from pathlib import Path

import nbformat
import pytest
import torch
from cli.conftest import decent as command
from nbclient import NotebookClient

import decent
from decent.errors import ModelError
from decent.execution import make_plan
from decent.files.hidden import path_below
from decent.files.run_folder import RunFolder
from decent.topology import Link, Topology

pytestmark = pytest.mark.real
ROOT = Path(__file__).resolve().parents[2]
NOTEBOOK = ROOT / "examples" / "labs.ipynb"
SCRIPT = """
import argparse, json, torch, decent
from torch.utils.data import DataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--target", type=float)
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--fails", action="store_true")
options = parser.parse_args()
assert not options.fails, "as it was asked"
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), options.lr)
for x in DataLoader(torch.zeros(120, 1), 4):
    optimizer.zero_grad()
    (model(x) - options.target).square().mean().backward()
    optimizer.step()
model.eval()
decent.log(loss=(model.bias - 0.5).square())
torch.save(model.state_dict(), "model.pt")
json.dump(options.target, open("target.json", "w"))
"""
OWN_TARGET = ["--target", "{worker}"]


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def file_of(run: Path, worker: int, name: str) -> Path:
    return Path(path_below(RunFolder(run).worker(worker).hidden, Path.cwd() / name))


def test_workers_have_their_own_arguments_and_files_and_wait_for_their_link(here: Path) -> None:
    (here / "model.pt").write_text("the user's")
    link = Topology.from_edges(2, [(0, 1)], links=[Link(0.05)])
    result = decent.run(
        "train.py",
        arguments=OWN_TARGET,
        private=True,
        topology=link,
        averaging="gossip",
        simulate=True,
    )
    assert result.ok
    assert (here / "model.pt").read_text() == "the user's"
    assert not (here / "target.json").exists()
    targets = [json.loads(file_of(result.folder, me, "target.json").read_text()) for me in (0, 1)]
    assert targets == [0, 1]
    for worker in result.summary["workers"]:
        assert min(worker["round_trips_s"].values()) >= 0.1

    model = result.load_model(torch.nn.Linear(1, 1))
    assert model.bias.item() == pytest.approx(0.5, abs=0.05)
    saved = torch.load(file_of(result.folder, 1, "model.pt"))
    assert saved["bias"].item() == pytest.approx(model.bias.item(), abs=1e-3)
    with pytest.raises(ModelError, match="Give a new one"):
        result.load_model()


@pytest.mark.long
def test_a_thin_link_takes_its_time(here: Path) -> None:
    large = SCRIPT.replace("Linear(1, 1)", "Linear(1, 20_000)").replace("square())", "sum())")
    (here / "train.py").write_text(large)
    settings = {"simulation.bandwidth_mbps": 0.02}
    result = decent.run(
        "train.py", arguments=["--target", "1"], workers=2, settings=settings, simulate=True
    )
    assert result.ok
    sent = result.summary["workers"][0]["bytes"]["sent"]
    assert result.summary["wall_s"] > 8 * sent / 0.02e6 > 2


def test_a_sweep_tunes_an_option_of_the_script(here: Path) -> None:
    (here / "tune.toml").write_text(
        "seeds = [1]\nsettings.workers = 1\ntune.--lr = [0.001, 0.1]\nmethods.default = {}"
    )
    words = "sweep", "tune.toml", "train.py", "--target", "0.5"
    done = command(*words)
    assert done.exit_code == 0, done.output
    [chosen] = json.loads((here / "runs/tune/sweep.json").read_text())["selections"]
    assert chosen["values"] == {"--lr": 0.1}
    assert "merged_loss" in done.output
    assert not (here / "model.pt").exists()
    assert "0 to run, 2 finished before" in command(*words).output

    failed = command(*words, "--fails")
    assert failed.exit_code == 2
    assert "as it was asked" in failed.output


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("simulate missing.py", "no such file"),
        ("simulate --method ideal train.py", "method has no effect on a script"),
        ("simulate --checkpoint-every 5 train.py", "only with --method ideal"),
        ("simulate --set simulation.latency=1 train.py", "latency_s"),
        ("sweep train.py", "decent sweep FILE.toml train.py"),
    ],
)
def test_bad_input_leaves_no_folder(words: str, message: str, here: Path) -> None:
    done = command(*words.split())
    assert done.exit_code == 2
    assert message in done.output
    assert not (here / "runs").exists()


@pytest.mark.parametrize(
    ("simulate", "unused"), [(True, "simulation.step_s$"), (False, "step_s, simulation.loss$")]
)
def test_only_the_keys_of_links_count(simulate: bool, unused: str) -> None:
    settings = "simulation.loss=0.1", "simulation.step_s=1"
    plan = make_plan("train.py", settings, real=not simulate)
    assert re.search(unused, plan.unused_notices()[0])


def test_the_page_shows_the_notebook() -> None:
    code = "\n\n".join(cell.source for cell in nbformat.read(NOTEBOOK, 4).cells)
    assert code in (ROOT / "docs" / "simulation.md").read_text()
    assert len(code.splitlines()) <= 25


def test_the_notebook_draws_two_simulations_and_runs_one(here: Path) -> None:
    shutil.copy(NOTEBOOK.with_suffix(".py"), here)
    notebook = nbformat.read(NOTEBOOK, 4)
    NotebookClient(notebook, timeout=280, startup_timeout=200).execute(cwd=str(here))
    _, drawn, real = notebook.cells
    assert "image/png" in drawn.outputs[-1].data
    assert ", ok, accuracy" in real.outputs[-1].data["text/plain"]
    runs = [RunFolder(each) for each in (here / "runs").iterdir()]
    assert sorted(each.simulated.exists() for each in runs) == [False, True, True]
    for run in runs:  # one lab alone knows at most four digits
        assert json.loads(run.summary.read_text())["merged"]["accuracy"] > 0.5
