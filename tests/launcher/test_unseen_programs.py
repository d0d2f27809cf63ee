"""A command that trains in a program which decent cannot see ends, and is told so."""

import warnings
from pathlib import Path

import pytest
from notebooks.common import LEARNED, LOOP, RESULT, SETUP, results_in, write_notebook

from decent.errors import ConfigError, InputWarning
from decent.inputs.script import Script
from decent.launcher import worker_process
from launcher.jobs import Job, config

pytestmark = pytest.mark.real

UNTIL_TOLD = "import os, time\nwhile not os.path.exists('told'): time.sleep(0.05)"
WRAPPERS = {
    "without variables": "subprocess.Popen([sys.executable, '-I', 'inner.py'], env={}).wait()",
    "through a shell": "open('log', 'w').close(); os.system(f'{sys.executable} inner.py; true')",
    "in its place": "open('log', 'w').close(); os.execl(*[sys.executable] * 2, 'inner.py')",
}


@pytest.fixture(autouse=True)
def inner_programs(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(job.folder)
    monkeypatch.setattr(worker_process, "WARN_AFTER_S", 0.0)
    monkeypatch.setenv("IPYTHONDIR", str(job.folder / ".ipython"))
    Path("inner.py").write_text("\n".join([SETUP, UNTIL_TOLD, LOOP, RESULT]))
    write_notebook(Path("inner.ipynb"), [SETUP, UNTIL_TOLD, LOOP])


def run_until_told(job: Job, script: Script) -> tuple[dict, list[str]]:
    """Run two workers. The inner program goes on after a warning. Return outcome and warnings."""
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", InputWarning)
        outcome = job.run(config(2).running(script), act=lambda _: seen and Path("told").touch())
    return outcome, [str(each.message) for each in seen]


@pytest.mark.long(unless=["in its place"])
@pytest.mark.parametrize("line", WRAPPERS.values(), ids=WRAPPERS)
def test_a_wrapper_is_told(job: Job, line: str) -> None:
    Path("wrapper.py").write_text(f"import os, subprocess, sys\n{line}")
    with pytest.raises(ConfigError, match=r"inner\.py` as a separate program\. Launch the script"):
        run_until_told(job, Script(file="wrapper.py"))
    assert results_in(job.log(0) + job.log(1))[0] == LEARNED


@pytest.mark.long
def test_jupyter_execute_is_told(job: Job) -> None:
    with pytest.raises(ConfigError, match=r"ipykernel_launcher.*decent launch train\.ipynb"):
        run_until_told(job, Script(command="jupyter", arguments=("execute", "inner.ipynb")))


@pytest.mark.long
def test_a_script_may_use_such_a_program_before_it_trains(job: Job) -> None:
    prepare = f"import subprocess, sys\n{WRAPPERS['without variables']}"
    Path("train.py").write_text("\n".join([prepare, SETUP, LOOP]))
    outcome, [warning] = run_until_told(job, Script(file="train.py"))
    assert "If it trains, stop the run" in warning
    assert (outcome["faults"], outcome["merged_among"]) == ([], [0, 1])


@pytest.mark.long
def test_loaders_and_programs_without_torch_are_not_named(job: Job) -> None:
    script = f"""
import subprocess, time
{SETUP}
if __name__ == "__main__":
    batches = iter(DataLoader(x, num_workers=1, multiprocessing_context="spawn"))
    next(batches)
    subprocess.run(["sleep", "2"])
"""
    with warnings.catch_warnings(action="error", category=InputWarning):
        outcome = job.run(config(1), script)
    assert [each["ended"] for each in outcome["results"]] == ["none"]
