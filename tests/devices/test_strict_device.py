"""The main jobs on an accelerator that refuses tensors of the CPU, with and without float64."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from attached.compare import Comparison
from attached.scripts import Habits
from finetune.conftest import TEXTS, base  # noqa: F401
from real.runs import Project
from safetensors.torch import load_file

from .conftest import with_identical_gradients

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]
both_devices = pytest.mark.parametrize("python", ["with float64", "without float64"], indirect=True)
Python = Callable[..., str]
COMMANDS = """
import sys
from decent.cli import main
for line in sys.argv[1:]:
    assert not main(line.split(), standalone_mode=False), line
"""
"""runs several commands in one process, which imports torch once"""


@pytest.fixture
def python(strict: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Python:
    """Runs a program that has the device, and returns what it prints.

    The device lacks float64, unless the test's parameter says otherwise.
    """
    path = os.pathsep.join(filter(None, [str(strict), os.environ.get("PYTHONPATH")]))
    variables = {"PYTHONPATH": path, "USE_HUB_KERNELS": "0"}
    if getattr(request, "param", None) != "with float64":
        variables["STRICT_WITHOUT_FLOAT64"] = "1"

    def python(program: str, *arguments: str) -> str:
        command = [sys.executable, "-c", program, *arguments]
        given = os.environ | variables
        done = subprocess.run(command, cwd=tmp_path, env=given, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return python


PROPERTIES = """
import os, pytest, torch
from decent.model.devices import most_precise_dtype
from decent.runtime.training_process.storable import random_states, restore_random_states

ones = torch.ones(2, device="strict")
with pytest.raises(RuntimeError, match="(?i)cpu"):
    ones + torch.ones(2)
lacks_float64 = "STRICT_WITHOUT_FLOAT64" in os.environ
assert most_precise_dtype(ones.device) == (torch.float32 if lacks_float64 else torch.float64)

torch.manual_seed(1)
before, states = torch.strict.get_rng_state(), random_states()
torch.manual_seed(2)
assert not torch.strict.get_rng_state().equal(before)
restore_random_states(states)
assert torch.strict.get_rng_state().equal(before)
"""
"""checks that the device is strict, and that checkpoints have its generator"""


SCRIPT = """
import torch, decent
from safetensors.torch import save_file
from torch import nn

model = nn.Sequential(
    nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Flatten(),
    nn.utils.parametrizations.spectral_norm(nn.Linear(16, 1)),
).to("strict")
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
me = decent.world().me
batches = [(torch.randn(16, 1, 4, 4) + me).to("strict") for _ in range(100)]
with decent.Gossip(model, optimizer) as gossip:
    for x in batches:
        loss = (model(x) - x[:, 0, 0, :1]).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        gossip.step(loss=loss)
    gossip.merge(batches=batches)
save_file({name: each.cpu() for name, each in model.state_dict().items()}, f"{me}.safetensors")
"""


@pytest.mark.long
@both_devices
def test_a_script_with_batch_norm_and_the_check(python: Python, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    launch = "launch -n 2 -o run --set runtime.checkpoint_every=50 train.py"
    output = python(COMMANDS + PROPERTIES, launch, "plan --check")
    assert re.search("averaging +right on strict:0", output)
    merged = load_file(tmp_path / "run" / "merged.safetensors")
    for me in range(2):
        own = load_file(tmp_path / f"{me}.safetensors")
        assert [name for name in merged if not own[name].allclose(merged[name])] == []


@pytest.mark.long
def test_identical_gradients_leave_the_rate_as_it_is(strict: Path, tmp_path: Path) -> None:
    """The bus is as slow as for a model of 500 million parameters."""
    for found in with_identical_gradients(strict, tmp_path, "strict", 500_000_000, 80, 0.1, 1024):
        assert found["peak"] < 1.1
        assert found["interval"] < 20, "without copies, the factor would stay 1 anyway"


@pytest.mark.long
def test_an_unchanged_script_does_the_job_that_it_does_alone(
    strict: Path, project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(strict))
    script = Habits().script().replace("toy.Sums()", 'toy.Sums().to("strict")')
    both = Comparison(project, script, python=sys.executable)
    both.run_alone()
    with both.together.entered():
        words = "launch", "-n", "2", "-o", project.run.folder, project.write(script)
        subprocess.run([sys.executable, "-m", "decent", *words], check=True)
    both.check_same_result()
    both.check_divided(2)
    both.check_saved_is_merged()
    assert project.run.summary["notices"] == []
    print("losses alone and together:", both.alone.noted("loss"), both.together.noted("loss"))


@pytest.mark.long
def test_fine_tuning(python: Python, tmp_path: Path, base: Path) -> None:  # noqa: F811
    (tmp_path / "texts").mkdir()
    for number, text in enumerate(TEXTS * 6):
        (tmp_path / "texts" / f"{number}.txt").write_text(f"{number} {text}")
    settings = [f"task.model={base}", "task.data=texts", "task.context=32", "steps=20"]
    options = " ".join(f"--set {each}" for each in [*settings, "runtime.device=strict"])
    python(COMMANDS, f"launch finetune -n 2 -o run {options}")
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["merged_among"] == [0, 1]


@pytest.mark.long
def test_the_commands_of_experts(python: Python, tmp_path: Path) -> None:
    brief = " ".join(f"--set {each}.steps=10" for each in ("expert", "router"))
    sample = "experts sample ensemble -n 4 --steps 4 --device strict"
    python(
        COMMANDS,
        f"experts partition digits -o ensemble --set partition.experts=2 {brief}",
        "experts train ensemble --device strict",
        "experts router ensemble --device strict",
        "experts distil ensemble --steps 10 --device strict",
        f"{sample} -o adaptive.png --method adaptive:0.1",
        f"{sample} -o drawn.png --strategy sample:1",
        f"{sample} -o ancestral.png --strategy ancestral",
        "experts evaluate ensemble -n 16 --device strict",
    )
    assert len([*tmp_path.glob("*.png")]) == 3


COUNTING_READS = """
import sys, time, torch

reads = []

def count(name):
    original = getattr(torch.Tensor, name)
    def read(tensor, *given, **options):
        if not tensor.is_cpu:
            reads.append((step, sys._getframe(1).f_code.co_name))
            time.sleep(0.01)  # for the work that a card would have queued
        return original(tensor, *given, **options)
    setattr(torch.Tensor, name, read)

x = torch.randn(16 * 60, 4)
labels = x.argmax(1)
labels[16 * 50 : 16 * 50 + 8] = -100  # a part without labels, long after the loss was measured
model = torch.nn.Linear(4, 4).to("strict")
optimizer = torch.optim.AdamW(model.parameters(), 0.05)
for name in ("item", "tolist", "cpu", "__float__", "__bool__"):
    count(name)
losses = []
for step, (inputs, targets) in enumerate(torch.utils.data.DataLoader([*zip(x, labels)], 16)):
    time.sleep(0.004 * len(inputs))
    optimizer.zero_grad()
    loss = torch.nn.functional.cross_entropy(model(inputs.to("strict")), targets.to("strict"))
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    losses.append(loss.detach())
later = [(at, name) for at, name in reads if 20 <= at < 50]
# decent looks for master weights in steps 1, 2, 4, 8 and so on
assert len({at for at, name in later if name == "_samples"}) <= 1
print("READS", *[name for _, name in later if name != "_samples"])
assert torch.stack(losses).isfinite().all()
assert sum(losses[-5:]) < sum(losses[:5]) / 2
"""


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
def test_steps_read_nothing_from_the_device(python: Python, tmp_path: Path, workers: int) -> None:
    (tmp_path / "train.py").write_text(COUNTING_READS)
    python(COMMANDS, f"launch -n {workers} -o run train.py")
    logs = [(tmp_path / f"run/workers/{me}/log.txt").read_text() for me in range(workers)]
    readers = [name for log in logs for name in re.findall("READS(.*)", log)[0].split()]
    assert {*readers} <= {"_wait_for"}
    assert len(readers) <= 40 * (workers - 1)  # the worker that is ahead may wait, and a new size


SIMULATION = """
import sys, torch, decent

seen = set()
torch.nn.modules.module.register_module_forward_pre_hook(
    lambda module, inputs: seen.add(inputs[0].device.type)
    if isinstance(module, torch.nn.Linear) and torch.is_grad_enabled() else None
)
for method in sys.argv[1:]:
    words = f"steps=3 workers=4 simulation.records=1 simulation.device=strict method={method}"
    seen.clear()
    try:
        decent.run(settings=words.split(), simulate=True)
    except decent.DecentError as error:
        seen = {"refused" if "computes on the CPU" in str(error) else error}
    print(*seen)
"""


@pytest.mark.long
def test_a_simulation_computes_on_its_device_or_refuses_it(strict: Path, tmp_path: Path) -> None:
    methods = ["ideal", "dpsgd", "sgp", "relay", "epidemic", "qgm", "gossip", "all_reduce"]
    methods += ["choco exchange.codec=sign", "noloco method.period=2", "dpsgd workers=70"]
    command = [sys.executable, "-c", SIMULATION, *methods, "network"]
    variables = os.environ | {"PYTHONPATH": str(strict)}
    output = subprocess.check_output(command, env=variables, cwd=tmp_path, text=True)
    assert output.splitlines() == ["strict"] * len(methods) + ["refused"]
