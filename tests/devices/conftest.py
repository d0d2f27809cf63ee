"""Compiles the strict device (see `strict/device.cpp`)."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import torch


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
