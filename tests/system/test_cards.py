"""Which GPUs a worker sees. A stand-in for nvidia-smi lists them."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest
from cli.conftest import decent
from suite.warned import recorded_warnings

from decent import config as configs
from decent.config import Config
from decent.errors import ConfigError
from decent.launcher.capacity import check_gpus
from decent.plan import machine
from decent.process.environment import set_environment, show_own_gpu
from decent.runtime.world import World
from decent.system import cards, jobs
from system.imitated_cards import imitate_cards

Install = Callable[[int], None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Gives this machine so many cards."""

    def install(count: int) -> None:
        lines = [f"GPU {k}: NVIDIA GeForce RTX 3090 (UUID: GPU-5d1c-{k})" for k in range(count)]
        program = tmp_path / "nvidia-smi"
        program.write_text("#!/bin/sh\necho '" + ("\n".join(lines) or "No devices found.") + "'")
        program.chmod(0o755)
        cards._count_nvidia.cache_clear()

    monkeypatch.setattr(cards, "AMD_NODES", tmp_path / "nodes")
    monkeypatch.chdir(tmp_path)
    with patch.dict(os.environ, PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}"):
        os.environ.pop(cards.VISIBLE, None)
        yield install
    cards._count_nvidia.cache_clear()


@pytest.mark.parametrize(
    ("count", "chosen", "worker", "workers", "seen"),
    [
        (4, None, 1, 2, "1"),
        (4, "3, 1,2", 1, 2, "1"),
        (4, "GPU-5d1c-2,GPU-5d1c-3", 1, 2, "GPU-5d1c-3"),
        (4, "2,-1,3", 1, 2, "2"),
        (4, "", 1, 2, ""),
        (2, None, 2, 3, "0"),
        (2, None, 0, 1, "0"),
        (2, "0,1", 0, 1, "0,1"),
        (0, None, 1, 2, None),
    ],
)
def test_the_card_of_a_worker(
    install: Install, count: int, chosen: str | None, worker: int, workers: int, seen: str | None
) -> None:
    install(count)
    if chosen is not None:
        os.environ[cards.VISIBLE] = chosen
    show_own_gpu(worker, workers)
    assert os.environ.get(cards.VISIBLE) == seen


def test_a_worker_with_several_processes_gets_several_cards(install: Install) -> None:
    install(5)
    cards.set_visible_gpus(1, count=2)
    assert os.environ[cards.VISIBLE] == "2,3"


def install_amd(count: int) -> None:
    for node, units in enumerate([0] + [192] * count):
        (cards.AMD_NODES / str(node)).mkdir(parents=True)
        text = f"cpu_cores_count {0 if units else 16}\nsimd_count {units}\n"
        (cards.AMD_NODES / str(node) / "properties").write_text(text)


def variables_in(text: str) -> dict[str, str]:
    """Return the variables of a text such as "CUDA=0,1 LOCAL_RANK=1"."""
    short = {each: f"{each}_VISIBLE_DEVICES" for each in ("CUDA", "HIP", "ROCR")}
    pairs = (word.split("=") for word in text.split())
    return {short.get(name, name): value for name, value in pairs}


@pytest.mark.parametrize(
    ("nvidia", "amd", "chosen", "count", "of_second"),
    [
        (0, 2, "", 2, "CUDA=1"),
        (0, 8, "ROCR=4,5", 2, "CUDA=1 ROCR=4,5"),
        (0, 8, "ROCR=GPU-4b2c,GPU-0f1a,7", 3, "CUDA=1"),
        (0, 8, "ROCR=4,5,6 HIP=2,0,3", 2, "HIP=0"),
        (0, 8, "ROCR=", 0, "ROCR="),
        (4, 0, "ROCR=2,3 CUDA=2,3 ZE_AFFINITY_MASK=2,3", 2, "CUDA=3"),  # as Slurm sets them
        (0, 0, "ZE_AFFINITY_MASK=0.0,0.1,2", 3, "ZE_AFFINITY_MASK=0.1"),
    ],
)
def test_the_variables_of_each_maker(
    install: Install, nvidia: int, amd: int, chosen: str, count: int, of_second: str
) -> None:
    install(nvidia)
    install_amd(amd)
    os.environ.update(variables_in(chosen))
    assert len(cards.visible_gpus()) == count
    show_own_gpu(1, 2)
    assert variables_in(of_second).items() <= os.environ.items()


@pytest.mark.parametrize(
    ("job", "count", "seen"),
    [
        ("LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 SLURM_LOCALID=0", 1, "1"),
        ("LOCAL_RANK=1 LOCAL_WORLD_SIZE=2", 2, "2,3"),
        ("OMPI_COMM_WORLD_LOCAL_RANK=2 OMPI_COMM_WORLD_LOCAL_SIZE=4", 1, "2"),
        ("MPI_LOCALRANKID=3 MPI_LOCALNRANKS=4", 1, "3"),
        ("SLURM_LOCALID=0 SLURM_STEP_TASKS_PER_NODE=2(x3) CUDA=2,3", 1, "2"),
        ("SLURM_LOCALID=1 SLURM_STEP_TASKS_PER_NODE=2 CUDA=0", 1, "0"),  # --gpus-per-task
        ("SLURM_LOCALID=0 SLURM_STEP_TASKS_PER_NODE=1(x3) CUDA=2,3", 1, "2,3"),
        ("", 1, None),
    ],
)
def test_the_tasks_of_a_job_get_other_cards(
    install: Install, job: str, count: int, seen: str | None
) -> None:
    install(4)
    os.environ.update(variables_in(job))
    jobs.keep_own_gpus(count)
    assert os.environ.get(cards.VISIBLE) == seen


@pytest.mark.parametrize(
    ("here", "setting", "seen"),
    [
        ((0, 1), "CUDA=0", ["1"]),
        ((0, 1), "HIP=0", ["1"]),
        ((0, 1), "CUDA=2,3", ["3"]),
        ((0, 1), "CUDA=-1", []),
        ((0, 1), "CUDA=3", None),
        ((1,), "CUDA=2,3", ["2", "3"]),
    ],
)
def test_the_cards_that_a_script_chooses_are_divided(
    install: Install,
    monkeypatch: pytest.MonkeyPatch,
    here: tuple[int, ...],
    setting: str,
    seen: list[str] | None,
) -> None:
    install(4)
    monkeypatch.setattr(os.environ, "__class__", type(os.environ))
    set_environment(World(me=1, n=2, here=here), is_attached=True)
    with pytest.raises(ConfigError, match="Use -n 1") if seen is None else nullcontext():
        os.environ.update(variables_in(setting))
        assert cards.visible_gpus() == seen


def test_a_torch_without_cuda_is_named_under_wsl(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no /dev/nvidia0, and nvidia-smi need not be on the PATH."""
    install(1)
    os.environ |= imitate_cards(Path.cwd(), 1, "torch.version.cuda = torch.version.hip = None")
    os.environ["PATH"] = "nowhere"
    monkeypatch.setattr(cards, "WSL_PROGRAMS", str(Path.cwd()))
    assert "is built without CUDA" in machine._check_devices(Config()).remedy


@pytest.mark.parametrize(
    ("change", "device", "error", "warning"),
    [
        ("", "auto", "", ""),
        ("torch.cuda.init.side_effect = OSError('driver is too old')", "auto", "too old", ""),
        ("torch.ones.side_effect = OSError('no kernel image')", "auto", "no kernel image", ""),
        ("import os; os.abort()", "auto", "exit code -6", ""),
        ("import os; os.abort()", "cpu", "", ""),
        ("torch.version.cuda = torch.version.hip = None", "auto", "", "built without CUDA"),
        ("torch.cuda.init.side_effect = OSError('Found no NVIDIA driver')", "auto", "", "NVIDIA"),
    ],
)
def test_gpus_are_tried_before_a_run(
    tmp_path: Path, change: str, device: str, error: str, warning: str
) -> None:
    config = configs.load(None, [f"runtime.device={device}"])
    variables = imitate_cards(tmp_path, 1, change) | {cards.VISIBLE: "0"}
    with patch.dict(os.environ, variables), recorded_warnings() as caught:
        with pytest.raises(ConfigError, match=error) if error else nullcontext():
            check_gpus(config)
        os.environ[cards.VISIBLE] = "-1"  # the error's remedy
        check_gpus(config)
    assert [warning in str(each.message) for each in caught] == [True] * bool(warning)


SCRIPT = """
import os
print("cards:", os.environ.get("CUDA_VISIBLE_DEVICES"))
import torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in torch.utils.data.DataLoader(torch.randn(64, 2), 8):
    model(x).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.long(unless=["0-options1-seen1", "1-options2-seen2"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("count", "options", "seen"),
    [(2, [], ["0", "1"]), (0, [], ["None"]), (1, ["-n", "2"], ["0", "0"])],
)
def test_a_script_has_its_card_before_its_first_line(
    install: Install, count: int, options: list[str], seen: list[str]
) -> None:
    install(count)
    Path("train.py").write_text(SCRIPT)
    done = decent("launch", "-o", "run", *options, "train.py")
    assert done.exit_code == 0, done.output
    logs = sorted(Path("run/workers").glob("*/log.txt"))
    assert re.findall("^cards: (.*)", "".join(map(Path.read_text, logs)), re.MULTILINE) == seen
    assert ("2 workers share 1 GPU" in done.output) == bool(options)
