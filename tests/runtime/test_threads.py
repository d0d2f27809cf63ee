"""A script gets the threads that it has alone, divided among workers; the user's setting wins."""

import builtins
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from decent import config
from decent.files.run_folder import RunFolder
from decent.files.writing import write_json
from decent.process import threads
from decent.process.environment import before_import_of_torch
from decent.process.threads import WorkerThreads
from decent.runtime.world import World
from decent.system import resources

OMP, MKL, BLAS = (f"{name}_NUM_THREADS" for name in ("OMP", "MKL", "OPENBLAS"))
SCRIPT = "script.file=train.py"


def without_variables() -> dict[str, str]:
    return {name: text for name, text in os.environ.items() if name not in (OMP, MKL, BLAS)}


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """The threads of torch and of BLAS, on a machine with 8 cores and 16 hyper-threads."""
    found: dict[str, int] = {}
    monkeypatch.setattr(os, "environ", without_variables())
    monkeypatch.setattr(resources, "cores", lambda: 16)
    monkeypatch.setattr(resources, "physical_cores", lambda: 8)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: found.update(torch=count))
    monkeypatch.setattr(torch, "get_num_threads", lambda: found["torch"])
    monkeypatch.setattr(threads, "set_blas_threads", lambda count: found.update(blas=count))
    return found


@pytest.mark.parametrize(
    ("workers", "settings", "variables", "expected"),
    [
        (1, [SCRIPT], {}, (8, 16, None)),
        (3, [SCRIPT], {}, (2, 2, "2")),
        (9, [SCRIPT], {}, (1, 1, "1")),
        (2, [SCRIPT, "runtime.gpus_per_worker=2"], {}, (2, 2, "2")),
        (2, [SCRIPT], {OMP: "6"}, (6, 6, "6")),
        (2, [SCRIPT], {OMP: "3,2"}, (3, 3, "3,2")),
        (2, [SCRIPT], {MKL: "6"}, (6, 4, "4")),
        (2, [SCRIPT], {OMP: "1", MKL: "2", BLAS: "3"}, (2, 3, "1")),
        (2, [SCRIPT], {OMP: "", MKL: "0", BLAS: "many"}, (4, 4, "4")),
        (2, [SCRIPT, "runtime.threads=5"], {OMP: "1", MKL: "2"}, (5, 5, "5")),
        (1, [], {OMP: "6"}, (1, 1, "1")),
        (1, ["runtime.threads=3"], {}, (3, 3, "3")),
    ],
)
def test_the_threads_of_torch_numpy_and_children(
    counts: dict[str, int],
    workers: int,
    settings: list[str],
    variables: dict[str, str],
    expected: tuple[int, int, str | None],
) -> None:
    os.environ.update(variables)
    WorkerThreads(World(0, workers, config=config.load(None, settings)))
    assert (counts["torch"], counts["blas"], os.environ.get(OMP)) == expected


@pytest.mark.parametrize(
    ("terms", "own", "expected"),
    [
        ({"workers": [2, 3]}, None, 2),
        ({"workers": [2, 3]}, 7, 7),
        ({"workers": [2, 3], "cores": "of another machine"}, None, 4),
        ({"workers": [*range(100)]}, None, 2),
        ({"workers": "damaged"}, None, 4),
    ],
)
def test_another_command_on_the_same_cores_gets_its_share(
    counts: dict[str, int], tmp_path: Path, terms: dict[str, object], own: int | None, expected: int
) -> None:
    world = World(0, 4, folder=tmp_path, config=config.load(None, [SCRIPT]), here=(0, 1))
    worker = WorkerThreads(world)
    if own:
        torch.set_num_threads(own)
    file = RunFolder(tmp_path).worker(2).terms
    file.parent.mkdir(parents=True)
    write_json(file, {"cores": resources.identity_of_cores(), **terms})
    worker.update()
    assert counts["torch"] == expected


def test_a_variable_that_the_script_sets_before_its_imports_counts(counts: dict[str, int]) -> None:
    original = builtins.__import__
    world = World(0, 2, config=config.load(None, [SCRIPT]))
    before_import_of_torch(world, WorkerThreads(world).update)
    exec(f"import os; os.environ['{OMP}'] = '3'; from torch import nn", {})
    assert counts == {"torch": 3, "blas": 3}
    assert builtins.__import__ is original


@pytest.mark.parametrize(("allowed", "expected"), [({0, 1, 2, 3}, 2), ({0, 1}, 2), ({0, 2}, 1)])
def test_only_the_allowed_cores_count(
    allowed: set[int], expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, siblings in enumerate(["0,2", "1,3"] * 2):
        (tmp_path / f"cpu{number}/topology").mkdir(parents=True)
        (tmp_path / f"cpu{number}/topology/thread_siblings_list").write_text(siblings)
    monkeypatch.setattr(resources, "CPUS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: allowed)
    assert resources.physical_cores() == expected


REPORTS = """
import os, threadpoolctl, torch
model = torch.nn.Linear(2, 1)
model(torch.ones(2)).backward()
torch.optim.SGD(model.parameters()).step()
blas = {each["num_threads"] for each in threadpoolctl.threadpool_info()}
print("threads:", torch.get_num_threads(), sorted(blas), os.environ.get("OMP_NUM_THREADS"))
"""


@pytest.mark.long
@pytest.mark.real
def test_one_worker_has_the_threads_of_the_script_alone(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(REPORTS)
    found = []
    for before in ([], ["-m", "decent", "launch", "-n", "1"]):
        command = [sys.executable, *before, "train.py"]
        output = subprocess.check_output(
            command, cwd=tmp_path, env=without_variables(), text=True, stderr=subprocess.STDOUT
        )
        found += re.findall("threads: .*", output)
    alone, launched = found
    assert launched == alone
