"""`decent.run`: complete runs of real processes and simulations, started from Python."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import decent as command
from safetensors.torch import load_file

import decent
from decent import config as configs
from decent.errors import ConfigError, InputError
from decent.execution import Result, make_plan
from decent.files.records import WorkerStatus
from decent.files.run_folder import RunFolder
from decent.inputs import toml

PAGE = Path(__file__).parents[1] / "docs" / "api.md"
REPORT = """
import json
print(json.dumps([str(result.folder), result.ok, str(result.merged), result.summary]))
"""
SCRIPT = """
import sys
import torch
import decent

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with decent.Gossip(model, optimizer) as gossip:
    for _ in range(int(sys.argv[1])):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        gossip.step()
"""
DIGITS = configs.load("digits").to_toml()


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder, the current one."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def stored(folder: Path) -> dict[str, Any]:
    """Return the content of summary.json without its format."""
    summary: dict[str, Any] = json.loads(RunFolder(folder).summary.read_text())
    del summary["format"]
    return summary


@pytest.mark.long
@pytest.mark.real
def test_the_program_in_the_documentation_trains_with_real_processes() -> None:
    """It does not check `__name__`, which multiprocessing asks for."""
    section = PAGE.read_text().partition("\n## Configurations and runs\n")[2]
    program = section.partition("```python\n")[2].partition("```")[0]
    Path("program.py").write_text(program + REPORT)
    done = subprocess.run(
        [sys.executable, "program.py"], capture_output=True, text=True, timeout=250, check=True
    )
    folder, ok, merged, summary = json.loads(done.stdout.splitlines()[-1])
    files = RunFolder(Path(folder))
    assert ok
    assert Path(merged) == files.merged
    assert load_file(merged)
    assert summary == stored(files.path)
    assert summary["merged_among"] == [0, 1]
    assert [worker["steps"] for worker in summary["workers"]] == [100, 100]
    assert configs.load(files.config).steps == 100
    assert not files.status.exists()


@pytest.mark.real
def test_a_script_trains_in_a_thread() -> None:
    Path("train.py").write_text(SCRIPT)
    results: list[Result] = []
    seen: list[list[WorkerStatus]] = []

    def train() -> None:
        results.append(decent.run("train.py", workers=2, arguments=["15"], on_status=seen.append))

    thread = threading.Thread(target=train)
    thread.start()
    thread.join()
    [result] = results
    assert result.ok, result.summary["faults"]
    assert result.folder.parent == Path("runs")
    assert result.folder.name.startswith("train-20")
    assert result.summary["script"] == [str(Path("train.py").resolve()), "15"]
    assert [worker["steps"] for worker in result.summary["workers"]] == [15, 15]
    assert {status["worker"] for statuses in seen for status in statuses} == {0, 1}


def test_a_simulation_gives_what_the_command_gives(capfd: pytest.CaptureFixture[str]) -> None:
    result = decent.run(
        "digits", "library", simulate=True, workers=2, settings={"steps": 30}, compare=True
    )
    assert capfd.readouterr() == ("", "")
    done = command(
        "simulate", "digits", "-n", 2, "--set", "steps=30", "--compare", "--json", "-o", "command"
    )
    assert done.exit_code == 0, done.output
    ours = dict(result.summary)
    theirs = json.loads(done.stdout)
    assert stored(result.folder) == ours
    assert ours.pop("wall_s") > 0 < theirs.pop("wall_s")
    assert ours == theirs
    names = [
        {path.relative_to(folder) for path in Path(folder).rglob("*")}
        for folder in ("library", "command")
    ]
    assert names[0] == names[1]


@pytest.mark.long
@pytest.mark.real
def test_an_interrupted_run_resumes() -> None:
    pressed = list[bool]()

    def press_ctrl_c(statuses: list[WorkerStatus]) -> None:
        """Once: a second time would end the workers before they have saved a checkpoint."""
        if all(status["step"] > 20 for status in statuses) and not pressed:
            pressed.append(True)
            raise KeyboardInterrupt

    settings = {"steps": 400, "runtime.checkpoint_every": 10}
    with pytest.raises(KeyboardInterrupt):
        decent.run(None, "run", workers=2, settings=settings, on_status=press_ctrl_c)
    assert stored(Path("run"))["interrupted"]
    with pytest.raises(InputError, match="steps"):
        decent.run(resume="run", settings={"steps": 500})
    result = decent.run(resume="run")
    assert result.ok, result.summary["faults"]
    assert [worker["steps"] for worker in result.summary["workers"]] == [400, 400]


UNUSABLE: dict[str, dict[str, Any]] = {
    "an unknown name": {"config": "digit"},
    "an unknown key": {"config": {"stepps": 3}},
    "a value of another type": {"settings": {"steps": "many"}},
    "no such script": {"config": "train.py"},
    "arguments without a script": {"arguments": ["3"]},
    "a simulation method": {"settings": {"method.name": "ideal"}},
    "nothing to compare with": {
        "settings": {"merge": "apart", "schedule": "never"},
        "compare": True,
    },
    "a folder in use": {"out": "."},
    "no run to resume": {"resume": "absent"},
    "a configuration for a run that resumes": {"resume": "absent", "config": "digits"},
}


@pytest.mark.parametrize("given", UNUSABLE.values(), ids=UNUSABLE)
def test_unusable_input_leaves_no_folder(given: dict[str, Any], here: Path) -> None:
    Path("mine").touch()
    with pytest.raises(InputError):
        decent.run(**given)
    assert [path.name for path in here.iterdir()] == ["mine"]


@pytest.mark.real
def test_an_unknown_task_leaves_no_folder(here: Path) -> None:
    """Only the workers notice it."""
    with pytest.raises(InputError):
        decent.run({"task": "digit"})
    assert not [*here.iterdir()]


def test_a_worker_cannot_start_a_run(monkeypatch: pytest.MonkeyPatch, here: Path) -> None:
    monkeypatch.setenv("DECENT_RUN", "run")
    with pytest.raises(InputError, match="in a worker"):
        decent.run()
    assert not [*here.iterdir()]


@pytest.mark.parametrize(
    "source",
    ["digits", configs.load("digits"), toml.loads(DIGITS), Path("own.toml")],
    ids=lambda source: type(source).__name__,
)
@pytest.mark.parametrize(
    "settings",
    [
        {"topology.rate": 0.5, "steps": 7, "task.alpha": 0.3},
        {"topology": {"rate": 0.5}, "steps": 7, "task": {"alpha": 0.3}},
        ["topology.rate=0.5", "steps=7", "task.alpha=0.3"],
    ],
    ids=["dotted keys", "tables", "words"],
)
def test_all_ways_to_describe_a_run_are_the_same(
    source: Any, settings: Mapping[str, Any] | list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("own.toml").write_text(DIGITS)
    planned = []

    def plan_only(*given: Any, **options: Any) -> Any:
        planned.append(make_plan(*given, **options).config)
        raise InputError("it is only planned")

    monkeypatch.setattr("decent.execution.make_plan", plan_only)
    with pytest.raises(InputError, match="only planned"):
        decent.run(source, workers=8, settings=settings)
    expected = ["workers=8", "topology.rate=0.5", "steps=7", "task.alpha=0.3"]
    assert planned == [configs.load("digits", expected)]


@pytest.mark.parametrize(
    ("source", "settings", "task"),
    [
        ("digits", ["hidden=32"], {"hidden": 32}),
        ("digits", ["task=text", "width=64", "files=a"], {"width": 64, "files": "a"}),
        ("finetune", ["model=a", "data=b", "lora.rank=2"], {"model": "a", "data": "b"}),
        ("digits", ["task=own.py:Own", "size=3"], {"size": 3}),
        ("digits", ["task.hidden=16", "hidden=32"], {"hidden": 32}),
        ("digits", ["hidden=32", "task.hidden=16"], {"hidden": 16}),
    ],
)
def test_options_of_the_task_need_no_prefix(
    source: str, settings: list[str], task: dict[str, Any], here: Path
) -> None:
    (here / "own.py").write_text("class Own:\n    def __init__(self, size: int = 1) -> None: ...\n")
    options = make_plan(source, settings).config.task.options
    assert task.items() <= options.items()


def test_an_option_that_the_optimizer_replaces_is_ambiguous() -> None:
    with pytest.raises(ConfigError) as raised:
        make_plan("text", ["lr=0.1"])
    assert raised.value.key == "lr"
    assert make_plan("digits", ["lr=0.2"]).config.task.options["lr"] == 0.2


def test_options_of_a_task_that_is_not_trusted_need_its_name(here: Path) -> None:
    (here / "own.py").write_text("raise SystemExit('this code was run')")
    (here / "run.toml").write_text('task = "own.py:Own"')
    with pytest.raises(ConfigError):
        make_plan("run.toml", ["size=3"])


@pytest.mark.real
def test_workers_see_the_present_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fork server was started by the first run, perhaps with others."""
    Path("train.py").write_text("import os\nprint(os.environ['OF_THIS_RUN'])\n")
    for value in ("first", "second"):
        monkeypatch.setenv("OF_THIS_RUN", value)
        result = decent.run("train.py", value, workers=1)
        assert RunFolder(result.folder).worker(0).log.read_text() == f"{value}\n"
        assert not result.ok  # it has created no Gossip
    assert "DECENT_RUN" not in os.environ
