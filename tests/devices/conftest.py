"""Compiles the strict device (see `strict/device.cpp`)."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from real.conftest import project as project
from real.runs import Run


@pytest.fixture(scope="session")
def strict(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder that gives a process the device if it is in PYTHONPATH."""
    if shutil.which("g++") is None or torch.accelerator.is_available():
        pytest.skip("needs g++, and a torch without another accelerator")
    folder = tmp_path_factory.mktemp("device") / "strict"
    shutil.copytree(Path(__file__).with_name("strict"), folder)
    library = Path(torch.__file__).parent
    options = [f"-I{library}/include", f"-L{library}/lib", "-ltorch_cpu", "-lc10"]
    command = ["g++", "-std=c++20", "-shared", "-fPIC", "device.cpp", "-o", "device.so", *options]
    subprocess.run(command, cwd=folder, check=True)
    return folder


def with_identical_gradients(
    strict: Path, folder: Path, device: str, values: int, steps: int, step_s: float, shrink: int
) -> list[dict[str, float]]:
    """Run `identical_gradients.py`, and return what each worker has found."""
    script = Path(__file__).with_name("identical_gradients.py")
    options = ["-n", "2", "-o", folder / "run", "--set", "work.shared=false"]
    words = ["launch", *options, script, device, values, steps, step_s, shrink]
    variables = {"PYTHONPATH": str(strict), "STRICT_BYTES_PER_S": str(12e9 / shrink)}
    command = [sys.executable, "-m", "decent", *map(str, words)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return [Run(folder / "run").said(worker, "found")[0] for worker in range(2)]
