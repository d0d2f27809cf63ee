"""Measure how long a run takes to start, compared with importing torch once.

`decent launch` starts workers with a script that makes a few steps with a tiny model. The time ends
when the last worker has done its first step.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import decent
from decent.errors import RuntimeFault
from decent.files.run_folder import RunFolder

STEPS = 3
FIRST_STEP = "first_step"
"""the file in a worker's folder with the time at which its first step was done"""


def bench_start(workers: int, rounds: int) -> dict[str, Any]:
    """Benchmark the time from `decent launch` to all workers' first step, against `import torch`.

    Returns the median seconds of both, and the median of their ratios.

    A first round, in which Python may have to compile modules, does not count.
    """
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    pairs = []
    for _ in range(rounds + 1):
        start_s = time.perf_counter()
        subprocess.run([sys.executable, "-c", "import torch"], check=True, env=environment)
        import_s = time.perf_counter() - start_s
        pairs.append((_time_to_first_step_s(workers, environment), import_s))
    first_step_s, import_s = map(statistics.median, zip(*pairs[1:], strict=True))
    return {
        "workers": workers,
        "first_step_s": first_step_s,
        "import_torch_s": import_s,
        "ratio": statistics.median(ours / torchs for ours, torchs in pairs[1:]),
    }


def _time_to_first_step_s(workers: int, environment: dict[str, str]) -> float:
    """Launch workers, and return the seconds until the last one has done its first step."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "run"
        command = [sys.executable, "-m", "decent", "launch", "-n", str(workers), "-o", str(out)]
        start_s = time.perf_counter()
        done = subprocess.run([*command, __file__], capture_output=True, text=True, env=environment)
        if done.returncode:
            raise RuntimeFault(f"the run has failed: {(done.stderr or done.stdout).strip()[-400:]}")
        files = [RunFolder(out).worker(worker).path / FIRST_STEP for worker in range(workers)]
        return max(float(file.read_text()) for file in files) - start_s


def train() -> None:
    """Train a tiny model in a benchmark worker, and record when the first step ends."""
    import torch

    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with decent.Gossip(model, optimizer, steps=STEPS) as gossip:
        for step in range(STEPS):
            optimizer.zero_grad()
            model(torch.ones(1, 4)).sum().backward()
            optimizer.step()
            gossip.step()
            if step == 0:
                here = decent.world()
                assert here.folder is not None
                file = RunFolder(here.folder).worker(here.me).path / FIRST_STEP
                file.write_text(str(time.perf_counter()))


if __name__ == "__main__":
    train()
