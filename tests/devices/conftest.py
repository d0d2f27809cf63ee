"""Compiles the strict device (see `strict/device.cpp`)."""

import hashlib
import multiprocessing
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

import pytest
import torch
from real.conftest import project as project
from real.runs import Run

SOURCES = Path(__file__).with_name("strict")


@pytest.fixture(scope="session")
def strict(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """The folder that gives a process the device if it is in PYTHONPATH."""
    if shutil.which("g++") is None or torch.accelerator.is_available():
        pytest.skip("needs g++, and a torch without another accelerator")
    folder = tmp_path_factory.mktemp("device") / "strict"
    shutil.copytree(SOURCES, folder)
    cache = getattr(pytestconfig, "cache", None)  # `-p no:cacheprovider` removes it
    shutil.copy(_compiled(cache.mkdir("strict") if cache else folder.parent), folder / "device.so")
    return folder


@pytest.fixture(scope="module")
def device_process(strict: Path) -> Iterator[Executor]:
    """A process with the device, which torch can only get while it is imported."""
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, site.addsitedir, (str(strict),)) as executor:
        yield executor


def _compiled(cache: Path) -> Path:
    """Return the device's library in `cache`. Compile it if the sources or torch have changed."""
    sources = [(SOURCES / name).read_text() for name in ("device.cpp", "streams.h")]
    library = Path(torch.__file__).parent
    options = [f"-I{library}/include", f"-L{library}/lib", "-ltorch_cpu", "-lc10"]
    command = ["g++", "-std=c++20", "-shared", "-fPIC", "device.cpp", *options]
    digest = hashlib.sha256(repr([sources, command, torch.__version__]).encode()).hexdigest()
    compiled = cache / f"{digest[:16]}.so"
    if not compiled.exists():
        partial = compiled.with_suffix(f".{os.getpid()}")  # tests run side by side
        subprocess.run([*command, "-o", partial], cwd=SOURCES, check=True)
        partial.replace(compiled)
    return compiled


def with_identical_gradients(
    strict: Path, folder: Path, device: str, values: int, steps: int, step_s: float, shrink: int
) -> list[dict[str, float]]:
    """Run `identical_gradients.py`, and return what each worker has found."""
    script = Path(__file__).with_name("identical_gradients.py")
    options = ["-n", "2", "-o", folder / "run", "--set", "work.shared=false"]
    words = ["launch", *options, script, device, values, steps, step_s, shrink]
    variables = {"PYTHONPATH": str(strict), "STRICT_BYTES_PER_S": str(12e9 / shrink)}
    variables["STRICT_MEMORY_BYTES"] = "0"  # with free memory, a step could copy the whole model
    command = [sys.executable, "-m", "decent", *map(str, words)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return [Run(folder / "run").said(worker, "found")[0] for worker in range(2)]
